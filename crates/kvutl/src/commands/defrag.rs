//! defrag: frees disk space that a stopped member's store does not use.

use std::path::Path;
use std::time::Duration;

use super::store;
use crate::failure::{Failure, Outcome};

pub(crate) fn run(data_dir: &Path, timeout: Duration) -> Outcome {
    defragment(data_dir, timeout).map_err(|failure| {
        Failure::new(format!("Failed to defragment etcd data[{}] ({failure})", data_dir.display()))
    })
}

fn defragment(data_dir: &Path, timeout: Duration) -> Outcome {
    let store = store::open(&store::store_dir(data_dir), kvd_mvcc::Access::Write, timeout)?;
    let done = store.defragment();
    store.close();
    let done = done?;
    tracing::info!(before = done.before, after = done.after, "defragmented");
    Ok(())
}
