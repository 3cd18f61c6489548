//! One replica of the state: proposals, the read barrier, and reads of the store.

pub mod budget;
pub(crate) mod clock;
pub mod context;
pub mod folders;
pub(crate) mod leaderless;
pub(crate) mod off_thread;
pub mod scans;
pub mod waiters;
