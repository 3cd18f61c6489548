//! Compares the copy with a snapshot of the source cluster, record by record.
//!
//! `HashKV` would need no download. But a member of etcd applies no write while it hashes, which takes
//! seconds for a million keys, so requests would fail. A snapshot holds up nothing.

use std::sync::Arc;
use std::time::Duration;

use kvd_api::pb::kvdcommandpb::follow_state::Phase;
use kvd_api::pb::mvccpb::KeyValue;
use kvd_base::tasks;
use kvd_bbolt::Reader;
use kvd_client::{Client, GetOptions, Op, Txn, WireError};
use kvd_mvcc::{RevKey, Store};
use kvd_state::apply::key_prefix;
use kvd_state::error::Result;
use prost::Message;
use tokio::time::sleep;

use crate::Migration;
use crate::copy::{download, snapshot};
use crate::divergence;
use crate::forwarding::notes::Notes;
use crate::histories::{self, History, HistoryMatch};
use crate::source::{SourceCluster, header_of, revision_of};
use crate::steps::{failed, source_error};

/// Most tries, if a compaction comes in between.
const TRIES: usize = 3;
/// Time until the first comparison, and the shortest time between two.
const FIRST: Duration = Duration::from_secs(60);
const INTERVAL_MIN: Duration = Duration::from_secs(600);
/// Bytes a second that comparisons download on average. The source cluster may be in another region.
const RATE: u64 = 100_000;

/// Compares again and again while this cluster follows. Never returns.
pub(crate) async fn run(migration: &Migration, source: &SourceCluster) {
    let mut pause = FIRST;
    loop {
        sleep(pause).await;
        if migration.following.state().phase() != Phase::Following {
            continue;
        }
        match compare(migration, source).await {
            Err(error) => {
                tracing::warn!(%error, "this cluster's copy could not be verified against the source \
                    cluster");
            }
            Ok(()) => tracing::info!("the copy matches the source cluster"),
        }
        pause = INTERVAL_MIN.max(Duration::from_secs(migration.member.store.size() / RATE));
    }
}

/// Compares the whole history with that of the source cluster. A difference stays.
///
/// Fails with the revisions that differ, or the reason why nothing can be compared.
pub(crate) async fn compare(migration: &Migration, source: &SourceCluster) -> Result<()> {
    let client = follower(source).await?;
    // A snapshot of another cluster would differ, but prove nothing.
    divergence::check_answer(migration, &header_of(client).await.map_err(source_error)?, 0).await?;
    for _ in 0..TRIES {
        let store = migration.member.store.clone();
        let notes = Arc::clone(&migration.notes);
        let verdict =
            download::read(migration, client, move |file| compare_with(file, &store, &notes))
                .await?;
        forget_nested_txn(migration, client).await;
        match verdict {
            HistoryMatch::Incomparable => {}
            HistoryMatch::Equal => return Ok(()),
            HistoryMatch::Differ { after, until } => {
                let evidence = format!(
                    "the copy differs from the source cluster between the revisions {after} and {until}: {}",
                    divergence::CAUSES
                );
                return Err(divergence::record(migration, &evidence).await);
            }
        }
    }
    Err(failed(
        "the copy could not be compared, because the source cluster is compacted too often: try again",
    ))
}

/// Forgets the largest transaction if the source cluster's limit is not above this member's. It was nested
/// then, and passes here too.
async fn forget_nested_txn(migration: &Migration, client: &Client) {
    let largest = &migration.notes.largest_txn;
    let limit = migration.member.config.txn_ops_max;
    if largest.lock().0 <= limit {
        return;
    }
    let reads = (0..=limit).map(|_| Op::get(b"\0", GetOptions::new()));
    if client
        .txn(Txn::new().and_then(reads))
        .await
        .is_err_and(|error| error.wire() == Some(WireError::TooManyOps))
    {
        *largest.lock() = Default::default();
    }
}

/// Compares, and notes the largest record and the largest transaction.
fn compare_with(file: &Reader, store: &Store, notes: &Notes) -> Result<HistoryMatch> {
    let mut pairs = snapshot::records(file)?;
    let mut revision = 0;
    let mut puts = 0;
    let original = History {
        compacted: snapshot::compacted(file)?,
        next_record: &mut || match pairs.next_pair()? {
            Some((key, pair)) => {
                // A damaged record differs from the copy.
                let put = KeyValue::decode(pair.clone()).unwrap_or_default();
                notes.add_write_size(put.key.len() + put.value.len(), || key_prefix(&put.key));
                // A deletion has no version. One operation can make any number of them.
                if put.version > 0 {
                    puts = if put.mod_revision == revision { puts + 1 } else { 1 };
                    revision = put.mod_revision;
                    notes.add_txn_size(puts, || key_prefix(&put.key));
                }
                Ok(Some((RevKey::decode(&key)?, pair)))
            }
            None => Ok(None),
        },
    };
    let mut content = store.content()?;
    let mut page = Vec::new().into_iter();
    let copy = History {
        // A later compaction removes nothing from the content.
        compacted: store.compacted_revision().min(content.revision()),
        next_record: &mut || {
            if page.len() == 0 {
                page = content.next_records()?.into_iter();
            }
            Ok(page.next())
        },
    };
    histories::compare(original, copy)
}

/// Returns a member of the source cluster that answers, if possible not the leader.
async fn follower(source: &SourceCluster) -> Result<&Client> {
    let questions = source.members.iter().map(|client| async move {
        revision_of(client).await.ok()?;
        let status = client.any_status().await.ok()?;
        Some((status.header?.member_id == status.leader, client))
    });
    let best = tasks::join_all(questions)
        .await
        .into_iter()
        .flatten()
        .min_by_key(|(is_leader, _)| *is_leader);
    Ok(best.ok_or_else(|| failed("no member of the source cluster answers"))?.1)
}
