//! The status of a migration, as `/v1/follow` and `kvctl follow status` show it.

use std::time::Duration;

/// Default time for which no client may have used the source cluster directly before a cutover.
pub const QUIET_FOR: Duration = Duration::from_secs(30);

/// Returns a duration in the unit of messages and reports.
pub fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// The state of following another cluster.
#[derive(Clone, Debug, Default)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Status {
    /// `none`, `copying`, `following`, `fencing`, `lifting` or `open`.
    pub phase: String,
    /// The revision of the member.
    pub revision: i64,
    /// The revision of the source cluster. `None` if it does not answer. Above `taken_over_at`, it has
    /// changes that are lost for this cluster.
    pub old_revision: Option<i64>,
    /// The time that the copy needed to reach it. `None` if it took too long.
    pub behind_ms: Option<u64>,
    /// The reason why the copy does not go on. Empty if it does.
    pub trouble: String,
    /// The endpoints of `--follow` that do not lead to the source cluster, each with the reason.
    #[cfg_attr(feature = "serde", serde(default))]
    pub skipped_endpoints: Vec<String>,
    /// The alarm of the source cluster, with its remedy. Empty if it has none.
    #[cfg_attr(feature = "serde", serde(default))]
    pub source_alarm: String,
    /// New revisions of the source cluster in two seconds, without leases that ran out.
    pub writes: i64,
    /// Those that did not come through this cluster.
    pub direct_writes: i64,
    /// The last such write that the member has seen since its start.
    pub last_direct_write: Option<DirectWrite>,
    /// The time for which the member knows that there was no such write. `None` if the source cluster was
    /// never written to directly, or is not followed.
    pub quiet_ms: Option<u64>,
    /// The last revision of the source cluster, once this one has taken over.
    pub taken_over_at: Option<i64>,
    /// True if the source cluster could continue.
    pub can_give_back: bool,
    /// The reason why the last cutover was given up.
    pub failure: String,
}

/// A write at the source cluster that did not come through the cluster that follows it.
#[derive(Clone, Debug, Default)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct DirectWrite {
    /// Its revision.
    pub revision: i64,
    /// The time since the member has copied it.
    pub ago_ms: u64,
    /// The folder of its first key, or the key if that is in none. Bytes that are not UTF-8 are replaced.
    pub prefix: String,
}
