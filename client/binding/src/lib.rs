//! `fencefs._native`: the Rust cache for the Python package, which documents the calls. No call waits with the GIL held.

mod value;

use std::io::ErrorKind;
use std::os::fd::{AsFd, AsRawFd};
use std::path::PathBuf;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use fencefs_client::{Completion, Event, Options, Request};
use pyo3::exceptions::{PyRuntimeError, PyTypeError, PyValueError};
use pyo3::prelude::*;
use pyo3::types::PyString;

use value::Value;

const SIGNAL_CHECK_INTERVAL: Duration = Duration::from_millis(100);

type Inner = fencefs_client::Cache<Value>;
/// The id, the results, the first error and the seconds.
type CompletionTuple = (u64, Vec<bool>, Option<String>, f64);
/// The kind, the key and the reason.
type EventTuple = (&'static str, Option<String>, Option<String>);

#[pyclass(frozen, module = "fencefs._native")]
struct Cache {
    /// `None` once it is closed. A call in progress holds its own reference.
    inner: Mutex<Option<Arc<Inner>>>,
    /// The process that has the cache's threads.
    pid: u32,
}

fn to_python(error: std::io::Error) -> PyErr {
    if error.kind() == ErrorKind::InvalidInput {
        PyValueError::new_err(error.to_string())
    } else {
        error.into()
    }
}

fn duration(seconds: f64) -> PyResult<Duration> {
    Duration::try_from_secs_f64(seconds).map_err(|_| {
        PyValueError::new_err(format!("timeout must be a positive, finite number of seconds, not {seconds}"))
    })
}

/// Waits for `call` on another thread, and runs Python's signal handlers meanwhile. If one raises, the call goes on
/// in the background, so this is not for calls that use the caller's buffers.
fn interruptible<T: Send + 'static>(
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

fn flatten(done: Completion<Value>) -> CompletionTuple {
    (done.id, done.results, done.error.map(|e| e.to_string()), done.elapsed.as_secs_f64())
}

fn key_strings(keys: &Bound<'_, PyAny>) -> PyResult<Vec<String>> {
    if keys.is_instance_of::<PyString>() {
        return Err(PyTypeError::new_err("keys must be a list of str, not one str"));
    }
    let string = |(index, key): (usize, PyResult<Bound<'_, PyAny>>)| {
        let key = key?;
        if !key.is_instance_of::<PyString>() {
            return Err(PyTypeError::new_err(format!(
                "keys[{index}] must be a str, not {}",
                key.get_type().name()?
            )));
        }
        key.extract()
    };
    keys.try_iter()?.enumerate().map(string).collect()
}

fn request(operation: &str, buffers: &Bound<'_, PyAny>) -> PyResult<Request<Value>> {
    let values = |is_filled| -> PyResult<Vec<Value>> {
        buffers
            .try_iter()?
            .enumerate()
            .map(|(index, buffer)| Value::new(&buffer?, index, is_filled))
            .collect()
    };
    match operation {
        "put" => values(false).map(Request::Put),
        "get" => values(true).map(Request::Get),
        "contains" => Ok(Request::Contains),
        _ => Err(PyValueError::new_err(format!("unknown operation {operation:?}"))),
    }
}

impl Cache {
    fn inner(&self) -> PyResult<Arc<Inner>> {
        if self.pid != std::process::id() {
            return Err(PyRuntimeError::new_err(
                "a Cache does not survive fork(): open a new one in this process",
            ));
        }
        let inner = self.inner.lock().unwrap_or_else(PoisonError::into_inner).clone();
        inner.ok_or_else(|| PyValueError::new_err("the cache is closed"))
    }
}

#[pymethods]
impl Cache {
    #[new]
    #[allow(clippy::too_many_arguments)]
    fn new(
        py: Python<'_>,
        directories: Vec<PathBuf>,
        namespace: Option<String>,
        depth: i64,
        bytes_in_flight: i64,
        direct: bool,
        timeout: f64,
        events: bool,
    ) -> PyResult<Cache> {
        // The crate refuses 0, and so a negative number, with a sentence.
        let [depth, bytes_in_flight] =
            [depth, bytes_in_flight].map(|number| usize::try_from(number).unwrap_or(0));
        let options =
            Options { namespace, depth, bytes_in_flight, direct, timeout: duration(timeout)?, events };
        let inner = interruptible(py, move || Inner::open(&directories, &options))?.map_err(to_python)?;
        Ok(Cache { inner: Mutex::new(Some(Arc::new(inner))), pid: std::process::id() })
    }

    fn run(
        &self,
        operation: &str,
        keys: &Bound<'_, PyAny>,
        buffers: &Bound<'_, PyAny>,
    ) -> PyResult<CompletionTuple> {
        let (inner, names, request) = (self.inner()?, key_strings(keys)?, request(operation, buffers)?);
        keys.py().detach(move || inner.run(&names, request)).map(flatten).map_err(to_python)
    }

    fn submit(&self, operation: &str, keys: &Bound<'_, PyAny>, buffers: &Bound<'_, PyAny>) -> PyResult<u64> {
        let (inner, names, request) = (self.inner()?, key_strings(keys)?, request(operation, buffers)?);
        keys.py().detach(move || inner.submit(&names, request)).map_err(to_python)
    }

    fn completions(&self) -> PyResult<Vec<CompletionTuple>> {
        Ok(self.inner()?.completions().into_iter().map(flatten).collect())
    }

    fn fileno(&self) -> PyResult<i32> {
        Ok(self.inner()?.as_fd().as_raw_fd())
    }

    fn drain(&self, py: Python<'_>) -> PyResult<()> {
        let inner = self.inner()?;
        interruptible(py, move || inner.drain())
    }

    fn events(&self) -> PyResult<Vec<EventTuple>> {
        let tuple = |event| match event {
            Event::Evicted { key, reason } => ("evicted", Some(key), Some(reason)),
            Event::Expired { key } => ("expired", Some(key), None),
            Event::Removed => ("removed", None, None),
            Event::Missed => ("missed", None, None),
        };
        Ok(self.inner()?.events().into_iter().map(tuple).collect())
    }

    fn clear(&self, py: Python<'_>, timeout: f64) -> PyResult<()> {
        let (inner, timeout) = (self.inner()?, duration(timeout)?);
        Ok(interruptible(py, move || inner.clear(timeout))??)
    }

    fn close(&self, py: Python<'_>) {
        let Some(inner) = self.inner.lock().unwrap_or_else(PoisonError::into_inner).take() else { return };
        if self.pid != std::process::id() {
            // A forked child has no threads that would finish the jobs.
            return std::mem::forget(inner);
        }
        py.detach(|| inner.drain());
    }
}

impl Drop for Cache {
    fn drop(&mut self) {
        Python::try_attach(|py| self.close(py));
        // Without an interpreter the buffers cannot be released.
        std::mem::forget(self.inner.get_mut().unwrap_or_else(PoisonError::into_inner).take());
    }
}

#[pymodule]
fn _native(module: &Bound<'_, PyModule>) -> PyResult<()> {
    module.add("VERSION", env!("CARGO_PKG_VERSION"))?;
    module.add_class::<Cache>()
}
