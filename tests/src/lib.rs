//! Test harness: starts real `kvd` processes on loopback, drives them by real clients, records
//! their histories and checks that these are linearizable.
//!
//! - [`ports`]: ports that no other test uses.
//! - [`member`]: one `kvd` process: start, kill, pause, logs.
//! - [`kvctl`]: runs `kvctl`, and checks its exit status.
//! - [`process`]: any other program with its log: `kvd` with unusual arguments, scripts.
//! - [`panics`]: fails a test if one of its programs has panicked.
//! - [`printed`]: the commands that errors and the manual print.
//! - [`requests`]: requests that many suites send.
//! - [`relay`]: a slow or partly broken network between members.
//! - [`shim`]: C libraries that are preloaded into a program.
//! - [`cpus`]: shows a member another number of CPUs.
//! - [`tmpfs`]: a small disk to fill.
//! - [`damage`]: what bad disks do to files.
//! - [`hosts`]: hosts with names and addresses of their own on this machine.
//! - [`programs`]: etcd, and released versions.
//! - [`cluster`]: several members, and the data that they must agree on.
//! - [`mirror`]: an etcd that is restored from kvd and mirrors it.
//! - [`production`]: three members with mTLS, authentication, a backup and traffic.
//! - [`browser`]: Chromium without a window, driven by WebDriver.
//! - [`wait`]: conditions with a deadline, instead of sleeps.
//! - [`http`]: a minimal HTTP/1.1 client that shows the bytes that a server sends.
//! - [`history`]: the operations of clients and their answers.
//! - [`linearizable`]: Porcupine's algorithm over a history.
//! - [`workload`]: concurrent clients that record a history.
//!
//! A suite takes its binaries from its own build folder, and fails if they are older than their sources.
//! `KVD_BIN`, `KVCTL_BIN` and `KVUTL_BIN` select other binaries, which are not checked.

pub mod browser;
pub mod cgroup;
pub mod cluster;
pub mod cpus;
pub mod damage;
mod freshness;
pub mod history;
pub mod hosts;
pub mod http;
pub mod json_stream;
pub mod kvctl;
pub mod linearizable;
mod log_thread;
pub mod member;
pub mod mirror;
pub mod panics;
pub mod pauses;
pub mod pki;
pub mod ports;
pub mod printed;
pub mod process;
pub mod production;
pub mod programs;
pub mod relay;
pub mod requests;
pub mod secure;
pub mod shim;
pub mod tmpfs;
pub mod wait;
pub mod workload;
