//! Time limits between members, derived from the heartbeat interval and the election timeout.
//!
//! The two flags state what the user expects of the network. A fixed limit would be too short on a
//! slow network and too long on a fast one. So every limit for a peer's answer comes from this
//! module, or from the measured [round trip](crate::transport::round_trip). `openraft.md` beside
//! this crate's sources lists all limits.

use std::time::Duration;

/// The longest election timeout that the server accepts.
const ELECTION_MS_MAX: u64 = 50_000;

/// The purpose of a connection to a peer. Each purpose has its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Purpose {
    /// Log entries.
    Append,
    /// Heartbeats, votes, leadership transfer, probes.
    Control,
    /// Whole snapshots.
    Snapshot,
    /// Proposals and read indexes, forwarded to the leader.
    Forward,
}

/// The limits of one member. All members of a cluster should have the same flags.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Limits {
    heartbeat: Duration,
    election: Duration,
}

impl Limits {
    pub(crate) fn new(heartbeat: Duration, election: Duration) -> Limits {
        Limits { heartbeat, election }
    }

    /// Length of a leader's lease. A follower refuses to elect another leader for this long after a
    /// heartbeat. A leader takes no writes if a quorum acknowledged nothing within this time.
    ///
    /// A follower waits for the lease and then for a random time up to its length. Together that is
    /// one to less than two election timeouts, as etcd's users expect: 0.8 + (0.2 to 0.8).
    pub(crate) fn lease(self) -> Duration {
        self.election * 4 / 5
    }

    /// The shortest wait after the lease. It must be longer than a heartbeat.
    pub(crate) fn shortest_wait(self) -> Duration {
        (self.election / 5).max(self.heartbeat * 3 / 2)
    }

    /// A leader that has heard nothing from a quorum for this long stops its heartbeats, so that
    /// the followers that still hear it can elect another leader. The limit includes a round trip,
    /// because answers take that long. It is short enough for a new leader within three election
    /// timeouts.
    pub(crate) fn silence(self, round_trip: Duration) -> Duration {
        self.election * 3 / 5 + round_trip
    }

    /// Limit for the answer to a small request that an election or a probe depends on.
    pub(crate) fn answer(self) -> Duration {
        self.election
    }

    /// Limit for a vote, which waits for the voter's disk. A late vote counts while the term lasts.
    pub(crate) fn vote(self) -> Duration {
        self.election * 10
    }

    /// A follower that has heard nothing from the leader for this long asks the others to
    /// [fail over](crate::election::failover). Until then it agrees to no other candidate.
    pub(crate) fn failover(self, round_trip: Duration) -> Duration {
        self.election * 5 / 4 + round_trip.min(self.round_trip_max())
    }

    /// The same for a leader whose connection broke and that answers probes. It is below two election
    /// timeouts, after which a follower no longer asks.
    pub(crate) fn reconnection(self, round_trip: Duration) -> Duration {
        self.failover(round_trip) + self.election * 2 / 5
    }

    /// Limit for the [verdict](crate::proposal::verdicts) on a batch whose leader is deposed. It leaves time
    /// for an election that must be repeated.
    pub(crate) fn verdict(self) -> Duration {
        self.election * 2
    }

    /// Limit for the answer to a read index. The leader first waits for a heartbeat that is in
    /// flight, and then for its own question to a quorum.
    pub(crate) fn read(self) -> Duration {
        self.election * 2
    }

    /// Returns the silence after which a connection is probed, and the time limit for the probe's
    /// answer.
    pub(crate) fn pings(self, purpose: Purpose) -> (Duration, Duration) {
        let ms = Duration::from_millis;
        match purpose {
            // The answers to the prober's regular questions show that the connection is alive.
            Purpose::Control => (ms(600), self.election.max(ms(1_000))),
            Purpose::Append | Purpose::Forward => (ms(500), (self.election * 5 / 2).max(ms(2_500))),
            // On a slow network a ping waits behind megabytes of snapshot.
            Purpose::Snapshot => (ms(2_000), (self.election * 20).max(ms(20_000))),
        }
    }

    /// Returns `--heartbeat-interval` and `--election-timeout` in milliseconds for a round trip:
    /// one and ten round trips, as etcd's tuning guide advises.
    pub(crate) fn for_round_trip(round_trip: Duration) -> (u64, u64) {
        let heartbeat =
            (round_trip.as_millis() as u64).next_multiple_of(50).clamp(50, ELECTION_MS_MAX / 10);
        (heartbeat, heartbeat * 10)
    }

    /// The longest round trip at which elections and reads take no extra time.
    pub(crate) fn round_trip_max(self) -> Duration {
        self.election / 5
    }
}
