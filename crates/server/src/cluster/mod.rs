//! Work that concerns the whole cluster: members, leases, compaction, corruption, damage, space
//! and the protocol level.

pub mod compactor;
pub mod corruption;
pub mod damage;
pub mod lease;
pub mod members;
pub(crate) mod no_space;
pub(crate) mod protocol;
pub(crate) mod removal;
pub mod root_user;
