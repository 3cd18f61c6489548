//! Tells a needless election from one that a pause of the test process has caused.

use std::panic::resume_unwind;
use std::thread;
use std::time::{Duration, Instant};

use kvd_base::ids::Term;

use crate::harness::{Cluster, ELECTION, TestMember, eventually};

/// A leader has lost its office. This is the only failure that a pause can excuse.
#[derive(Debug)]
pub(crate) struct Deposed;

impl TestMember {
    pub(crate) fn check_leads(&self, term: Term) -> Result<(), Deposed> {
        let status = self.status();
        if status.term == term && status.leader == Some(self.id) { Ok(()) } else { Err(Deposed) }
    }

    /// Proposes a command, and waits until it is applied here or this member no longer leads in `term`.
    pub(crate) fn write_as_leader(&self, id: u64, term: Term) -> Result<(), Deposed> {
        self.propose(id, b"x");
        eventually("the command is applied", || match self.check_leads(term) {
            Ok(()) => self.state.has(id).then_some(Ok(())),
            Err(deposed) => Some(Err(deposed)),
        })
    }
}

/// Writes through the member with the index `leader`, which leads in `term`, until `end`.
pub(crate) fn keep_writing(
    cluster: &Cluster,
    leader: usize,
    term: Term,
    end: Instant,
) -> Result<(), Deposed> {
    eventually("time passes", || {
        let write = cluster.members[leader].write_as_leader(cluster.new_id(), term);
        (write.is_err() || Instant::now() > end).then_some(write)
    })
}

/// Runs a scenario whose leader must stay in office. Members rightly hold an election after a long pause of
/// the process, so an attempt that returns [`Deposed`] after such a pause is repeated, at most twice. A
/// failed assertion is never repeated.
pub(crate) fn repeat_if_paused(scenario: impl Fn() -> Result<(), Deposed> + Sync) {
    for _ in 0..3 {
        let mut pause = Duration::ZERO;
        let outcome = thread::scope(|scope| {
            let mut last_tick = Instant::now();
            let attempt = scope.spawn(&scenario);
            while !attempt.is_finished() {
                thread::sleep(Duration::from_millis(10));
                pause = pause.max(std::mem::replace(&mut last_tick, Instant::now()).elapsed());
            }
            attempt.join()
        });
        if outcome.unwrap_or_else(|panic| resume_unwind(panic)).is_ok() {
            return;
        }
        assert!(pause > ELECTION / 2, "the leader was deposed");
        println!("the leader was deposed after a pause of {pause:?}");
    }
    panic!("the leader was deposed in every attempt");
}
