//! Reads the data directory of a stopped etcd, version 3.4 to 3.7. Never writes to it.
//!
//! ```text
//! DIR/member/snap/db               the store: a bbolt database (kvd_bbolt)
//! DIR/member/snap/INDEX.snap.db    a store from the leader, if etcd stopped before it used it
//! DIR/member/snap/TERM-INDEX.snap  Raft snapshots; read only for the keys of API version 2
//! DIR/member/wal/*.wal             the write-ahead log
//! ```
//!
//! etcd writes its database ten times a second, so after a crash the newest acknowledged writes are
//! only in the log. [`directory`] finds the database and the log entries after it. [`request`]
//! translates each entry to a command of kvd. [`replay`] applies the commands with kvd's own state
//! machine.
//!
//! [`cluster`] collects etcd's members, versions and downgrade. They are only printed, because the
//! new cluster has its own.

pub(crate) mod cluster;
pub(crate) mod directory;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzzing;
mod messages;
pub(crate) mod replay;
mod request;
mod wal;
