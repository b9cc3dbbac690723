//! Fail points: named steps and disk calls at which tests (feature `failpoints`) inject an error, kill the process or
//! stall. A test's scheduler may also switch threads at a step (`sync`). In other builds the macros do nothing.

/// Marks a fail point, at which tests can inject an error or a crash, in a function that returns [`crate::error::Result`].
///
/// With the feature, `return` makes the step fail with EIO, `return(enospc)`, `(edquot)` and `(erofs)` with that errno,
/// and `return(kill)` ends the process as `kill -9` does.
macro_rules! step {
    ($name:literal) => {
        #[cfg(test)]
        crate::sync::scheduled::allow_thread_switch();
        #[cfg(feature = "failpoints")]
        $crate::step::wait_at_test_barrier($name);
        fail::fail_point!($name, |word| Err($crate::step::error_for_fail_point($name, word)))
    };
}

/// Marks a named point at which tests can delay the thread, but not inject an error.
macro_rules! stall {
    ($name:literal) => {
        #[cfg(test)]
        crate::sync::scheduled::allow_thread_switch();
        #[cfg(feature = "failpoints")]
        $crate::step::wait_at_test_barrier($name);
        fail::fail_point!($name)
    };
}

/// Marks a system call on the disk. The module `os` makes all such calls and marks each, so a test can fail the n-th call
/// of any operation without a named step.
macro_rules! call {
    ($name:literal) => {
        #[cfg(feature = "failpoints")]
        $crate::step::run_disk_call_hook($name)?;
    };
}

/// A test's hook that gets the name of each disk call, and returns the errno with which that call should fail.
#[cfg(feature = "failpoints")]
pub(crate) type DiskCallHook = Box<dyn FnMut(&'static str) -> Option<i32>>;

#[cfg(feature = "failpoints")]
thread_local! {
    static AT_CALLS: std::cell::Cell<Option<DiskCallHook>> = const { std::cell::Cell::new(None) };
}

/// Installs `at_calls` as the hook for this thread's disk calls, and returns the previous hook.
#[cfg(all(test, feature = "failpoints"))]
pub(crate) fn at_calls(at_calls: Option<DiskCallHook>) -> Option<DiskCallHook> {
    AT_CALLS.replace(at_calls)
}

#[cfg(feature = "failpoints")]
pub(crate) fn run_disk_call_hook(name: &'static str) -> crate::error::Result<()> {
    // The hook is taken out while it runs, so that its own disk calls do not invoke it.
    let Some(mut at_calls) = AT_CALLS.take() else { return Ok(()) };
    let errno = at_calls(name);
    AT_CALLS.set(Some(at_calls));
    let failed = |errno| Err(crate::error::Error::os(name, std::io::Error::from_raw_os_error(errno)));
    errno.map_or(Ok(()), failed)
}

#[cfg(all(test, feature = "failpoints"))]
thread_local! {
    static IS_SINGLE_THREADED: std::cell::Cell<bool> = const { std::cell::Cell::new(false) };
}

/// Makes stores on this thread start no threads and walk on this thread, so that a test's hook sees every disk call.
#[cfg(all(test, feature = "failpoints"))]
pub(crate) fn set_single_threaded(is_single_threaded: bool) {
    IS_SINGLE_THREADED.set(is_single_threaded);
}

/// Whether a test has called `set_single_threaded(true)` on this thread.
pub(crate) fn is_single_threaded() -> bool {
    #[cfg(all(test, feature = "failpoints"))]
    return IS_SINGLE_THREADED.get();
    #[cfg(not(all(test, feature = "failpoints")))]
    false
}

/// With `FAILPOINT_BARRIERS=NAME`, blocks the thread at a step while a test listens on the abstract socket `NAME/STEP`, or
/// keeps open the connection that it has accepted there.
#[cfg(feature = "failpoints")]
pub(crate) fn wait_at_test_barrier(step: &str) {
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

/// With the action `return(DIR)`, renames the FIFO `DIR/NAME`, if any, to `DIR/held`, and blocks until a writer opens it.
#[cfg(feature = "failpoints")]
pub(crate) fn block_on_test_fifo(step: &'static str, name: &str) {
    fail::fail_point!(step, |dir: Option<String>| {
        let dir = dir.unwrap_or_default();
        let held = format!("{dir}/held");
        drop(std::fs::rename(format!("{dir}/{name}"), &held).and_then(|()| std::fs::File::open(&held)));
    });
}

/// The error that the fail point's action `return(word)` injects. The word `kill` ends the process instead.
#[cfg(feature = "failpoints")]
pub(crate) fn error_for_fail_point(step: &'static str, word: Option<String>) -> crate::error::Error {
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
    crate::error::Error::os(format!("injected at {step}"), std::io::Error::from_raw_os_error(errno))
}
