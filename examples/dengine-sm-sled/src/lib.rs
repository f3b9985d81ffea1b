//! The few calls of sled that the engine in `dengine_sm_sled/__init__.py` needs.
//!
//! Each call releases the GIL with `Python::detach`. Otherwise a flush in a worker thread would
//! stall the node's event loop.

use std::ops::Bound::{Excluded, Included, Unbounded};
use std::path::PathBuf;

use pyo3::exceptions::{PyOSError, PyValueError};
use pyo3::prelude::*;
use pyo3::pybacked::PyBackedBytes;

/// A key and its value, which Python receives as a tuple of `bytes`.
type Row = (Vec<u8>, Vec<u8>);

/// A key and its new value, or `None` to delete it. These bytes are readable without the GIL.
type Change = (PyBackedBytes, Option<PyBackedBytes>);

/// The default tree of a sled database.
#[pyclass]
struct Database {
    /// sled closes when it is dropped, so `close` takes it out instead of waiting for Python.
    db: Option<sled::Db>,
}

#[pymethods]
impl Database {
    /// Open the database in a directory, or create it there.
    #[new]
    fn open(py: Python<'_>, directory: PathBuf, cache_bytes: u64) -> PyResult<Self> {
        let config = sled::Config::new()
            .path(directory)
            .cache_capacity(cache_bytes);
        let db = py.detach(|| config.open()).map_err(to_exception)?;

        Ok(Self { db: Some(db) })
    }

    /// Return the value of a key, or `None` if it is absent.
    fn get(&self, py: Python<'_>, key: &[u8]) -> PyResult<Option<Vec<u8>>> {
        self.without_gil(py, |db| Ok(db.get(key)?.map(|value| value.to_vec())))
    }

    /// Return the first rows of `[start, stop)`, up to the row that reaches `page_bytes`.
    fn page(
        &self,
        py: Python<'_>,
        start: &[u8],
        stop: Option<&[u8]>,
        page_bytes: usize,
    ) -> PyResult<Vec<Row>> {
        let range = (Included(start), stop.map_or(Unbounded, Excluded));

        self.without_gil(py, |db| {
            let mut rows = Vec::new();
            let mut size_bytes = 0;

            for row in db.range::<&[u8], _>(range) {
                let (key, value) = row?;
                rows.push((key.to_vec(), value.to_vec()));

                size_bytes += key.len() + value.len();
                if size_bytes >= page_bytes {
                    break;
                }
            }

            Ok(rows)
        })
    }

    /// Make all changes in one batch, which a crash keeps or loses as a whole.
    fn write(&self, py: Python<'_>, changes: Vec<Change>) -> PyResult<()> {
        self.without_gil(py, |db| {
            let mut batch = sled::Batch::default();

            for (key, value) in &changes {
                match value {
                    Some(value) => batch.insert(&key[..], &value[..]),
                    None => batch.remove(&key[..]),
                }
            }

            db.apply_batch(batch)
        })
    }

    /// Write sled's buffer to its files.
    fn flush(&self, py: Python<'_>) -> PyResult<()> {
        self.without_gil(py, |db| db.flush().map(drop))
    }

    /// Close the database. sled tries a last flush, and ignores its error.
    fn close(&mut self, py: Python<'_>) {
        let db = self.db.take();

        py.detach(|| drop(db));
    }
}

impl Database {
    /// Call the open database while other Python threads run.
    fn without_gil<T: Send>(
        &self,
        py: Python<'_>,
        call: impl FnOnce(&sled::Db) -> sled::Result<T> + Send,
    ) -> PyResult<T> {
        let Some(db) = &self.db else {
            return Err(PyOSError::new_err("the sled database is closed"));
        };

        py.detach(|| call(db)).map_err(to_exception)
    }
}

/// The node takes an `OSError` for a full or failing disk, and any other exception for corruption.
fn to_exception(error: sled::Error) -> PyErr {
    match error {
        sled::Error::Io(error) => PyOSError::new_err(error.to_string()),
        other => PyValueError::new_err(other.to_string()),
    }
}

#[pymodule]
fn _sled(module: &Bound<'_, PyModule>) -> PyResult<()> {
    module.add_class::<Database>()
}
