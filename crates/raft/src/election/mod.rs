//! Decides who leads: failover, handovers, and the limits on a vote.

pub(crate) mod ballot;
pub(crate) mod doubt;
pub(crate) mod failover;
pub(crate) mod quorum;
pub(crate) mod reachability;
pub(crate) mod stall;
pub(crate) mod transfer;
pub(crate) mod vote_pause;
