//! Finds the segments of version 0.1.0 that a keyring cannot read.
//!
//! The names of these segments contain no key ID, so the only test is to try decrypting them. Keys rarely
//! change, so this module tries each full backup, but only the first and last delta of each run of deltas. If
//! exactly one of the two decrypts, it bisects the run.

use std::collections::HashMap;
use std::sync::Arc;

use crate::catalog::Catalog;
use crate::error::{Error, Result};
use crate::reader::Pages;
use crate::repository::Repository;
use crate::segment::Kind;
use crate::stored::StoredSegment;

/// Caches which segments without a key ID a keyring can decrypt.
#[derive(Clone, Debug)]
pub(crate) struct LegacyKeys {
    repository: Repository,
    history: String,
    is_undecryptable_by_id: HashMap<u64, bool>,
}

impl LegacyKeys {
    pub(crate) fn new(repository: &Repository, history: &str) -> LegacyKeys {
        LegacyKeys {
            repository: repository.clone(),
            history: history.to_owned(),
            is_undecryptable_by_id: HashMap::new(),
        }
    }

    /// Returns the IDs of the segments that have no key ID and that this keyring cannot decrypt.
    ///
    /// Fails with [`Error::Store`].
    pub(crate) async fn undecryptable_segment_ids(
        &mut self,
        catalog: &Catalog,
    ) -> Result<Vec<u64>> {
        let legacy_segments: Vec<_> = catalog
            .segments
            .iter()
            .filter(|stored| stored.key().is_none() && stored.has_all_chunks())
            .collect();
        let mut segment_runs: Vec<_> =
            legacy_segments.chunk_by(|a, b| is_delta(a) && is_delta(b)).collect();
        let mut undecryptable_ids = Vec::new();
        while let Some(run) = segment_runs.pop() {
            let first = run[0];
            let last = run[run.len() - 1];
            match (
                self.probe_is_undecryptable(first).await?,
                self.probe_is_undecryptable(last).await?,
            ) {
                (true, true) => {
                    undecryptable_ids.extend(run.iter().map(|stored| stored.segment.id))
                }
                (false, false) => {}
                _ => segment_runs.extend(run.chunks(run.len().div_ceil(2))),
            }
        }
        Ok(undecryptable_ids)
    }

    /// Returns true if this keyring cannot decrypt the segment. Tries the last chunk only, and caches the
    /// result.
    async fn probe_is_undecryptable(&mut self, stored: &StoredSegment) -> Result<bool> {
        if let Some(is_undecryptable) = self.is_undecryptable_by_id.get(&stored.segment.id) {
            return Ok(*is_undecryptable);
        }
        let chunk = vec![Arc::new(stored.last_chunk())];
        let is_undecryptable =
            match Pages::new(&self.repository, &self.history, chunk).check().await {
                Err(Error::Undecryptable(_) | Error::Unencrypted(_)) => true,
                Err(error) if error.segment().is_none() => return Err(error),
                // Damaged or missing objects are not a key problem. The verification reports them.
                _ => false,
            };
        self.is_undecryptable_by_id.insert(stored.segment.id, is_undecryptable);
        Ok(is_undecryptable)
    }
}

fn is_delta(stored: &StoredSegment) -> bool {
    stored.segment.kind == Kind::Delta
}
