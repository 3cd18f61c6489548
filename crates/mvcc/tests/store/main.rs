//! The store on all of its engines: histories against a model, kills, power cuts, hashes.

mod backend_conformance;
mod etcd_hashes;
mod histories;
mod installs;
mod kill;
mod power_cut;
mod readers;
mod redb_pieces;
mod sled_metadata;
