//! Hot path. Produces the bytes of `json.dumps(value, indent=2)` for values that consist only of built-in
//! types.
//!
//! Returns `None` for other values, which Python's `json` then encodes or rejects: other types and
//! subclasses, cycles, deep nesting, very large integers, lone surrogates, and texts above the limit for
//! responses.
//!
//! Encoding never runs Python code, so containers cannot change while they are read. It creates no objects
//! that the garbage collector tracks, because these could start a collection, which runs finalizers.

pub(crate) mod indent;
mod text;

use pyo3::PyTypeInfo;
use pyo3::prelude::*;
use pyo3::types::{PyBool, PyBytes, PyDict, PyFloat, PyInt, PyList, PyString, PyTuple};

use crate::json::text::{write_float, write_text};

/// Maximum nesting depth. Far below the limit of `json`, and more than typical responses need.
const MAX_DEPTH: usize = 100;
const INDENT: usize = 2;
/// Maximum size of an indented text: the limit for responses on a cluster. Larger ones are sent without blanks.
const MAX_INDENTED_BYTES: usize = mosec_types::spec::MAX_LINK_REQUEST_BYTES as usize;
/// Size from which the buffer of a text stops doubling. Also the room for the value that exceeds the limit.
const LARGE_BYTES: usize = 4 << 20;
/// A comma, a line feed and the maximum indentation.
const LINE_START: [u8; 2 + INDENT * MAX_DEPTH] = {
    let mut line = [b' '; 2 + INDENT * MAX_DEPTH];
    line[0] = b',';
    line[1] = b'\n';
    line
};
/// Initial capacity, so that short responses are written without reallocation.
const INITIAL_CAPACITY: usize = 256;

/// Encodes a value as indented JSON. Returns `None` if it needs Python's `json`.
///
/// Afterwards, calls `on_non_finite` with the value if it contains NaN or infinity, which are not valid JSON.
#[pyfunction]
#[pyo3(signature = (value, on_non_finite=None, /))]
pub(crate) fn encode_json<'py>(
    value: &Bound<'py, PyAny>,
    on_non_finite: Option<&Bound<'py, PyAny>>,
) -> PyResult<Option<Bound<'py, PyBytes>>> {
    let mut encoder = Encoder {
        out: Vec::with_capacity(INITIAL_CAPACITY),
        ancestors: Vec::new(),
        has_non_finite: false,
    };
    if encoder.write_value(value).is_none() {
        return Ok(None);
    }
    if let Some(callback) = on_non_finite.filter(|_| encoder.has_non_finite) {
        callback.call1((value,))?;
    }
    Ok(Some(PyBytes::new(value.py(), &encoder.out)))
}

/// Writes values to `out`. Each method returns `None` for a value that it does not support.
struct Encoder {
    out: Vec<u8>,
    /// Addresses of the containers around the current value. If one of them appears again, the value contains
    /// itself.
    ancestors: Vec<usize>,
    has_non_finite: bool,
}

impl Encoder {
    fn write_value(&mut self, value: &Bound<'_, PyAny>) -> Option<()> {
        if let Some(text) = as_exact::<PyString>(value) {
            self.write_text(text)
        } else if let Some(dict) = as_exact::<PyDict>(value) {
            self.write_dict(dict)
        } else if let Some(list) = as_exact::<PyList>(value) {
            self.write_sequence(value, list.iter())
        } else if let Some(tuple) = as_exact::<PyTuple>(value) {
            self.write_sequence(value, tuple.iter())
        } else {
            self.write_scalar(value)
        }
    }

    fn write_dict(&mut self, dict: &Bound<'_, PyDict>) -> Option<()> {
        if dict.is_empty() {
            self.out.extend_from_slice(b"{}");
            return Some(());
        }
        self.open_container(dict, b'{')?;
        for (index, (key, value)) in dict.iter().enumerate() {
            self.start_line(index > 0)?;
            self.write_key(&key)?;
            self.out.extend_from_slice(b": ");
            self.write_value(&value)?;
        }
        self.close_container(b'}')
    }

    fn write_sequence<'py>(
        &mut self,
        sequence: &Bound<'py, PyAny>,
        items: impl ExactSizeIterator<Item = Bound<'py, PyAny>>,
    ) -> Option<()> {
        if items.len() == 0 {
            self.out.extend_from_slice(b"[]");
            return Some(());
        }
        self.open_container(sequence, b'[')?;
        for (index, item) in items.enumerate() {
            self.start_line(index > 0)?;
            self.write_value(&item)?;
        }
        self.close_container(b']')
    }

    /// Writes a key. Keys that are not strings are written as their JSON value in quotes.
    fn write_key(&mut self, key: &Bound<'_, PyAny>) -> Option<()> {
        if let Some(text) = as_exact::<PyString>(key) {
            return self.write_text(text);
        }
        self.out.push(b'"');
        self.write_scalar(key)?;
        self.out.push(b'"');
        Some(())
    }

    fn write_text(&mut self, text: &Bound<'_, PyString>) -> Option<()> {
        // For non-ASCII text, `to_str` creates a UTF-8 copy, which stays in memory as long as the string. The
        // stable ABI has no direct access to the original characters.
        write_text(&mut self.out, text.to_str().ok()?);
        Some(())
    }

    fn write_scalar(&mut self, value: &Bound<'_, PyAny>) -> Option<()> {
        if let Some(int) = as_exact::<PyInt>(value) {
            return self.write_int(int);
        }
        if let Some(float) = as_exact::<PyFloat>(value) {
            let float = float.value();
            self.has_non_finite |= !float.is_finite();
            write_float(&mut self.out, float);
        } else if let Some(boolean) = as_exact::<PyBool>(value) {
            self.out
                .extend_from_slice(if boolean.is_true() { b"true" } else { b"false" });
        } else if value.is_none() {
            self.out.extend_from_slice(b"null");
        } else {
            return None;
        }
        Some(())
    }

    fn write_int(&mut self, int: &Bound<'_, PyInt>) -> Option<()> {
        // Compare the absolute value as a float first, because `extract` creates an exception if the integer
        // does not fit into an `i64` or `i128`.
        let magnitude = int.extract::<f64>().ok()?.abs();
        let mut buffer = itoa::Buffer::new();
        let digits = if magnitude < TWO_TO_63 {
            buffer.format(int.extract::<i64>().ok()?)
        } else if magnitude < TWO_TO_127 {
            buffer.format(int.extract::<i128>().ok()?)
        } else {
            return None;
        };
        self.out.extend_from_slice(digits.as_bytes());
        Some(())
    }

    /// Writes the opening bracket. Returns `None` if the container is nested too deeply or contains itself.
    fn open_container(&mut self, container: &Bound<'_, PyAny>, bracket: u8) -> Option<()> {
        let address = container.as_ptr().addr();
        if self.ancestors.len() == MAX_DEPTH || self.ancestors.contains(&address) {
            return None;
        }
        self.ancestors.push(address);
        self.out.push(bracket);
        Some(())
    }

    fn close_container(&mut self, bracket: u8) -> Option<()> {
        self.ancestors.pop();
        self.start_line(false)?;
        self.out.push(bracket);
        Some(())
    }

    /// Starts an indented line, after a comma if there is a previous element. Returns `None` if the text is too large.
    fn start_line(&mut self, comma: bool) -> Option<()> {
        let line = &LINE_START[usize::from(!comma)..2 + INDENT * self.ancestors.len()];
        self.out.extend_from_slice(line);
        keep_room(&mut self.out)
    }
}

/// Returns `None` if a text has reached the limit. A large one gets room up to the limit at once, because the allocator
/// keeps each outgrown buffer for a while. Unwritten pages need no memory.
#[inline]
fn keep_room(text: &mut Vec<u8>) -> Option<()> {
    if text.len() >= LARGE_BYTES {
        text.reserve_exact(MAX_INDENTED_BYTES.checked_sub(text.len())? + LARGE_BYTES);
    }
    Some(())
}

const TWO_TO_63: f64 = 9_223_372_036_854_775_808.0;
const TWO_TO_127: f64 = TWO_TO_63 * TWO_TO_63 * 2.0;

/// Returns the object as a `T` if its type is `T` itself, not a subclass.
fn as_exact<'a, 'py, T: PyTypeInfo>(value: &'a Bound<'py, PyAny>) -> Option<&'a Bound<'py, T>> {
    // Check the type first, because a failed cast creates an error object and changes reference counts.
    value
        .is_exact_instance_of::<T>()
        .then(|| value.cast_exact().ok())
        .flatten()
}
