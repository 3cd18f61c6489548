//! Live migration: follows a source cluster, kvd or etcd, until the cutover makes this one the owner of the
//! data.
//!
//! ```text
//! clients ──► this cluster ── writes, leases ───────────► source cluster
//!                  ▲  │       reads: "which revision?" ───►     │
//!                  │  └─ watches and reads: the copy            │
//!                  └── records, with their revisions ◄──────────┘ snapshot, then a watch
//! ```
//!
//! The leader copies ([`copy`], [`copy::snapshot`]): each record goes through this cluster's log, as it is.
//! Every member forwards the writes of its clients ([`forwarding::writes`]) and answers [`forwarding::reads`]
//! from the copy, once that has the revision of the source cluster at the time of the call. [`take_over()`]
//! fences the source cluster and opens this one, if the [`checks`] pass.
//!
//! The log decides who takes writes: see `state/apply/follow.rs`. A member that has missed the cutover
//! cannot do harm, because the fence refuses its writes, and because it asks a majority of this cluster
//! after each response about a read.

mod account;
mod checks;
mod compare;
mod copy;
mod cutover;
mod direct_leases;
mod direct_writes;
mod divergence;
mod feature;
mod fence;
mod forwarding;
mod guard;
mod held_leases;
mod histories;
mod identity;
mod source;
mod status;
mod steps;
mod twins;

pub use account::Account;
pub use checks::check;
pub use copy::run;
pub use cutover::{give_back, take_over};
pub use feature::{Migration, restore_state};
pub use guard::finish;
pub use identity::id_in;
pub use source::SourceCluster;
pub use status::status;
