//! Faults: members that are paused, disks that fail, and places of backups that do not do their job.
#![allow(missing_docs)]

mod amnesia;
mod backup;
mod cold_reads;
mod damage;
mod defrag;
mod disk_full;
mod disks;
mod failover;
mod firewall;
mod growth;
mod impatient;
mod incidents;
mod large_deletes;
mod logs;
mod memory;
mod panics;
mod paused;
mod peers;
mod phases;
mod recoveries;
mod resources;
mod snapshots;
mod stalled_watchers;
mod successors;
