//! Decides who leads: failover, leadership transfer, and restrictions on voting and campaigning.

pub(crate) mod ballot;
pub(crate) mod doubt;
pub(crate) mod failover;
pub(crate) mod quorum;
pub(crate) mod reachability;
pub(crate) mod stall;
pub(crate) mod transfer;
pub(crate) mod vote_pause;
