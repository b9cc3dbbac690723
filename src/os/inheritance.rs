//! Resets the signals and limits that a process inherits from whoever started it.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Makes children waitable and unblocks all signals. A write beyond a limit on file sizes then fails instead of ending the
/// process. Call it before any thread starts.
#[expect(unsafe_code, reason = "rustix offers signal dispositions and masks only to runtimes")]
pub(crate) fn reset_signals() {
    // SAFETY: neither disposition is a handler, and `sigemptyset` initialises the set before `pthread_sigmask` reads it.
    unsafe {
        libc::signal(libc::SIGCHLD, libc::SIG_DFL);
        libc::signal(libc::SIGXFSZ, libc::SIG_IGN);
        let mut none = std::mem::MaybeUninit::uninit();
        libc::sigemptyset(none.as_mut_ptr());
        libc::pthread_sigmask(libc::SIG_SETMASK, none.as_ptr(), std::ptr::null_mut());
    }
}

/// Removes the limits on file sizes, processor time and address space, or raises them to their hard limits if that is not
/// allowed. The number of open files goes to its hard limit, since every open key costs a descriptor.
pub(crate) fn lift_limits() {
    for resource in [Resource::Fsize, Resource::Cpu, Resource::As, Resource::Data, Resource::Nofile] {
        let set = |most| setrlimit(resource, Rlimit { current: most, maximum: most });
        // The kernel refuses an unlimited number of open files.
        if let Err(e) = set(None).or_else(|_| set(getrlimit(resource).maximum)) {
            log::warn!("cannot raise the limit {resource:?}: {e}");
        }
    }
}
