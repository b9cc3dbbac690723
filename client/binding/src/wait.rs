//! Waiting without the GIL, and only in the process that has the threads to wait for.

use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

use pyo3::exceptions::{PyRuntimeError, PyValueError};
use pyo3::prelude::*;

pub(crate) const SIGNAL_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The process that has a cache's threads.
pub(crate) struct Owner(u32);

impl Owner {
    pub(crate) fn current() -> Owner {
        Owner(std::process::id())
    }

    pub(crate) fn is_current(&self) -> bool {
        self.0 == std::process::id()
    }

    pub(crate) fn check(&self) -> PyResult<()> {
        let forked =
            || PyRuntimeError::new_err("a Cache does not survive fork(): open a new one in this process");
        self.is_current().then_some(()).ok_or_else(forked)
    }
}

pub(crate) fn duration(seconds: f64) -> PyResult<Duration> {
    Duration::try_from_secs_f64(seconds).map_err(|_| {
        PyValueError::new_err(format!("timeout must be a positive, finite number of seconds, not {seconds}"))
    })
}

/// Waits for `call` on another thread, and runs Python's signal handlers meanwhile. If one raises, the call goes on
/// in the background, so this is not for calls that use the caller's buffers.
pub(crate) fn interruptible<T: Send + 'static>(
    py: Python<'_>,
    call: impl FnOnce() -> T + Send + 'static,
) -> PyResult<T> {
    let (sender, mut outcome) = channel();
    std::thread::Builder::new().name("fencefs-call".to_owned()).spawn(move || drop(sender.send(call())))?;
    loop {
        // A receiver is `Send` but not `Sync`, so `detach` needs the unique reference.
        let outcome = &mut outcome;
        match py.detach(move || outcome.recv_timeout(SIGNAL_CHECK_INTERVAL)) {
            Ok(result) => return Ok(result),
            Err(RecvTimeoutError::Timeout) => py.check_signals()?,
            Err(e) => return Err(PyRuntimeError::new_err(e.to_string())),
        }
    }
}
