//! Readers that stay with one member, even while it is paused or cut off.
//!
//! A linearizable read that begins after any member has given an answer must return at least the
//! revision of that answer.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use kvd_api::pb::etcdserverpb::kv_client::KvClient;
use kvd_tests::requests;
use kvd_tests::workload::Way;
use tokio::time::timeout;

use crate::watchers::Goal;

/// Longest time for an answer. It is longer than most pauses, so that answers from before a pause
/// are seen.
const ANSWER: Duration = Duration::from_secs(8);

/// The highest revision in any answer to a client.
#[derive(Default)]
pub struct Highest(AtomicI64);

impl Highest {
    /// Notes that a client got an answer with `revision`.
    pub fn raise(&self, revision: i64) {
        self.0.fetch_max(revision, Ordering::AcqRel);
    }

    fn get(&self) -> i64 {
        self.0.load(Ordering::Acquire)
    }
}

/// Reads from one member until clients must stop. Returns the number of reads.
///
/// Errors: a stale read.
pub async fn read(
    member: usize,
    way: Way,
    pause: Duration,
    highest: Arc<Highest>,
    goal: Arc<Goal>,
) -> Result<usize> {
    let mut reads = 0;
    while !goal.is_over() {
        let Ok(Ok(channel)) = timeout(ANSWER, way()).await else {
            tokio::time::sleep(pause).await;
            continue;
        };
        let mut kv = KvClient::new(channel);
        while !goal.is_over() {
            let request = requests::get("progress");
            let before = highest.get();
            let Ok(Ok(answer)) = timeout(ANSWER, kv.range(request)).await else {
                break;
            };
            let revision = answer.into_inner().header.context("a header")?.revision;
            ensure!(
                revision >= before,
                "m{} read at revision {revision}, although {before} was known before",
                member + 1
            );
            highest.raise(revision);
            reads += 1;
            tokio::time::sleep(pause).await;
        }
    }
    Ok(reads)
}
