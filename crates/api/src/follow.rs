//! The status of a live migration from another cluster, as `/v1/follow` and `kvctl follow status` show it.

use std::time::Duration;

/// By default, a migration's cutover requires that no client has written directly to the source cluster for
/// this long.
pub const CUTOVER_QUIET_PERIOD: Duration = Duration::from_secs(30);

/// Converts a duration to milliseconds, the unit of messages and reports.
pub fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// The state of a migration, in which this cluster follows (replicates) a source cluster until the cutover.
#[derive(Clone, Debug, Default)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Status {
    /// The migration's phase: `none`, `copying`, `following`, `fencing` (blocking writes to the source
    /// cluster), `lifting` (unblocking them) or `open` (after the cutover).
    pub phase: String,
    /// This member's current revision.
    pub revision: i64,
    /// The current revision of the migration's source cluster, or `None` if that cluster does not respond. If
    /// it exceeds `taken_over_at`, the source has accepted writes after the cutover, which this cluster
    /// lacks.
    pub old_revision: Option<i64>,
    /// The replication lag: the time that this cluster took to catch up with the source cluster's revision
    /// (`old_revision`). `None` if the wait timed out.
    pub behind_ms: Option<u64>,
    /// The reason why replication is stalled. Empty if it is making progress.
    pub trouble: String,
    /// The endpoints in `--follow` that are skipped because they do not lead to the migration's source
    /// cluster, each with the reason.
    #[cfg_attr(feature = "serde", serde(default))]
    pub skipped_endpoints: Vec<String>,
    /// The alarm of the source cluster, with its remedy. Empty if it has none.
    #[cfg_attr(feature = "serde", serde(default))]
    pub source_alarm: String,
    /// The number of revisions that the migration's source cluster created during a two-second sample,
    /// excluding lease expiries.
    pub writes: i64,
    /// The number of `writes` that clients sent straight to the source cluster, and not through this cluster.
    pub direct_writes: i64,
    /// The last write that a client sent straight to the source cluster, if this member has seen one since it
    /// started.
    pub last_direct_write: Option<DirectWrite>,
    /// The time since this member last saw a client write straight to the source cluster of the migration.
    /// `None` if no client ever did, or if the source cluster is not being replicated.
    pub quiet_ms: Option<u64>,
    /// The source cluster's revision at the cutover, once that has happened.
    pub taken_over_at: Option<i64>,
    /// True if the cutover can be undone, so that the source cluster serves clients again.
    pub can_give_back: bool,
    /// The reason why the last cutover was aborted.
    pub failure: String,
}

/// A write that a client sent straight to the source cluster of a migration, and not through the new cluster.
#[derive(Clone, Debug, Default)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct DirectWrite {
    /// The revision of the write.
    pub revision: i64,
    /// The time since this member replicated the write from the source cluster.
    pub ago_ms: u64,
    /// The folder (a prefix that ends with a slash) of the first key that was written, or the key itself if
    /// it has no folder. Invalid UTF-8 is replaced.
    pub prefix: String,
}
