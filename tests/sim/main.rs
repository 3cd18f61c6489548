//! Whole members in one process, on simulated time, network and disk.
//!
//! Each seed is one run in a process of its own. A preloaded library (`clock.c`) runs one thread at
//! a time, chosen by the seed, and moves time forward to the next event. So the members are built
//! as for production, and one minute of simulated time takes a few seconds.
//!
//! ```text
//!  seeds    starts a process for each seed; `replay` compares two runs
//!   └ swarm, take_over, guards   one cluster with everything, or one that follows another
//!      ├ cluster    the machines; `checks` that they serve and agree; the `operator` of a take-over
//!      ├ member     log on a SimDisk, store, apply, leases, watches; threads that can be killed
//!      ├ net        streams with latency, loss and cuts
//!      ├ timers     an arbiter, and clocks that drift
//!      ├ faults     what goes wrong
//!      ├ paths      the rare paths that a run has reached
//!      ├ damage     a run of its own, in which the logs of a majority are damaged
//!      ├ stores     a run of its own, in which all stores have the same damage
//!      ├ once       a run of its own, in which leaders die with puts in flight
//!      ├ failover   a run of its own, which checks the moment of an election
//!      ├ hangs      a run of its own, in which one disk hangs for a long time
//!      ├ logs       committed entries never change
//!      ├ paused     a run of its own: no stale read from a leader that was paused
//!      ├ renewals   a run of its own, in which the next leader has missed a lease renewal
//!      ├ tokens     a run of its own, with logins and the expiry of tokens
//!      ├ history    every response to the `callers` and `watchers` equals the state at its revision
//!      └ leases     neither early nor late
//! ```
//!
//! # Limits of the simulation
//!
//! - The log is on a [`SimDisk`](kvd_raft::disk::SimDisk): a power cut loses everything that was
//!   not synced. The store is in real files, which survive unchanged; `power_cut/` tests its power
//!   cuts.
//! - Connections keep their order, as TCP does. There are no acknowledgements, so during a one-way
//!   cut the other direction can send up to a window.
//! - The threads for long reads, and those of sled, serve all members and have no faults.
//! - No run has TLS, and only `tokens` has passwords.
//! - Autopilot promotes learners; its discovery and bootstrap are not simulated.
//! - Computing takes almost no simulated time.
//!
//! # Replays
//!
//! With the same build, a seed always gives the same run, down to each thread switch, packet and write to a
//! file. `host.c` hides the real machine, and each summary begins with a hash of these steps. Runs can differ
//! if
//!
//! - the system does not let a process fix its addresses (`personality`, in some containers), because
//!   parking_lot hashes them to decide which thread gets a contended lock;
//! - the build differs: one more look at the clock moves all later events by microseconds;
//! - `KVD_SIM_LOG` selects lines of openraft. `kvd=debug` does not.
#![allow(missing_docs)]
#![cfg(target_os = "linux")]

mod callers;
mod checks;
mod clients;
mod cluster;
mod control;
mod damage;
mod dialer;
mod failover;
mod faults;
mod guards;
mod hangs;
mod history;
mod leases;
mod ledger;
mod logs;
mod member;
mod net;
mod once;
mod operator;
mod paths;
mod paused;
mod renewals;
mod replay;
mod seeds;
mod stores;
mod swarm;
mod take_over;
mod timers;
mod tokens;
mod users;
mod watchers;

use anyhow::Result;
use kvd_raft::Bug;

/// Also checks that some seeds replay exactly.
#[test]
fn clusters_survive_their_faults() -> Result<()> {
    seeds::fixed_or_fresh("one_cluster", swarm::SEEDS, swarm::REPLAYED_SEEDS)
}

#[test]
fn no_input_of_the_host_reaches_a_run() -> Result<()> {
    seeds::twice("host_inputs", &[1])
}

#[test]
#[ignore = "runs under the simulated clock: see no_input_of_the_host_reaches_a_run"]
fn host_inputs() -> Result<()> {
    seeds::play(replay::play_host_inputs)
}

#[test]
fn a_leak_of_real_randomness_is_caught() {
    let error = seeds::twice("leaked_randomness", &[1]).expect_err("the runs differ");
    assert!(error.to_string().contains(&format!("{} at step", replay::DIFFERENT)), "{error:#}");
}

#[test]
#[ignore = "runs under the simulated clock: see a_leak_of_real_randomness_is_caught"]
fn leaked_randomness() -> Result<()> {
    seeds::play(replay::play_leak)
}

#[test]
fn a_machine_measures_and_sleeps_by_its_own_clock() -> Result<()> {
    seeds::all("drifting_clock", 1)
}

#[test]
#[ignore = "runs under the simulated clock: see a_machine_measures_and_sleeps_by_its_own_clock"]
fn drifting_clock() -> Result<()> {
    seeds::play(timers::play)
}

#[test]
fn a_paused_leader_serves_no_stale_read() -> Result<()> {
    seeds::all("paused_leader", 1)
}

#[test]
#[ignore = "runs under the simulated clock: see a_paused_leader_serves_no_stale_read"]
fn paused_leader() -> Result<()> {
    seeds::play(paused::play)
}

#[test]
fn a_take_over_loses_nothing() -> Result<()> {
    seeds::all("two_clusters", 1)
}

#[test]
fn a_migration_notices_clients_that_stay_and_a_source_that_changes() -> Result<()> {
    seeds::all("changing_source", 1)
}

#[test]
fn damaged_logs_lose_no_write() -> Result<()> {
    seeds::all("damaged_logs", 1)
}

#[test]
fn a_record_that_is_damaged_everywhere_is_refused() -> Result<()> {
    seeds::all("damaged_stores", 1)
}

#[test]
#[ignore = "runs under the simulated clock: see a_record_that_is_damaged_everywhere_is_refused"]
fn damaged_stores() -> Result<()> {
    seeds::play(stores::play)
}

#[test]
fn a_store_whose_checks_miss_damage_is_caught() -> Result<()> {
    seeds::all("blind_checks", 1)
}

#[test]
#[ignore = "runs under the simulated clock: see a_store_whose_checks_miss_damage_is_caught"]
fn blind_checks() -> Result<()> {
    seeds::play(stores::play_with_blind_checks)
}

#[test]
#[ignore = "runs under the simulated clock: see damaged_logs_lose_no_write"]
fn damaged_logs() -> Result<()> {
    seeds::play(damage::play)
}

#[test]
#[ignore = "runs under the simulated clock: see clusters_survive_their_faults"]
fn one_cluster() -> Result<()> {
    seeds::play(swarm::play)
}

#[test]
#[ignore = "runs under the simulated clock: see a_take_over_loses_nothing"]
fn two_clusters() -> Result<()> {
    seeds::play(take_over::play)
}

#[test]
#[ignore = "runs under the simulated clock: see a_migration_notices_clients_that_stay_and_a_source_that_changes"]
fn changing_source() -> Result<()> {
    seeds::play(guards::play)
}

#[test]
fn puts_are_applied_exactly_once() -> Result<()> {
    seeds::all("puts_in_flight", 1)
}

#[test]
#[ignore = "runs under the simulated clock: see puts_are_applied_exactly_once"]
fn puts_in_flight() -> Result<()> {
    seeds::play(once::play)
}

#[test]
fn a_put_that_is_applied_twice_is_caught() -> Result<()> {
    seeds::all("overlooked_batch", 1)?;
    seeds::all("overlooked_snapshot", 1)
}

#[test]
#[ignore = "runs under the simulated clock: see a_put_that_is_applied_twice_is_caught"]
fn overlooked_batch() -> Result<()> {
    seeds::play(async |random| once::play_with(Bug::OverlookedBatch, random).await)
}

#[test]
#[ignore = "runs under the simulated clock: see a_put_that_is_applied_twice_is_caught"]
fn overlooked_snapshot() -> Result<()> {
    seeds::play(async |random| once::play_with(Bug::OverlookedSnapshot, random).await)
}

#[test]
fn a_hung_disk_is_reported_and_grows_no_other_log() -> Result<()> {
    seeds::all("hung_disks", 1)
}

#[test]
#[ignore = "runs under the simulated clock: see a_hung_disk_is_reported_and_grows_no_other_log"]
fn hung_disks() -> Result<()> {
    seeds::play(hangs::play)
}

#[test]
fn the_log_is_kept_while_a_snapshot_installs_slowly() -> Result<()> {
    seeds::all("slow_installation", 1)
}

#[test]
#[ignore = "runs under the simulated clock: see the_log_is_kept_while_a_snapshot_installs_slowly"]
fn slow_installation() -> Result<()> {
    seeds::play(hangs::play_slow_installation)
}

#[test]
fn an_endless_log_and_an_overlooked_hang_are_caught() -> Result<()> {
    seeds::all("endless_stream", 1)?;
    seeds::all("overlooked_hang", 1)
}

#[test]
#[ignore = "runs under the simulated clock: see an_endless_log_and_an_overlooked_hang_are_caught"]
fn endless_stream() -> Result<()> {
    seeds::play(async |random| hangs::play_with(Bug::EndlessStream, random).await)
}

#[test]
#[ignore = "runs under the simulated clock: see an_endless_log_and_an_overlooked_hang_are_caught"]
fn overlooked_hang() -> Result<()> {
    seeds::play(async |random| hangs::play_with(Bug::OverlookedHang, random).await)
}

#[test]
fn a_leader_is_replaced_neither_early_nor_late() -> Result<()> {
    seeds::all("failovers", 1)
}

#[test]
#[ignore = "runs under the simulated clock: see a_leader_is_replaced_neither_early_nor_late"]
fn failovers() -> Result<()> {
    seeds::play(failover::play)
}

#[test]
fn a_firewall_leaves_no_follower_without_entries() -> Result<()> {
    seeds::all("blocked_follower", 1)
}

#[test]
#[ignore = "runs under the simulated clock: see a_firewall_leaves_no_follower_without_entries"]
fn blocked_follower() -> Result<()> {
    seeds::play(swarm::firewalls::play_blocked_follower)
}

#[test]
fn writes_resume_after_a_handover_without_a_successor() -> Result<()> {
    seeds::all("blocked_leader", 1)
}

#[test]
#[ignore = "runs under the simulated clock: see writes_resume_after_a_handover_without_a_successor"]
fn blocked_leader() -> Result<()> {
    seeds::play(swarm::firewalls::play_blocked_leader)
}

#[test]
fn a_new_leader_learns_of_a_renewal_that_it_missed() -> Result<()> {
    seeds::all("missed_renewal", 1)
}

#[test]
#[ignore = "runs under the simulated clock: see a_new_leader_learns_of_a_renewal_that_it_missed"]
fn missed_renewal() -> Result<()> {
    seeds::play(renewals::play)
}

#[test]
fn tokens_last_while_they_are_used_and_no_longer() -> Result<()> {
    seeds::all("token_lifetimes", 1)
}

#[test]
#[ignore = "runs under the simulated clock: see tokens_last_while_they_are_used_and_no_longer"]
fn token_lifetimes() -> Result<()> {
    seeds::play(tokens::play)
}
