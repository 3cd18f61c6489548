//! A new leader finds the end of a follower's log without searching for it.

use std::sync::Arc;

use kvd_base::ids::MemberId;
use kvd_raft::Events;
use parking_lot::Mutex;

use crate::harness::{Cluster, Setup};

const COMMAND_BYTES: usize = 100_000;

/// The senders and sizes of the append requests that carried commands.
#[derive(Default)]
struct Appends(Mutex<Vec<(MemberId, u64)>>);

impl kvd_wal::Events for Appends {}

impl Events for Appends {
    fn peer_received(&self, from: MemberId, bytes: u64) {
        if bytes >= COMMAND_BYTES as u64 {
            self.0.lock().push((from, bytes));
        }
    }
}

#[test]
fn a_new_leader_sends_only_the_missing_entries_in_one_request() {
    let appends = Arc::new(Appends::default());
    let mut cluster = Cluster::start(3, Setup { events: appends.clone(), ..Setup::default() });
    let old = cluster.leader();
    let [new, behind] = [1, 2].map(|offset| (old + offset) % 3);
    for count in 1..=40 {
        cluster.members[old].propose(cluster.new_id(), &[0; COMMAND_BYTES]);
        cluster.converge(count);
    }
    cluster.net.isolate(cluster.members[behind].id, &[cluster.members[old].id]);
    cluster.members[old].propose(cluster.new_id(), &[0; COMMAND_BYTES]);
    cluster.members[old].write(cluster.new_id());
    cluster.members[old].kill();
    cluster.converge(42);
    let mut requests = appends.0.lock().clone();
    requests.retain(|(from, _)| *from == cluster.members[new].id);
    assert!(
        matches!(requests[..], [(_, bytes)] if bytes < 2 * COMMAND_BYTES as u64),
        "{requests:?}"
    );
}
