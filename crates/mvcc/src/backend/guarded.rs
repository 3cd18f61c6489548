//! Wraps an engine whose files may be damaged.
//!
//! Engines trust their pages, so a damaged page can make them panic or return keys out of order. This wrapper
//! turns both into [`Error::Corrupt`]. After a panic or reported damage, the engine's state is unknown, so
//! later calls are refused. The engine is then never closed, because closing writes to the files and may
//! hang.

use std::any::Any;
use std::mem;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::OnceLock;

use bytes::Bytes;

use super::{Backend, Batch, Page};
use crate::error::{Error, Result};

const PLACE: &str = "the engine's files";

/// Wraps a [`Backend`] to turn its panics and out-of-order scans into errors.
pub(super) struct Guarded {
    /// The wrapped storage engine. It is an `Option` only so that `drop` can take it.
    engine: Option<Box<dyn Backend>>,
    /// The location and description of the first damage that the engine reported.
    damage: OnceLock<(String, String)>,
}

impl Guarded {
    pub(super) fn open(open: impl FnOnce() -> Result<Box<dyn Backend>>) -> Result<Guarded> {
        let engine = catch_unwind(AssertUnwindSafe(open))
            .map_err(|panic| panicked(panic_text(&*panic)))??;
        Ok(Guarded { engine: Some(engine), damage: OnceLock::new() })
    }

    fn call<T>(&self, call: impl FnOnce(&dyn Backend) -> Result<T>) -> Result<T> {
        if let Some((place, problem)) = self.damage.get() {
            return Err(Error::corrupt(place, problem));
        }
        let engine = self.engine.as_deref().ok_or(Error::Closed)?;
        let result = catch_unwind(AssertUnwindSafe(|| call(engine)))
            .unwrap_or_else(|panic| Err(panicked(panic_text(&*panic))));
        if let Err(Error::Corrupt { place, problem }) = &result {
            self.damage.get_or_init(|| (place.clone(), problem.clone()));
        }
        result
    }
}

impl Backend for Guarded {
    fn write(&self, batch: &Batch) -> Result<()> {
        self.call(|engine| engine.write(batch))
    }

    fn flush(&self) -> Result<()> {
        self.call(|engine| engine.flush())
    }

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        self.call(|engine| engine.get(key))
    }

    fn get_each(&self, keys: &[Bytes], each: &mut dyn FnMut(usize, &[u8])) -> Result<()> {
        self.call(|engine| engine.get_each(keys, each))
    }

    fn scan(&self, from: &[u8], to: &[u8], page: Page) -> Result<Vec<(Bytes, Bytes)>> {
        let pairs = self.call(|engine| engine.scan(from, to, page))?;
        let is_in_order = pairs.is_sorted_by(|(left, _), (right, _)| left < right)
            && pairs.first().is_none_or(|(key, _)| from <= &key[..])
            && pairs.last().is_none_or(|(key, _)| &key[..] < to);
        if is_in_order { Ok(pairs) } else { Err(Error::corrupt(PLACE, "keys are out of order")) }
    }

    fn size(&self) -> Result<u64> {
        self.call(|engine| engine.size())
    }

    fn overhead(&self) -> u64 {
        self.engine.as_ref().map_or(0, |engine| engine.overhead())
    }

    fn maintain(&self) -> Result<()> {
        self.call(|engine| engine.maintain())
    }

    fn shrink(&self) -> Result<()> {
        self.call(|engine| engine.shrink())
    }

    fn reopen(&self) -> Result<()> {
        self.call(|engine| engine.reopen())
    }

    fn close(&self) -> Result<()> {
        self.call(|engine| engine.close())
    }
}

impl Drop for Guarded {
    fn drop(&mut self) {
        let engine = self.engine.take();
        if self.damage.get().is_some() {
            mem::forget(engine);
        } else if catch_unwind(AssertUnwindSafe(|| drop(engine))).is_err() {
            tracing::error!("the storage engine panicked while closing");
        }
    }
}

pub(super) fn panicked(message: &str) -> Error {
    Error::corrupt(PLACE, format!("the engine panicked: {message}"))
}

pub(super) fn panic_text(panic: &(dyn Any + Send)) -> &str {
    let formatted = panic.downcast_ref::<String>().map(String::as_str);
    formatted.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("no message")
}
