//! Compares the copy with a snapshot of the source cluster, record by record.
//!
//! Comparing `HashKV` results would avoid the download, but an etcd member applies no writes while it
//! computes the hash. That takes seconds for a million keys, so client requests would time out. A snapshot
//! blocks nothing.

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
use crate::copy::{download, snapshot, users};
use crate::divergence;
use crate::forwarding::local_state::LocalState;
use crate::histories::{self, History, HistoryMatch};
use crate::source::{SourceCluster, fetch_header, revision_of};
use crate::steps::{failed, source_error};

/// A comparison is attempted this many times if compactions interfere with it.
const ATTEMPTS_MAX: usize = 3;
/// The delay before the first comparison.
const INITIAL_DELAY: Duration = Duration::from_secs(60);
const COMPARISON_INTERVAL_MIN: Duration = Duration::from_secs(600);
/// Comparisons are spaced to average this download rate, because the source cluster may be in another region.
const DOWNLOAD_BYTES_PER_SECOND: u64 = 100_000;

/// Periodically verifies the copy while this cluster follows the source. Never returns.
pub(crate) async fn run(migration: &Migration, source: &SourceCluster) {
    let mut pause = INITIAL_DELAY;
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
        pause = COMPARISON_INTERVAL_MIN
            .max(Duration::from_secs(migration.member.store.size() / DOWNLOAD_BYTES_PER_SECOND));
    }
}

/// Compares the whole history with the source cluster's. A difference is recorded permanently as a
/// divergence. Also copies the snapshot's users, because etcd 3.4 reveals a new password in no other way.
///
/// Fails with the revisions that differ, or the reason why nothing can be compared.
pub(crate) async fn compare(migration: &Migration, source: &SourceCluster) -> Result<()> {
    let client = pick_source_member(source).await?;
    // Check the cluster ID first, so that another cluster's snapshot is not recorded as a divergence.
    divergence::check_response_header(
        migration,
        &fetch_header(client).await.map_err(source_error)?,
        0,
    )
    .await?;
    for _ in 0..ATTEMPTS_MAX {
        let store = migration.member.store.clone();
        let local_state = Arc::clone(&migration.local_state);
        let (verdict, source_users) = download::read(migration, client, move |file| {
            Ok((compare_snapshot_with_store(file, &store, &local_state)?, users::read(file)?))
        })
        .await?;
        forget_largest_txn_if_nested(migration, client).await;
        match verdict {
            HistoryMatch::Incomparable => users::adopt_if_newer(migration, source_users).await?,
            HistoryMatch::Equal => return users::adopt_if_newer(migration, source_users).await,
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

/// Forgets the largest transaction seen in the source's history if it only appears to exceed this member's
/// `--max-txn-ops`. To find out, this sends the source a read-only transaction just above the limit. If the
/// source rejects that, the large transaction must have been nested, so this member would accept it too.
async fn forget_largest_txn_if_nested(migration: &Migration, client: &Client) {
    let largest_txn = &migration.local_state.largest_txn;
    let txn_ops_max = migration.member.config.txn_ops_max;
    if largest_txn.lock().0 <= txn_ops_max {
        return;
    }
    let probe_ops = (0..=txn_ops_max).map(|_| Op::get(b"\0", GetOptions::new()));
    if client
        .txn(Txn::new().and_then(probe_ops))
        .await
        .is_err_and(|error| error.wire() == Some(WireError::TooManyOps))
    {
        *largest_txn.lock() = Default::default();
    }
}

/// Compares the snapshot with the store, and records the largest write and transaction that it sees.
fn compare_snapshot_with_store(
    file: &Reader,
    store: &Store,
    local_state: &LocalState,
) -> Result<HistoryMatch> {
    let mut pairs = snapshot::records(file)?;
    let mut revision = 0;
    let mut put_count = 0;
    let source_history = History {
        compacted: snapshot::compacted_revision(file)?,
        next_record: &mut || match pairs.next_pair()? {
            Some((key, pair)) => {
                // Ignore a decoding error here, because the comparison reports a damaged record as a
                // difference.
                let put = KeyValue::decode(pair.clone()).unwrap_or_default();
                local_state
                    .record_write_size(put.key.len() + put.value.len(), || key_prefix(&put.key));
                // Count only puts. Tombstones, which have version 0, can all come from a single range delete.
                if put.version > 0 {
                    put_count = if put.mod_revision == revision { put_count + 1 } else { 1 };
                    revision = put.mod_revision;
                    local_state.record_txn_size(put_count, || key_prefix(&put.key));
                }
                Ok(Some((RevKey::decode(&key)?, pair)))
            }
            None => Ok(None),
        },
    };
    let mut content = store.content()?;
    let mut page = Vec::new().into_iter();
    let copied_history = History {
        // `content` is a fixed view of the store. A later compaction does not affect the view, so limit the
        // compacted revision to the view's revision.
        compacted: store.compacted_revision().min(content.revision()),
        next_record: &mut || {
            if page.len() == 0 {
                page = content.next_records()?.into_iter();
            }
            Ok(page.next())
        },
    };
    histories::compare(source_history, copied_history)
}

/// Returns a member of the source cluster that answers, if possible not the leader.
async fn pick_source_member(source: &SourceCluster) -> Result<&Client> {
    let requests = source.members.iter().map(|client| async move {
        revision_of(client).await.ok()?;
        let status = client.any_status().await.ok()?;
        Some((status.header?.member_id == status.leader, client))
    });
    let preferred_member = tasks::join_all(requests)
        .await
        .into_iter()
        .flatten()
        .min_by_key(|(is_leader, _)| *is_leader);
    Ok(preferred_member.ok_or_else(|| failed("no member of the source cluster answers"))?.1)
}
