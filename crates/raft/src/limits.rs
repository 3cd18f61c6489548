//! Timeouts between members, derived from the heartbeat interval and the election timeout.
//!
//! These two flags state what the operator expects of the network. A fixed timeout would be too short on a
//! slow network and too long on a fast one. So every timeout for a peer's response comes from this module, or
//! from the measured [round trip](crate::transport::round_trip). `openraft.md` in this crate's directory
//! lists them all.

use std::time::Duration;

/// The longest election timeout that the server accepts.
const ELECTION_MS_MAX: u64 = 50_000;

/// The kind of traffic on a connection to a peer. Each kind has a separate connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Purpose {
    Append,
    /// Heartbeats, votes, leadership transfer, probes.
    Control,
    Snapshot,
    /// Proposals and read indexes, forwarded to the leader.
    Forward,
}

/// Derives timeouts from this member's flags. All members of a cluster should use the same values.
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
    /// heartbeat. A leader accepts no writes if no quorum has acknowledged anything for this long.
    ///
    /// A follower campaigns after the lease (0.8 election timeouts) plus a random wait (0.2 to 0.8 election
    /// timeouts). The total lies within the one to two election timeouts that etcd's users expect.
    pub(crate) fn lease(self) -> Duration {
        self.election * 4 / 5
    }

    /// The shortest random wait between the expiry of the leader's lease and an election. It must be longer
    /// than the heartbeat interval.
    pub(crate) fn shortest_wait(self) -> Duration {
        (self.election / 5).max(self.heartbeat * 3 / 2)
    }

    /// A leader that has heard nothing from a quorum for this long pauses its heartbeats, so that the
    /// followers that still hear it can elect another leader. The limit includes a round trip, because
    /// responses take that long. It is short enough to allow a new leader within three election timeouts.
    pub(crate) fn silence(self, round_trip: Duration) -> Duration {
        self.election * 3 / 5 + round_trip
    }

    /// Timeout for a small request, such as a pre-vote or a probe.
    pub(crate) fn response_timeout(self) -> Duration {
        self.election
    }

    /// Timeout for a vote request. It is long because the voter must sync its disk, and a late vote still
    /// counts while the term lasts.
    pub(crate) fn vote(self) -> Duration {
        self.election * 10
    }

    /// Returns how long a follower must hear nothing from the leader before it asks the other voters for an
    /// [early election](crate::election::failover). Until then it supports no other candidate.
    pub(crate) fn failover(self, round_trip: Duration) -> Duration {
        self.election * 5 / 4 + round_trip.min(self.round_trip_max())
    }

    /// Returns how long a follower waits before it asks for an early election, if the leader's connection
    /// broke but the leader still responds to probes. This is longer than [`Limits::failover`], so that the
    /// leader can reconnect. It is under two election timeouts, after which a follower no longer asks for an
    /// early election.
    pub(crate) fn reconnection(self, round_trip: Duration) -> Duration {
        self.failover(round_trip) + self.election * 2 / 5
    }

    /// How long to wait, after a leader is deposed, to [learn](crate::proposal::verdicts) whether a batch
    /// proposed to it was applied. Allows for one repeated election.
    pub(crate) fn verdict(self) -> Duration {
        self.election * 2
    }

    /// Timeout for one read index request. The leader may have to wait for two leadership checks with a
    /// quorum: one that is already in flight, and then one for this request.
    pub(crate) fn read(self) -> Duration {
        self.election * 2
    }

    /// Returns the HTTP/2 keepalive settings of a connection: the idle time before a ping, and the ping's
    /// timeout.
    pub(crate) fn pings(self, purpose: Purpose) -> (Duration, Duration) {
        let ms = Duration::from_millis;
        match purpose {
            // Normally no ping is needed, because the responses to the regular probes keep this connection
            // busy.
            Purpose::Control => (ms(600), self.election.max(ms(1_000))),
            Purpose::Append | Purpose::Forward => (ms(500), (self.election * 5 / 2).max(ms(2_500))),
            // On a slow network a ping waits behind megabytes of snapshot.
            Purpose::Snapshot => (ms(2_000), (self.election * 20).max(ms(20_000))),
        }
    }

    /// Returns the recommended `--heartbeat-interval` and `--election-timeout`, in milliseconds: one and ten
    /// round trips, as etcd's tuning guide advises.
    pub(crate) fn for_round_trip(round_trip: Duration) -> (u64, u64) {
        let heartbeat =
            (round_trip.as_millis() as u64).next_multiple_of(50).clamp(50, ELECTION_MS_MAX / 10);
        (heartbeat, heartbeat * 10)
    }

    /// The longest round-trip time that the configured timeouts tolerate without delaying elections and
    /// reads.
    pub(crate) fn round_trip_max(self) -> Duration {
        self.election / 5
    }
}
