//! The planner, on listings that are written by hand and on weeks of a simulated cluster.

#![allow(clippy::unwrap_used)]

mod clones;
mod cluster;
mod legacy_keys;
mod listings;
mod long_histories;
mod memory;
mod model;
