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
//!      ├ backups    a run of its own, which compares the backup's age with its content
//!      ├ logs       committed entries never change
//!      ├ paused     a run of its own: no stale read from a leader that was paused
//!      ├ recoveries a run of its own, in which old members return after restores and forced starts
//!      ├ renewals   a run of its own, in which the next leader has missed a lease renewal
//!      ├ forwarded  a run of its own, in which forwarded renewals are lost, delayed or cut off
//!      ├ tokens     a run of its own, with logins and the expiry of tokens
//!      ├ impatient  a run of its own, with locks, and clients that time out and retry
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
//! - Members serve with hyper, so the crates `net` and `http2` are not simulated.
//! - One thread runs at a time, so most races between threads are out of reach.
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

mod backups;
mod callers;
mod checks;
mod clients;
mod cluster;
mod control;
mod damage;
mod dialer;
mod failover;
mod faults;
mod forwarded;
mod guards;
mod hangs;
mod history;
mod impatient;
mod leases;
mod ledger;
mod logs;
mod member;
mod net;
mod once;
mod operator;
mod paths;
mod paused;
mod recoveries;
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

use anyhow::{Context, Result, ensure};
use kvd_raft::Bug;

/// Declares tests, each with a runner and its scenarios. Every scenario becomes an ignored test, which the
/// runner starts by name in a new process. The runner gets that name before its other arguments.
macro_rules! scenarios {
    ($(
        fn $test:ident(): $($runner:ident)::+($($argument:expr),*) {
            $($name:ident => $play:expr,)+
        }
    )*) => {$(
        #[test]
        fn $test() -> Result<()> {
            for name in [$(stringify!($name)),+].as_slice() {
                $($runner)::+(name, $($argument),*)?;
            }
            Ok(())
        }

        $(
            #[test]
            #[ignore = "a scenario, which another test runs under the simulated clock"]
            fn $name() -> Result<()> {
                seeds::play($play)
            }
        )+
    )*};
}

scenarios! {
    fn clusters_survive_their_faults(): seeds::fixed_or_fresh(swarm::SEEDS, swarm::REPLAYED_SEEDS) {
        one_cluster => swarm::play,
    }
    fn no_input_of_the_host_reaches_a_run(): seeds::twice(&[1]) {
        host_inputs => replay::play_host_inputs,
    }
    fn a_leak_of_real_randomness_is_caught(): expect_runs_to_differ(&[1]) {
        leaked_randomness => replay::play_leak,
    }
    fn a_machine_measures_and_sleeps_by_its_own_clock(): seeds::all(1) {
        drifting_clock => timers::play,
    }
    fn a_paused_leader_serves_no_stale_read(): seeds::all(1) {
        paused_leader => paused::play,
    }
    fn a_take_over_loses_nothing(): seeds::all(1) {
        two_clusters => take_over::play,
    }
    fn a_migration_notices_clients_that_stay_and_a_source_that_changes(): seeds::all(1) {
        changing_source => guards::play,
    }
    fn damaged_logs_lose_no_write(): seeds::all(1) {
        damaged_logs => damage::play,
    }
    fn a_record_that_is_damaged_everywhere_is_refused(): seeds::all(1) {
        damaged_stores => stores::play,
    }
    fn a_store_whose_checks_miss_damage_is_caught(): seeds::all(1) {
        blind_checks => stores::play_with_blind_checks,
    }
    fn puts_are_applied_exactly_once(): seeds::all(1) {
        puts_in_flight => once::play,
    }
    fn a_put_that_is_applied_twice_is_caught(): seeds::all(1) {
        overlooked_batch => async |random| once::play_with(Bug::OverlookedBatch, random).await,
        overlooked_snapshot => async |random| {
            once::play_with(Bug::OverlookedSnapshot, random).await
        },
    }
    fn a_hung_disk_is_reported_and_grows_no_other_log(): seeds::all(1) {
        hung_disks => hangs::play,
    }
    fn the_log_is_kept_while_a_snapshot_installs_slowly(): seeds::all(1) {
        slow_installation => hangs::play_slow_installation,
    }
    fn an_endless_log_and_an_overlooked_hang_are_caught(): seeds::all(1) {
        endless_stream => async |random| hangs::play_with(Bug::EndlessStream, random).await,
        overlooked_hang => async |random| hangs::play_with(Bug::OverlookedHang, random).await,
    }
    fn a_leader_is_replaced_neither_early_nor_late(): seeds::all(1) {
        failovers => failover::play,
    }
    fn a_firewall_leaves_no_follower_without_entries(): seeds::all(1) {
        blocked_follower => swarm::firewalls::play_blocked_follower,
    }
    fn writes_resume_after_a_handover_without_a_successor(): seeds::all(1) {
        blocked_leader => swarm::firewalls::play_blocked_leader,
    }
    fn old_members_never_harm_a_recovered_cluster(): seeds::all(3) {
        returning_members => recoveries::play,
    }
    fn an_ignored_incarnation_is_caught(): seeds::all(1) {
        ignored_incarnation => recoveries::play_without_incarnations,
    }
    fn a_new_leader_learns_of_a_renewal_that_it_missed(): seeds::all(1) {
        missed_renewal => renewals::play,
    }
    fn forwarded_renewals_end_no_lease_early_and_delay_no_other(): seeds::all(1) {
        forwarded_renewals => forwarded::play,
    }
    fn a_backup_is_as_fresh_as_it_reports_and_catches_up(): seeds::all(1) {
        backup_of_one => async |random| backups::play(1, random).await,
        backup_of_three => async |random| backups::play(3, random).await,
    }
    fn tokens_last_while_they_are_used_and_no_longer(): seeds::all(1) {
        token_lifetimes => tokens::play,
    }
    fn locks_and_writes_are_safe_with_impatient_clients(): seeds::all(6) {
        impatient_clients => impatient::play,
    }
}

fn expect_runs_to_differ(scenario: &str, seeds: &[u64]) -> Result<()> {
    let error = seeds::twice(scenario, seeds).err().context("the runs are equal")?;
    ensure!(error.to_string().contains(&format!("{} at step", replay::DIFFERENT)), "{error:#}");
    Ok(())
}
