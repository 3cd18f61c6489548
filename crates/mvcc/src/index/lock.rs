//! The lock of the key index. Installing a snapshot holds it for seconds, and a reader may share its thread
//! with consensus, so readers wait for an installation inside [`Options::on_wait`](crate::Options::on_wait).

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};

use super::IndexContent;
use crate::options::OnWait;

/// How soon a reader that is already waiting notices that an installation has begun.
const RECHECK_INTERVAL: Duration = Duration::from_millis(10);

#[derive(Debug)]
pub(super) struct IndexLock {
    pub(super) content: RwLock<IndexContent>,
    pub(super) is_installing: AtomicBool,
    pub(super) on_wait: OnWait,
}

impl IndexLock {
    #[inline]
    pub(super) fn read(&self) -> RwLockReadGuard<'_, IndexContent> {
        self.content.try_read().unwrap_or_else(|| self.read_contended())
    }

    #[cold]
    fn read_contended(&self) -> RwLockReadGuard<'_, IndexContent> {
        let mut guard = self.read_unless_installing();
        if guard.is_none() {
            (self.on_wait)(&mut || guard = Some(self.content.read()));
        }
        guard.expect("the hook runs its argument")
    }

    /// Returns `None` instead of waiting for an installation.
    pub(super) fn read_unless_installing(&self) -> Option<RwLockReadGuard<'_, IndexContent>> {
        let mut guard = self.content.try_read();
        while guard.is_none() && !self.is_installing.load(Ordering::Acquire) {
            guard = self.content.try_read_for(RECHECK_INTERVAL);
        }
        guard
    }

    #[inline]
    pub(super) fn write(&self) -> RwLockWriteGuard<'_, IndexContent> {
        self.content.write()
    }
}
