//! `kvutl`, the offline tool: commands, flags, output and exit codes of etcdutl, for data
//! directories of kvd and for snapshot files of kvd and etcd.
//!
//! `args` reads the words, `commands` works on the files, `print` writes the response in the chosen
//! format, and `run` turns the outcome into an exit code. Data goes to stdout, messages go to
//! stderr. Nothing here talks to a running member; `kvctl` does. [`etcd`] reads the data directories of etcd.
//!
//! The binary uses [`run()`] alone. It is a library so that `fuzz/` reaches the readers.
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod args;
mod commands;
mod etcd;
mod failure;
mod print;
mod progress;
mod run;

#[cfg(any(test, feature = "fuzzing"))]
pub use etcd::fuzzing;
pub use run::run;
