//! `fencefs._native`: the Rust cache for the Python package, which documents the calls. No call waits with the GIL held.

mod digest;
mod job;
mod value;
mod wait;

use std::io::ErrorKind;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use fencefs_client::{Event, Operation, Options};
use pyo3::exceptions::{PyTypeError, PyValueError};
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyString};

use job::{Completions, Job, Mailbox, Outcome, closed, flatten};
use value::Value;
use wait::{Owner, duration, interruptible};

type Inner = fencefs_client::Cache<Value>;
/// The kind, the key and the reason.
type EventTuple = (&'static str, Option<String>, Option<String>);

#[pyclass(frozen, module = "fencefs._native")]
struct Cache {
    /// `None` once it is closed. A call in progress holds its own reference.
    inner: Mutex<Option<Arc<Inner>>>,
    completions: Completions,
    /// Held during a close, so that a second one also waits for the jobs. Taken only without the GIL.
    closing: Mutex<()>,
    /// The stats at the close.
    last_stats: OnceLock<String>,
    owner: Owner,
}

fn to_python(error: std::io::Error) -> PyErr {
    if error.kind() == ErrorKind::InvalidInput {
        PyValueError::new_err(error.to_string())
    } else {
        error.into()
    }
}

fn key_strings(keys: &Bound<'_, PyAny>) -> PyResult<Vec<String>> {
    if keys.is_instance_of::<PyString>() || keys.is_instance_of::<PyBytes>() {
        return Err(PyTypeError::new_err(format!(
            "keys must be a list of keys, not one {}",
            keys.get_type().name()?
        )));
    }
    let string = |(index, key): (usize, PyResult<Bound<'_, PyAny>>)| {
        let key = key?;
        if let Ok(bytes) = key.cast::<PyBytes>() {
            let digits = bytes.as_bytes().iter().flat_map(|byte| [byte >> 4, byte & 15]);
            return Ok(digits.filter_map(|digit| char::from_digit(digit.into(), 16)).collect());
        }
        if !key.is_instance_of::<PyString>() {
            return Err(PyTypeError::new_err(format!(
                "keys[{index}] must be a str or bytes, not {}",
                key.get_type().name()?
            )));
        }
        key.extract()
    };
    keys.try_iter()?.enumerate().map(string).collect()
}

fn operation(name: &str, buffers: &Bound<'_, PyAny>) -> PyResult<Operation<Value>> {
    let values = |is_filled| -> PyResult<Vec<Value>> {
        buffers
            .try_iter()?
            .enumerate()
            .map(|(index, buffer)| Value::new(&buffer?, index, is_filled))
            .collect()
    };
    match name {
        "put" => values(false).map(Operation::Put),
        "add" => values(false).map(Operation::Add),
        "get" => values(true).map(Operation::Get),
        "contains" => Ok(Operation::Contains),
        "background_contains" => Ok(Operation::BackgroundContains),
        "delete" => Ok(Operation::Delete),
        "touch" => Ok(Operation::Touch),
        // The seconds come in place of the buffers.
        "retain" => Ok(Operation::Retain(duration(buffers.extract()?)?)),
        "release" => Ok(Operation::Release),
        _ => Err(PyValueError::new_err(format!("unknown operation {name:?}"))),
    }
}

impl Cache {
    fn inner(&self) -> PyResult<Arc<Inner>> {
        self.owner.check()?;
        let inner = self.inner.lock().unwrap_or_else(PoisonError::into_inner).clone();
        inner.ok_or_else(closed)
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
        description: Option<&str>,
        depth: i64,
        bytes_in_flight: i64,
        direct: bool,
        timeout: f64,
        events: bool,
        checksum: bool,
    ) -> PyResult<Cache> {
        // The crate refuses 0, and so a negative number, with a sentence.
        let [depth, bytes_in_flight] =
            [depth, bytes_in_flight].map(|number| usize::try_from(number).unwrap_or(0));
        let options = Options {
            namespace,
            depth,
            bytes_in_flight,
            direct,
            timeout: duration(timeout)?,
            events,
            checksum,
        };
        let inner = interruptible(py, move || Inner::open(&directories, &options))?.map_err(to_python)?;
        description.inspect(|text| inner.describe(text));
        let inner = Mutex::new(Some(Arc::new(inner)));
        Ok(Cache {
            inner,
            completions: Completions::new()?,
            closing: Mutex::new(()),
            last_stats: OnceLock::new(),
            owner: Owner::current(),
        })
    }

    fn run(&self, name: &str, keys: &Bound<'_, PyAny>, buffers: &Bound<'_, PyAny>) -> PyResult<Outcome> {
        let (inner, names, operation) = (self.inner()?, key_strings(keys)?, operation(name, buffers)?);
        Ok(flatten(keys.py().detach(move || inner.execute(&names, operation)).map_err(to_python)?).0)
    }

    fn submit(
        &self,
        name: &str,
        keys: &Bound<'_, PyAny>,
        buffers: &Bound<'_, PyAny>,
    ) -> PyResult<(u64, Job)> {
        let (inner, names, operation) = (self.inner()?, key_strings(keys)?, operation(name, buffers)?);
        let (job, deliver) = self.completions.new_job()?;
        Ok((keys.py().detach(move || inner.start(&names, operation, deliver)).map_err(to_python)?, job))
    }

    fn completions(&self) -> PyResult<Vec<Outcome>> {
        self.owner.check()?;
        Ok(self.completions.take())
    }

    fn fileno(&self) -> PyResult<i32> {
        self.owner.check()?;
        self.completions.fileno()
    }

    fn stats(&self) -> PyResult<String> {
        if let Some(stats) = self.last_stats.get() {
            return Ok(stats.clone());
        }
        let inner = self.inner()?;
        inner.check_drives();
        Ok(inner.stats().to_string())
    }

    fn warnings(&self) -> Vec<String> {
        self.inner().map(|inner| inner.warnings()).unwrap_or_default()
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

    fn clear(&self, py: Python<'_>, timeout: f64, waits_for_fleet: bool, logical: bool) -> PyResult<()> {
        let (inner, timeout) = (self.inner()?, duration(timeout)?);
        let mut options = fencefs_client::ClearOptions::default();
        options.logical = logical;
        options.skip_fleet_wait = !waits_for_fleet;
        Ok(interruptible(py, move || inner.clear_with(options, timeout))??)
    }

    /// Returns the last warnings.
    fn close(&self, py: Python<'_>) -> Vec<String> {
        let take = || self.inner.lock().unwrap_or_else(PoisonError::into_inner).take();
        if !self.owner.is_current() {
            // A forked child has no threads that would finish the jobs.
            std::mem::forget(take());
            return Vec::new();
        }
        let warnings = py.detach(|| {
            let _closing = self.closing.lock().unwrap_or_else(PoisonError::into_inner);
            let inner = take()?;
            inner.drain();
            self.last_stats.get_or_init(|| inner.stats().to_string());
            Some(inner.warnings())
        });
        warnings.inspect(|_| self.completions.close()).unwrap_or_default()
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
    module.add_function(wrap_pyfunction!(digest::hash_range, module)?)?;
    module.add_function(wrap_pyfunction!(digest::is_in_memory, module)?)?;
    module.add_class::<Job>()?;
    module.add_class::<Mailbox>()?;
    module.add_class::<Cache>()
}
