//! The counters of `/v2/stats`, which reset when the member starts.
//!
//! Source: etcd 3.4 `etcdserver/api/v2stats`, `etcdserver/api/v2store/stats.go`.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime};

use kvd_api::pb::kvdcommandpb::V2Request;
use kvd_api::pb::kvdcommandpb::v2_request::Method;
use kvd_base::go::format_duration;
use kvd_base::ids::MemberId;
use kvd_raft::{Role, Status};
use parking_lot::Mutex;
use serde_json::json;

/// A kind of v2 API operation, as `/v2/stats/store` counts them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OperationKind {
    /// A read.
    Get,
    /// A plain PUT.
    Set,
    /// A DELETE.
    Delete,
    /// A PUT with `prevExist=true`.
    Update,
    /// A POST, or a PUT with `prevExist=false`.
    Create,
    /// A PUT with `prevValue` or `prevIndex`.
    CompareAndSwap,
    /// A DELETE with `prevValue` or `prevIndex`.
    CompareAndDelete,
}

impl OperationKind {
    /// Classifies a write request.
    pub fn of_write(request: &V2Request) -> OperationKind {
        let compares = request.prev_index != 0 || !request.prev_value.is_empty();
        match Method::try_from(request.method).unwrap_or(Method::Put) {
            Method::Post => OperationKind::Create,
            Method::Delete if compares => OperationKind::CompareAndDelete,
            Method::Delete => OperationKind::Delete,
            Method::Put => match request.prev_exist {
                Some(false) => OperationKind::Create,
                _ if compares => OperationKind::CompareAndSwap,
                Some(true) => OperationKind::Update,
                None => OperationKind::Set,
            },
        }
    }
}

/// The operations' names in `/v2/stats/store`, in the order of [`OperationKind`]. Appending `Success` or
/// `Fail` gives a JSON field name, such as `getsFail`.
const OPERATION_JSON_NAMES: [&str; 7] =
    ["gets", "sets", "delete", "update", "create", "compareAndSwap", "compareAndDelete"];

/// The statistics of the v2 store, of this member and of its followers.
#[derive(Debug)]
pub struct Statistics {
    /// Numbers of successes and failures, in the order of [`OperationKind`].
    operations: [(AtomicU64, AtomicU64); OPERATION_JSON_NAMES.len()],
    expired: AtomicU64,
    watchers: AtomicI64,
    started: SystemTime,
    /// The leader, and when it was first seen, by the monotonic clock and by the wall clock.
    leader: Mutex<(Option<MemberId>, Instant, SystemTime)>,
    received: AtomicU64,
    sent: AtomicU64,
    followers: Mutex<BTreeMap<MemberId, FollowerStats>>,
}

/// Round-trip times to one follower in milliseconds.
#[derive(Clone, Copy, Debug, Default)]
struct FollowerStats {
    current: f64,
    sum: f64,
    sum_of_squares: f64,
    minimum: f64,
    maximum: f64,
    succeeded: u64,
    failed: u64,
}

impl Default for Statistics {
    fn default() -> Statistics {
        let now = SystemTime::now();
        Statistics {
            operations: Default::default(),
            expired: AtomicU64::new(0),
            watchers: AtomicI64::new(0),
            started: now,
            leader: Mutex::new((None, Instant::now(), now)),
            received: AtomicU64::new(0),
            sent: AtomicU64::new(0),
            followers: Mutex::default(),
        }
    }
}

impl Statistics {
    /// Counts an operation.
    pub fn count_operation(&self, kind: OperationKind, is_success: bool) {
        let (succeeded, failed) = &self.operations[kind as usize];
        let counter = if is_success { succeeded } else { failed };
        counter.fetch_add(1, Ordering::Relaxed);
    }

    /// Counts a v2 key or directory whose TTL has expired.
    pub fn count_expiry(&self) {
        self.expired.fetch_add(1, Ordering::Relaxed);
    }

    /// Adds `change` to the number of watches: 1 when one begins, -1 when one ends.
    pub fn adjust_watcher_count(&self, change: i64) {
        self.watchers.fetch_add(change, Ordering::Relaxed);
    }

    /// Records the current leader. A change of leader resets the follower statistics.
    pub fn set_leader(&self, leader: Option<MemberId>) {
        let mut now = self.leader.lock();
        if now.0 != leader {
            *now = (leader, Instant::now(), SystemTime::now());
            self.followers.lock().clear();
        }
    }

    /// Counts a message from a peer.
    pub fn count_received_message(&self) {
        self.received.fetch_add(1, Ordering::Relaxed);
    }

    /// Counts a message to a peer.
    pub fn count_sent_message(&self) {
        self.sent.fetch_add(1, Ordering::Relaxed);
    }

    /// Records the round trip of a follower's response.
    pub fn record_round_trip(&self, follower: MemberId, took: Duration) {
        let millis = took.as_secs_f64() * 1_000.0;
        let mut followers = self.followers.lock();
        let follower = followers.entry(follower).or_default();
        follower.current = millis;
        follower.minimum = match follower.succeeded {
            0 => millis,
            _ => follower.minimum.min(millis),
        };
        follower.maximum = follower.maximum.max(millis);
        follower.sum += millis;
        follower.sum_of_squares += millis * millis;
        follower.succeeded += 1;
    }

    /// Counts a message that could not be sent to a follower.
    pub fn count_send_failure(&self, follower: MemberId) {
        self.followers.lock().entry(follower).or_default().failed += 1;
    }

    /// Returns the response of `/v2/stats/store`.
    pub fn store_stats_json(&self) -> String {
        let mut text = String::from("{");
        for (name, (succeeded, failed)) in OPERATION_JSON_NAMES.iter().zip(&self.operations) {
            let succeeded = succeeded.load(Ordering::Relaxed);
            let failed = failed.load(Ordering::Relaxed);
            // Writing to a String cannot fail.
            let _ = write!(text, "\"{name}Success\":{succeeded},\"{name}Fail\":{failed},");
        }
        let expired = self.expired.load(Ordering::Relaxed);
        let watchers = self.watchers.load(Ordering::Relaxed);
        let _ = write!(text, "\"expireCount\":{expired},\"watchers\":{watchers}}}");
        text
    }

    /// Returns the response of `/v2/stats/self`.
    pub fn self_stats_json(&self, id: MemberId, name: &str, status: &Status) -> String {
        let state = match status.role {
            Role::Leader => "StateLeader",
            Role::Candidate => "StateCandidate",
            Role::Follower | Role::Learner => "StateFollower",
        };
        let (leader, since, at) = *self.leader.lock();
        let leader = leader.map_or_else(String::new, |id| format!("{id:x}"));
        format!(
            "{{\"name\":{name},\"id\":\"{id:x}\",\"state\":\"{state}\",\"startTime\":\"{started}\",\
             \"leaderInfo\":{{\"leader\":\"{leader}\",\"uptime\":\"{uptime}\",\
             \"startTime\":\"{at}\"}},\"recvAppendRequestCnt\":{received},\
             \"sendAppendRequestCnt\":{sent}}}",
            name = json!(name),
            started = format_time(self.started),
            uptime = format_duration(since.elapsed()),
            at = format_time(at),
            received = self.received.load(Ordering::Relaxed),
            sent = self.sent.load(Ordering::Relaxed),
        )
    }

    /// Returns the response of `/v2/stats/leader`.
    pub fn leader_stats_json(&self, id: MemberId) -> String {
        let followers = self
            .followers
            .lock()
            .iter()
            .map(|(id, follower)| format!("\"{id:x}\":{}", follower.json()))
            .collect::<Vec<_>>()
            .join(",");
        format!("{{\"leader\":\"{id:x}\",\"followers\":{{{followers}}}}}")
    }
}

impl FollowerStats {
    fn json(&self) -> String {
        let count = self.succeeded.max(1) as f64;
        let average = self.sum / count;
        let variance = self.sum_of_squares / count - average * average;
        format!(
            "{{\"latency\":{{\"current\":{},\"average\":{},\"standardDeviation\":{},\
             \"minimum\":{},\"maximum\":{}}},\"counts\":{{\"fail\":{},\"success\":{}}}}}",
            self.current,
            average,
            variance.max(0.0).sqrt(),
            self.minimum,
            self.maximum,
            self.failed,
            self.succeeded
        )
    }
}

fn format_time(time: SystemTime) -> String {
    humantime::format_rfc3339_nanos(time).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn follower_latencies_are_summarised() {
        let counters = Statistics::default();
        counters.set_leader(Some(MemberId(0xa)));
        counters.record_round_trip(MemberId(0xb), Duration::from_millis(2));
        counters.record_round_trip(MemberId(0xb), Duration::from_millis(4));
        counters.count_send_failure(MemberId(0xb));
        assert_eq!(
            counters.leader_stats_json(MemberId(0xa)),
            "{\"leader\":\"a\",\"followers\":{\"b\":{\"latency\":{\"current\":4,\"average\":3,\
             \"standardDeviation\":1,\"minimum\":2,\"maximum\":4},\"counts\":{\"fail\":1,\
             \"success\":2}}}}"
        );
    }
}
