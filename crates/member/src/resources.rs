//! The threads and file descriptors of the process: how many it may use, and the pools that provide threads.
//!
//! The system may refuse a new thread at any time, as at a container's `pids.max`. A running member therefore
//! never depends on getting one: each pool keeps a thread, and each runtime keeps a few spares.

mod plan;
pub(crate) mod pool;
mod spares;

pub use plan::{FIXED_DESCRIPTORS, Machine, PEER_CONNECTIONS_MAX, Plan};
pub use spares::{reserve_threads, runtime_builder, start_spare_threads};
