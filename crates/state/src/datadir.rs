//! The data directory: identity, location of the log, free space, damage and snapshot files.
//!
//! | Path in `member/` | Contents |
//! |---|---|
//! | `identity` | The cluster ID, member ID and cluster token; after a join, also the peers' URLs |
//! | `origin` | A hash of the state that the founding members started with |
//! | `wal/` | The write-ahead log, in 64 MiB files. `--wal-dir` relocates it |
//! | `wal/vote` | The Raft vote, the doubt state, and the end of the log at the last sync |
//! | `vote-copy` | A copy of that file outside the log directory, as of the last vote, start or stop |
//! | `wal-dir` | The path of the log directory |
//! | `kvd.lock` | Locked by a process that starts with data, to refuse a second start even during a repair |
//! | `store/` | The store, whose layout is in `mvcc/storage/directory.rs` |
//! | `snap/` | Empty, because a received snapshot is written directly to the store's next generation |
//! | `reserve` | Up to 64 MiB, reserved so that the member can start on a full disk |
//! | `spare` | For a repair: the peers' URLs, and copies of `identity`, `origin` and the incarnation |
//! | `running` | Present from a start until an orderly stop; lists the recent crashes |
//! | `checks` | The most recent scrub, finding and repair |
//! | `damaged` | Present while the store needs repair |
//! | `copied` | Present while starting from files that were copied from a running member |
//! | `removed` | Present if the data must not be used again; contains the reason |
//! | `forced` | Records that `--force-new-cluster` has taken effect and is still set |
//! | `armed` | Records that the member was restored, or has started without that flag |
//! | `recovered` | Records a restore or a forced new cluster, so that the old leader cannot stop the member |
//!
//! `ARCHITECTURE.md` lists what a data directory contains besides `member/`.

pub mod copied;
pub mod damage;
pub mod directories;
pub mod forced;
pub mod identity;
pub mod lock;
pub mod log_location;
pub mod origin;
pub mod outvoted;
pub mod recovered;
pub mod remedies;
mod sealed;
pub mod snapshot;
pub mod space;
pub mod spare;
