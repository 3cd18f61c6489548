//! Finds the segments of version 0.1.0 that a keyring cannot read.
//!
//! Their names tell no key, so only a read does. A key changes seldom. So this module reads each full backup
//! and the two ends of the deltas between them, and bisects only if the ends differ.

use std::collections::HashMap;
use std::sync::Arc;

use crate::catalog::Catalog;
use crate::error::{Error, Result};
use crate::reader::Pages;
use crate::repository::Repository;
use crate::segment::Kind;
use crate::stored::StoredSegment;

/// The segments without a named key that were read with one keyring.
#[derive(Clone, Debug)]
pub(crate) struct LegacyKeys {
    repository: Repository,
    history: String,
    is_locked: HashMap<u64, bool>,
}

impl LegacyKeys {
    pub(crate) fn new(repository: &Repository, history: &str) -> LegacyKeys {
        LegacyKeys {
            repository: repository.clone(),
            history: history.to_owned(),
            is_locked: HashMap::new(),
        }
    }

    /// Returns the IDs of the segments that name no key and need another keyring.
    ///
    /// Fails with [`Error::Store`].
    pub(crate) async fn locked(&mut self, catalog: &Catalog) -> Result<Vec<u64>> {
        let legacy: Vec<_> = catalog
            .segments
            .iter()
            .filter(|stored| stored.segment.key().is_none() && stored.is_whole())
            .collect();
        let mut runs: Vec<_> = legacy.chunk_by(|a, b| is_delta(a) && is_delta(b)).collect();
        let mut locked = Vec::new();
        while let Some(run) = runs.pop() {
            let first = run[0];
            let last = run[run.len() - 1];
            match (self.probe(first).await?, self.probe(last).await?) {
                (true, true) => locked.extend(run.iter().map(|stored| stored.segment.id)),
                (false, false) => {}
                _ => runs.extend(run.chunks(run.len().div_ceil(2))),
            }
        }
        Ok(locked)
    }

    /// Returns true if the last chunk of a segment needs another keyring.
    async fn probe(&mut self, stored: &StoredSegment) -> Result<bool> {
        if let Some(is_locked) = self.is_locked.get(&stored.segment.id) {
            return Ok(*is_locked);
        }
        let chunk = vec![Arc::new(stored.last_chunk())];
        let is_locked = match Pages::new(&self.repository, &self.history, chunk).check().await {
            Err(Error::Undecryptable(_) | Error::Unencrypted(_)) => true,
            Err(error) if error.segment().is_none() => return Err(error),
            // A verification reports damage and losses.
            _ => false,
        };
        self.is_locked.insert(stored.segment.id, is_locked);
        Ok(is_locked)
    }
}

fn is_delta(stored: &StoredSegment) -> bool {
    stored.segment.kind == Kind::Delta
}
