//! The log: power cuts, damaged files, disk errors.

mod damage;
mod files;
mod power_cut;
mod repair;
