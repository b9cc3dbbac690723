//! Named steps, and calls of the disk: where tests, with the feature `failpoints`, inject an error, stop the process or stall, and where a
//! schedule of theirs may go on with another thread (`sync`). Otherwise they are nothing.

/// Marks a named step of a function that returns [`crate::Result`].
///
/// With the feature, `return` makes the step fail with EIO, `return(enospc)`, `(edquot)` and `(erofs)` with that errno,
/// and `return(kill)` ends the process as `kill -9` does.
macro_rules! step {
    ($name:literal) => {
        #[cfg(test)]
        crate::sync::scheduled::point();
        #[cfg(feature = "failpoints")]
        $crate::step::wait_at_barrier($name);
        fail::fail_point!($name, |word| Err($crate::step::injected($name, word)))
    };
}

/// Marks a named moment that tests can stretch, where nothing can fail.
macro_rules! stall {
    ($name:literal) => {
        #[cfg(test)]
        crate::sync::scheduled::point();
        #[cfg(feature = "failpoints")]
        $crate::step::wait_at_barrier($name);
        fail::fail_point!($name)
    };
}

/// Marks a call of the disk. Only the module `os` makes them, so every call of every operation has its mark, and a test
/// can have the n-th fail without a name for it.
macro_rules! call {
    ($name:literal) => {
        #[cfg(feature = "failpoints")]
        $crate::step::called($name)?;
    };
}

/// What a test does at each call of the disk; the errno that the call is to fail with.
#[cfg(feature = "failpoints")]
pub(crate) type AtCalls = Box<dyn FnMut(&'static str) -> Option<i32>>;

#[cfg(feature = "failpoints")]
thread_local! {
    static AT_CALLS: std::cell::Cell<Option<AtCalls>> = const { std::cell::Cell::new(None) };
}

/// From now on this thread's calls of the disk are told to `at_calls`, until the next time. Returns the previous one.
#[cfg(all(test, feature = "failpoints"))]
pub(crate) fn at_calls(at_calls: Option<AtCalls>) -> Option<AtCalls> {
    AT_CALLS.replace(at_calls)
}

#[cfg(feature = "failpoints")]
pub(crate) fn called(name: &'static str) -> crate::Result<()> {
    // What it does itself is told to nobody.
    let Some(mut at_calls) = AT_CALLS.take() else { return Ok(()) };
    let errno = at_calls(name);
    AT_CALLS.set(Some(at_calls));
    let failed = |errno| Err(crate::Error::os(name, std::io::Error::from_raw_os_error(errno)));
    errno.map_or(Ok(()), failed)
}

#[cfg(all(test, feature = "failpoints"))]
thread_local! {
    static IS_SINGLE_THREADED: std::cell::Cell<bool> = const { std::cell::Cell::new(false) };
}

/// Has stores on this thread start no background threads, and do their walks on this thread: a test then sees every call of the disk.
#[cfg(all(test, feature = "failpoints"))]
pub(crate) fn set_single_threaded(is_single_threaded: bool) {
    IS_SINGLE_THREADED.set(is_single_threaded);
}

/// Whether a test has asked for that.
pub(crate) fn is_single_threaded() -> bool {
    #[cfg(all(test, feature = "failpoints"))]
    return IS_SINGLE_THREADED.get();
    #[cfg(not(all(test, feature = "failpoints")))]
    false
}

/// With `FAILPOINT_BARRIERS=NAME`, holds the thread at a step while a test listens on the abstract socket
/// `NAME/STEP`, or keeps the connection that it has accepted there.
#[cfg(feature = "failpoints")]
pub(crate) fn wait_at_barrier(step: &str) {
    use std::os::linux::net::SocketAddrExt;
    use std::os::unix::net::{SocketAddr, UnixStream};
    use std::sync::LazyLock;

    static NAME: LazyLock<Option<String>> = LazyLock::new(|| std::env::var("FAILPOINT_BARRIERS").ok());
    let Some(name) = NAME.as_ref() else { return };
    let address = SocketAddr::from_abstract_name(format!("{name}/{step}"));
    if let Ok(mut test) = address.and_then(|address| UnixStream::connect_addr(&address)) {
        // The test sends nothing, so the read ends when the connection is closed or reset.
        drop(std::io::Read::read_exact(&mut test, &mut [0]));
    }
}

/// With `return(DIR)`, holds the thread once at the FIFO `DIR/NAME`. It renames that to `DIR/held`, and waits for a writer.
#[cfg(feature = "failpoints")]
pub(crate) fn hold(step: &'static str, name: &str) {
    fail::fail_point!(step, |dir: Option<String>| {
        let dir = dir.unwrap_or_default();
        let held = format!("{dir}/held");
        drop(std::fs::rename(format!("{dir}/{name}"), &held).and_then(|()| std::fs::File::open(&held)));
    });
}

/// The error that a fail point stands for.
#[cfg(feature = "failpoints")]
pub(crate) fn injected(step: &'static str, word: Option<String>) -> crate::Error {
    let errno = match word.as_deref() {
        Some("kill") => {
            let killed =
                rustix::process::kill_process(rustix::process::getpid(), rustix::process::Signal::KILL);
            panic!("the process outlived its end at {step}: {killed:?}");
        }
        Some("enospc") => libc::ENOSPC,
        Some("edquot") => libc::EDQUOT,
        Some("erofs") => libc::EROFS,
        _ => libc::EIO,
    };
    crate::Error::os(format!("injected at {step}"), std::io::Error::from_raw_os_error(errno))
}
