//! Streams a cluster's revisions, and compares kvd's history with etcd's.
//!
//! `HashKV` covers the records that a compaction has left, so two hashes are comparable only if both
//! clusters are compacted at the same revision.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use kvd_base::go::quote::quote;
use kvd_client::pb::HashKvResponse;
use kvd_client::{
    Error, EventType, GetOptions, KeyValue, Watch, WatchOptions, WatchStream, WatchUpdate,
};
use tokio::time::timeout;

use super::cluster::{
    Cluster, ClusterResultExt as _, MirrorError, MirrorResult, fatal_error, needs_operator_error,
};

const RESTORE_REMEDY: &str = "Restore etcd again from a new snapshot of kvd, and restart the mirror. If \
    clients have moved to etcd, leave it as it is. If kvd was restored or has lost data, save a \
    snapshot of etcd first, because it may hold the only copy of some writes.";
/// The timeout of a request that reads the whole store.
const STORE_SCAN_TIMEOUT: Duration = Duration::from_secs(600);
/// The upper bound for key comparisons, which excludes the v2 API's keys. kvd stores v2 keys above this bound
/// and hides them from v3 clients, but an etcd restored from kvd's snapshot returns them.
const V3_KEYSPACE_END: [u8; 16] = [0xff; 16];
/// How many keys are compared before the mirror compacts etcd, as a check that etcd really is a copy of kvd.
const SAMPLE_KEY_COUNT: i64 = 8;
/// Number of keys per request when all keys are compared.
const KEYS_PER_PAGE: i64 = 500;

/// Returns the error for an etcd that can no longer catch up, and must be restored again.
pub(super) fn etcd_needs_restore_error(cause: String) -> MirrorError {
    fatal_error(cause, RESTORE_REMEDY)
}

/// Returns the error for an etcd with a change that kvd did not make.
pub(super) fn divergence_error(evidence: String) -> MirrorError {
    etcd_needs_restore_error(format!(
        "{evidence}: a client wrote to etcd, a lease expired there while the mirror was down or \
         disconnected, or one of the clusters was restored from different data"
    ))
}

/// The changes of one revision, in order. `changes` is never empty.
#[derive(PartialEq)]
pub(super) struct Revision {
    pub(super) number: i64,
    pub(super) changes: Vec<(EventType, KeyValue)>,
}

/// The behaviour of a [`RevisionFeed`] when its connection breaks.
#[derive(Clone, Copy)]
pub(super) enum OnDisconnect {
    Reconnect,
    /// Fail with [`MirrorError::Retry`] instead of reconnecting, because the cluster may come back with a
    /// different history.
    Abort,
}

/// A watch on all keys that delivers a cluster's revisions one by one, and detects any gap.
pub(super) struct RevisionFeed {
    cluster: Cluster,
    stream: WatchStream,
    watch: Watch,
    on_disconnect: OnDisconnect,
    queue: VecDeque<Revision>,
    /// The last revision that was received.
    last_revision: i64,
}

impl RevisionFeed {
    /// Opens a feed of the cluster's revisions after `last_revision`.
    pub(super) async fn watch_after(
        cluster: &Cluster,
        last_revision: i64,
        on_disconnect: OnDisconnect,
    ) -> MirrorResult<RevisionFeed> {
        let stream = cluster.client.with_required_leader().watch_stream();
        let options = WatchOptions::new().from_key().revision(last_revision + 1);
        let watch = timeout(cluster.client.request_timeout(), stream.watch(b"\0", options)).await;
        Ok(RevisionFeed {
            cluster: cluster.clone(),
            watch: watch.unwrap_or(Err(Error::DeadlineExceeded)).map_cluster_err(cluster)?,
            stream,
            on_disconnect,
            queue: VecDeque::new(),
            last_revision,
        })
    }

    /// Waits until [`RevisionFeed::pop`] has a revision. Safe to cancel.
    pub(super) async fn wait_for_revision(&mut self) -> MirrorResult {
        while self.queue.is_empty() {
            let update = self.watch.next_update().await.map_cluster_err(&self.cluster)?;
            let response = match (update, self.on_disconnect) {
                (WatchUpdate::Response(response), _) => response,
                (_, OnDisconnect::Reconnect) => continue,
                (_, OnDisconnect::Abort) => {
                    return Err(MirrorError::Retry(format!("{}: connection lost", self.cluster)));
                }
            };
            if response.is_progress_notify() && response.header.revision > self.last_revision {
                return Err(self.skipped_revision_error());
            }
            for event in response.events {
                let kind = event.r#type();
                let pair = event.kv.unwrap_or_default();
                let number = pair.mod_revision;
                match self.queue.back_mut() {
                    Some(last) if last.number == number => last.changes.push((kind, pair)),
                    _ if number != self.last_revision + 1 => {
                        return Err(self.skipped_revision_error());
                    }
                    _ => self.queue.push_back(Revision { number, changes: vec![(kind, pair)] }),
                }
                self.last_revision = number;
            }
        }
        Ok(())
    }

    pub(super) fn peek(&self) -> Option<&Revision> {
        self.queue.front()
    }

    pub(super) fn pop(&mut self) -> Option<Revision> {
        self.queue.pop_front()
    }

    /// Requests a watch progress notification. It lets [`RevisionFeed::wait_for_revision`] detect a revision
    /// that the watch has skipped, even if no later event arrives.
    pub(super) async fn request_progress(&self) -> MirrorResult {
        self.stream.request_progress().await.map_cluster_err(&self.cluster)
    }

    fn skipped_revision_error(&self) -> MirrorError {
        etcd_needs_restore_error(format!(
            "{} skipped revision {}: it was written through the v2 API, which cannot be mirrored, or \
             the revision was bumped",
            self.cluster,
            self.last_revision + 1
        ))
    }
}

/// Returns the oldest revision at or after `lower_bound` that has not been compacted.
pub(super) async fn oldest_readable_revision(
    cluster: &Cluster,
    lower_bound: i64,
) -> MirrorResult<i64> {
    let options = GetOptions::new().count_only().revision(lower_bound);
    match cluster.client.get(b"\0", options).await {
        Err(error) if error.is_compacted() => {}
        answer => return answer.map(|_| lower_bound).map_cluster_err(cluster),
    }
    // A failed read does not report the compacted revision, but the cancellation of a watch does.
    let options = WatchOptions::new().revision(lower_bound);
    let first_response = async { cluster.client.watch(b"\0", options).await?.next().await };
    match timeout(cluster.client.request_timeout(), first_response).await {
        Ok(Err(Error::WatchCanceled { compact_revision, .. })) if compact_revision > 0 => {
            Ok(compact_revision)
        }
        Ok(Err(error)) => Err(error).map_cluster_err(cluster),
        _ => Err(MirrorError::Retry(format!(
            "{cluster}: no answer when asked for its compacted revision"
        ))),
    }
}

/// Compacts etcd at `revision`, unless it is compacted there already.
pub(super) async fn compact(etcd: &Cluster, revision: i64, physical: bool) -> MirrorResult {
    match etcd.client.compact(revision, physical).await {
        Err(error) if error.is_compacted() => Ok(()),
        answer => answer.map(drop).map_cluster_err(etcd),
    }
}

/// The result of comparing kvd's and etcd's history hashes. A mismatch is reported as an error instead.
#[derive(PartialEq, Eq)]
pub(super) enum HashComparison {
    Equal,
    /// The hashes could not be compared, for example because of a compaction. Try again at a later revision.
    Postponed,
    /// kvd has already compacted the requested revision. The value is kvd's oldest readable revision.
    Compacted(i64),
}

/// Compares kvd's and etcd's history hashes at `revision`, which etcd must have reached. First compacts etcd
/// at kvd's compacted revision, so that the hashes are comparable.
pub(super) async fn compare_histories(
    kvd: &Cluster,
    etcd: &Cluster,
    revision: i64,
) -> MirrorResult<HashComparison> {
    let kvd_revision = kvd.revision().await?;
    if kvd_revision < revision {
        return Err(divergence_error(format!(
            "etcd is at revision {revision}, but kvd only at {kvd_revision}"
        )));
    }
    let oldest_readable = oldest_readable_revision(kvd, 1).await?;
    if oldest_readable > revision {
        return Ok(HashComparison::Compacted(oldest_readable));
    }
    // Compare a few keys before compacting etcd. If etcd is not a copy of kvd, this check fails, and no
    // unrelated cluster loses its history.
    let key_count = compare_sample_keys(kvd, etcd, revision).await?;
    let etcd_oldest = oldest_readable_revision(etcd, oldest_readable).await?;
    if etcd_oldest > oldest_readable_revision(kvd, oldest_readable).await? {
        return Err(needs_operator_error(
            format!(
                "etcd is compacted at revision {etcd_oldest}, ahead of kvd, so the hashes cannot be compared"
            ),
            &format!(
                "Turn off etcd's --auto-compaction-retention, and run `kvctl compaction {etcd_oldest}` on kvd."
            ),
        ));
    }
    if oldest_readable > 1 {
        // Compact etcd at the same revision as kvd. If etcd has no keys, wait for the physical compaction,
        // because its hash changes until that has finished.
        compact(etcd, oldest_readable, key_count == 0).await?;
    }
    // Servers cannot hash exactly at the compacted revision: they return an error or an older hash. In that
    // case pass 0, which means the current revision.
    let hash_revision = if oldest_readable == revision { 0 } else { revision };
    if hash_revision == 0 && kvd_revision != revision {
        return Ok(HashComparison::Postponed);
    }
    let (kvd_hash, etcd_hash) =
        tokio::try_join!(fetch_kv_hash(kvd, hash_revision), fetch_kv_hash(etcd, hash_revision))?;
    // A compaction or a write during the hashing would make equal histories look different.
    let is_comparable = [&kvd_hash, &etcd_hash].iter().all(|answer| {
        let has_new_writes =
            hash_revision == 0 && answer.header.unwrap_or_default().revision != revision;
        answer.compact_revision.max(1) == oldest_readable && !has_new_writes
    });
    if !is_comparable {
        Ok(HashComparison::Postponed)
    } else if kvd_hash.hash == etcd_hash.hash {
        Ok(HashComparison::Equal)
    } else {
        Err(divergence_error(format!("the hashes differ at revision {revision}")))
    }
}

/// Compares the number of keys at `revision`, and the first few keys. Returns the key count.
async fn compare_sample_keys(kvd: &Cluster, etcd: &Cluster, revision: i64) -> MirrorResult<i64> {
    let (kvd_keys, etcd_keys) = tokio::try_join!(
        read_key_page(kvd, revision, b"\0", SAMPLE_KEY_COUNT),
        read_key_page(etcd, revision, b"\0", SAMPLE_KEY_COUNT)
    )?;
    if kvd_keys != etcd_keys {
        return Err(divergence_error(format!("the keys differ at revision {revision}")));
    }
    Ok(kvd_keys.0)
}

/// Checks that etcd, which has taken over from kvd, contains all of kvd's writes. Returns kvd's revision.
/// Unlike [`compare_histories`], this does not compact etcd, because clients may be using it.
pub(super) async fn check_no_writes_lost(kvd: &Cluster, etcd: &Cluster) -> MirrorResult<i64> {
    let kvd_revision = kvd.revision().await?;
    let etcd_revision = etcd.revision().await?;
    if etcd_revision < kvd_revision {
        return Err(lost_writes_error(
            kvd_revision,
            &format!("etcd is only at revision {etcd_revision}"),
        ));
    }
    let oldest_readable = oldest_readable_revision(etcd, 1).await?;
    if oldest_readable > kvd_revision {
        return Err(fatal_error(
            format!(
                "kvd is fenced at revision {kvd_revision}, which etcd has compacted, so kvd and etcd cannot be \
                 compared"
            ),
            "If the clients use this etcd, and the handover printed the same revision, there is nothing \
             left to do. Otherwise keep kvd's data.",
        ));
    }
    let mut hashes_differ = false;
    if oldest_readable < kvd_revision && oldest_readable == oldest_readable_revision(kvd, 1).await?
    {
        let (kvd_hash, etcd_hash) =
            tokio::try_join!(fetch_kv_hash(kvd, kvd_revision), fetch_kv_hash(etcd, kvd_revision))?;
        if kvd_hash.hash == etcd_hash.hash {
            return Ok(kvd_revision);
        }
        hashes_differ = etcd_hash.compact_revision.max(1) == oldest_readable;
    }
    match first_different_key(kvd, etcd, kvd_revision).await? {
        Some(key) => Err(lost_writes_error(
            kvd_revision,
            &format!("the keys differ, first at {}", quote(&key)),
        )),
        None if hashes_differ => Err(lost_writes_error(kvd_revision, "the hashes differ")),
        None => Ok(kvd_revision),
    }
}

/// Returns the error for a kvd that stopped accepting writes at revision `final_revision`, but has
/// writes that etcd lacks.
pub(super) fn lost_writes_error(final_revision: i64, evidence: &str) -> MirrorError {
    fatal_error(
        format!(
            "kvd is fenced at revision {final_revision} with writes that etcd does not have ({evidence}): \
             the fence was lifted for a while, or etcd was restored"
        ),
        "If clients use etcd, keep kvd's data, and repeat the lost writes in etcd. To list them, run `kvctl \
         watch --prefix '' --rev=N` on kvd, where N follows the last revision that was mirrored. If no \
         client uses etcd, stop the mirror, run `kvctl alarm disarm` on kvd, restart the mirror, and try \
         again.",
    )
}

/// Returns the first key that differs between the clusters at `revision`, or `None` if all pairs are equal.
async fn first_different_key(
    kvd: &Cluster,
    etcd: &Cluster,
    revision: i64,
) -> MirrorResult<Option<Bytes>> {
    let mut start_key = vec![0];
    loop {
        let ((_, kvd_pairs), (_, etcd_pairs)) = tokio::try_join!(
            read_key_page(kvd, revision, &start_key, KEYS_PER_PAGE),
            read_key_page(etcd, revision, &start_key, KEYS_PER_PAGE)
        )?;
        let equal_count =
            kvd_pairs.iter().zip(&etcd_pairs).take_while(|(one, other)| one == other).count();
        let differing_pairs =
            kvd_pairs.get(equal_count).into_iter().chain(etcd_pairs.get(equal_count));
        match (differing_pairs.map(|pair| &pair.key).min(), kvd_pairs.last()) {
            (None, Some(last)) => start_key = [&last.key[..], b"\0"].concat(),
            (key, _) => return Ok(key.cloned()),
        }
    }
}

/// Returns the number of keys from `start_key` at `revision`, and the first `limit` of them.
async fn read_key_page(
    cluster: &Cluster,
    revision: i64,
    start_key: &[u8],
    limit: i64,
) -> MirrorResult<(i64, Vec<KeyValue>)> {
    let options = GetOptions::new().range(V3_KEYSPACE_END).revision(revision);
    let client = cluster.client.with_timeout(STORE_SCAN_TIMEOUT);
    let page = client.get(start_key, options.limit(limit)).await.map_cluster_err(cluster)?;
    Ok((page.count, page.kvs))
}

async fn fetch_kv_hash(cluster: &Cluster, revision: i64) -> MirrorResult<HashKvResponse> {
    let member = cluster.up_to_date_member().await?.with_timeout(STORE_SCAN_TIMEOUT);
    let endpoint: String = member.endpoints().collect();
    member.hash_kv(&endpoint, revision).await.map_cluster_err(cluster)
}
