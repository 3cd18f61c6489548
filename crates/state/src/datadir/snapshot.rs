//! Snapshot files in etcd's format: writes them, and makes a data directory from one.
//!
//! ```text
//! snapshot file   a bbolt database (kvd_bbolt), then its SHA-256 (32 bytes)
//!
//! bucket           etcd's keys and values                          here
//! alarm            encoded AlarmMember → nothing                   Table::Alarm, the same
//! auth             authEnabled, authRevision                       Table::Auth, the same
//! authRoles        name → encoded authpb.Role                      Table::AuthRoles, the same
//! authUsers        name → encoded authpb.User                      Table::AuthUsers, the same
//! cluster          clusterVersion, downgrade                       Table::Cluster, the same
//! key              revision → encoded mvccpb.KeyValue              the records, the same
//! kvdQuotas        kvd's own, if not empty; etcd ignores it        Table::Quotas
//! kvdRateLimits    likewise                                        Table::RateLimits
//! lease            ID, 8 bytes → encoded leasepb.Lease             Table::Lease, the same
//! members          ID in hex → JSON                                Table::Members, translated
//! members_removed  ID in hex → "removed"                           Table::MembersRemoved, translated
//! meta             consistent_index, term, confState,              the position and the members
//!                  storageVersion
//!                  scheduledCompactRev, finishedCompactRev         Table::Meta, the same
//! ```
//!
//! [`Export`] streams the file from a [`Content`](kvd_mvcc::Content).
//! [`Restore`] makes the data directory of a new member from a file. It restores neither the
//! members nor the position of the log, because a restored cluster is a new one.
//!
//! Source: etcd `server/storage/schema`, `etcdutl/snapshot/v3_snapshot.go`.

mod export;
mod member;
mod restore;

pub use export::Export;
pub use restore::{Copied, Entries, Import, LOST_AND_FOUND, Restore, Source, is_empty};
pub(crate) use restore::{SCHEDULED, TIME, check, decode_pair};

/// The buckets of a snapshot file, in sorted order. Those starting with `kvd` are written only if not empty.
pub const BUCKETS: [&str; 12] = [
    "alarm",
    "auth",
    "authRoles",
    "authUsers",
    "cluster",
    "key",
    "kvdQuotas",
    "kvdRateLimits",
    "lease",
    "members",
    "members_removed",
    "meta",
];
