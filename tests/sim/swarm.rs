//! The general run. Each seed draws a configuration and a few kinds of events, so that rare pairs are common.
//!
//! 1. Clients work during faults, [`harm`] to files and the [`actions`] of an operator, which all overlap.
//!    Throughout, a member that names a leader must keep up with it: [`freshness`].
//! 2. [`liveness`]: at random moments, only a majority of the voters is healed. It must take writes.
//! 3. [`resilience`]: under lasting faults, writes must resume after a transient one.
//! 4. [`verdict`]: all is healed. Every member must serve, raise no false alarm, and have the same data
//!    after a restart and a [`restore`], as must a [`standby`]. The clients must have seen nothing wrong.
//! 5. [`amnesia`]: data directories are emptied or reverted, which voids some promises but not all.
//!
//! Sources: Groce et al., "Swarm Testing", 2012; the liveness mode of TigerBeetle's simulator.

mod actions;
mod amnesia;
pub mod firewalls;
mod freshness;
mod harm;
mod liveness;
mod plan;
mod resilience;
mod restore;
mod run;
mod standby;
mod verdict;

pub use plan::{REPLAYED_SEEDS, SEEDS, event_names};
pub use restore::backup_settings;
pub use run::play;
