//! Prepares the engine's content when a store is opened, after it was [checked](crate::verify).
//!
//! The engine has everything up to its durable position, and possibly the first records of the next
//! unit. Records with a revision above that of the durable position are removed, and the log
//! replays them. A store of format 1 gets the keys of the current format.

use crate::backend::schema::{self, DurablePosition};
use crate::backend::{self, Backend, Batch};
use crate::error::Result;
use crate::revision::Revision;

/// Moves what format 1 stored under other keys. Does nothing in a newer store.
pub(crate) fn rename_former_keys(engine: &dyn Backend) -> Result<()> {
    let mut batch = Batch::default();
    backend::each_page(engine, schema::FORMER_BOUNDS, |pairs| {
        for (key, sealed) in pairs {
            let value = schema::unseal(&key, &sealed)?;
            if let Some(name) = schema::current_name(&key) {
                let sealed = schema::seal(&name, &value);
                batch.put(name, sealed);
                batch.delete(key);
            }
        }
        Ok(())
    })?;
    if !batch.is_empty() {
        engine.write(&batch)?;
        engine.flush()?;
    }
    Ok(())
}

/// Removes the records above the durable position. They are the beginning of an unfinished unit.
pub(crate) fn remove_above(engine: &dyn Backend, durable: Option<&DurablePosition>) -> Result<()> {
    let from = durable.map_or(Some(Revision::default()), |durable| durable.revision.next());
    let Some(from) = from else { return Ok(()) };
    let (from, to) = schema::record_bounds(from, Revision::LAST);
    let mut removed = 0;
    backend::each_page(engine, (&from, &to), |pairs| {
        let mut batch = Batch::default();
        removed += pairs.len();
        pairs.into_iter().for_each(|(key, _)| batch.delete(key));
        engine.write(&batch)
    })?;
    if removed > 0 {
        tracing::info!(removed, "removed the records of an unfinished unit");
        engine.flush()?;
    }
    Ok(())
}
