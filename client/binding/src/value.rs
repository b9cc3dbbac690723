//! Python's buffers as the memory of a value.

use std::io::{IoSlice, IoSliceMut};

use fencefs_client::Buffer;
use pyo3::buffer::PyUntypedBuffer;
use pyo3::exceptions::{PyTypeError, PyValueError};
use pyo3::intern;
use pyo3::prelude::*;
use pyo3::types::{PyList, PyMemoryView, PyTuple};

/// Contiguous, non-empty pieces. Python neither frees nor resizes their memory while they are held.
pub(crate) struct Value(Vec<PyUntypedBuffer>);

impl Value {
    /// Takes one buffer or tensor, or a list or tuple of them. `index` is its place in the call, for messages.
    pub(crate) fn new(object: &Bound<'_, PyAny>, index: usize, is_filled: bool) -> PyResult<Value> {
        let objects = if object.is_instance_of::<PyList>() || object.is_instance_of::<PyTuple>() {
            object.extract()?
        } else {
            vec![object.clone()]
        };
        let mut pieces = Vec::with_capacity(objects.len());
        for mut object in objects {
            if !object.is_instance_of::<PyMemoryView>() && object.hasattr(intern!(object.py(), "data_ptr"))? {
                let memory = object.py().import(intern!(object.py(), "fencefs._memory"))?;
                object = memory.call_method1("tensor_bytes", (&object, format!("buffers[{index}]")))?;
            }
            let piece = export(&object).map_err(|e| {
                PyTypeError::new_err(format!(
                    "buffers[{index}] is not a buffer, a tensor or a list of them: {e}"
                ))
            })?;
            if piece.len_bytes() == 0 {
                continue;
            }
            if !piece.is_c_contiguous() {
                return Err(PyValueError::new_err(format!("buffers[{index}] is not C-contiguous")));
            }
            if is_filled && piece.readonly() {
                return Err(PyTypeError::new_err(format!(
                    "buffers[{index}] is read-only, so get cannot fill it"
                )));
            }
            pieces.push(piece);
        }
        Ok(Value(pieces))
    }
}

/// PyO3 refuses a buffer without strides or dimensions, such as a ctypes array or a scalar. A memoryview supplies both.
fn export(object: &Bound<'_, PyAny>) -> PyResult<PyUntypedBuffer> {
    if let Ok(piece) = PyUntypedBuffer::get(object) {
        return check_format(&piece.format().to_string_lossy()).map(|()| piece);
    }
    let view = PyMemoryView::from(object)?;
    check_format(&view.getattr("format")?.extract::<String>()?)?;
    PyUntypedBuffer::get(&view).or_else(|_| PyUntypedBuffer::get(&view.call_method1("cast", ("B",))?))
}

/// Refuses references to Python objects, which a get would overwrite. Field names stand between colons (PEP 3118).
fn check_format(format: &str) -> PyResult<()> {
    if format.split(':').step_by(2).any(|codes| codes.contains('O')) {
        return Err(PyTypeError::new_err("its items are Python objects"));
    }
    Ok(())
}

#[allow(unsafe_code)]
impl Buffer for Value {
    fn pieces(&self) -> Vec<IoSlice<'_>> {
        let slice = |piece: &PyUntypedBuffer| {
            // SAFETY: the export keeps `len_bytes` contiguous bytes valid while `self` lives. They are only copied
            // and summed, so a program that changes them meanwhile gets nothing worse than a miss.
            IoSlice::new(unsafe { std::slice::from_raw_parts(piece.buf_ptr().cast(), piece.len_bytes()) })
        };
        self.0.iter().map(slice).collect()
    }

    fn pieces_mut(&mut self) -> Vec<IoSliceMut<'_>> {
        let slice = |piece: &PyUntypedBuffer| {
            // SAFETY: as in `pieces`. Only a get calls this, and `new` has checked that its pieces are writable.
            IoSliceMut::new(unsafe {
                std::slice::from_raw_parts_mut(piece.buf_ptr().cast(), piece.len_bytes())
            })
        };
        self.0.iter().map(slice).collect()
    }
}
