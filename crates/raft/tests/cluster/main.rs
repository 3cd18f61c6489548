//! Whole nodes: clusters of one and three members over loopback, killed, cut off and brought back.

mod conflicts;
mod doubt;
mod failover;
mod failures;
mod harness;
mod members;
mod net;
mod partitions;
mod pauses;
mod reads;
mod recoveries;
mod replication;
mod slow_disks;
mod snapshots;
mod toy;
