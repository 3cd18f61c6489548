//! Fails calls and streams that require a leader once the member has been without one for too long.
//!
//! A client requires a leader by sending the metadata `hasleader: true`. Both new calls and open streams wait
//! for as long as an election may take, so clients that reconnect during a leader change notice nothing.
//!
//! Differs from etcd: etcd refuses a new call at once.
//!
//! Source: etcd `server/etcdserver/api/v3rpc/interceptor.go`, `monitorLeader`.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::{BoxFuture, FutureExt};
use futures_util::stream::{FuturesUnordered, Stream, StreamExt};
use http::HeaderMap;
use kvd_api::error::WireError;
use kvd_member::replica::context::MemberContext;
use kvd_member::replica::leaderless::NO_LEADER_MAX;
use tokio::sync::watch;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at, sleep, timeout_at};
use tonic::Status;

use super::call::Call;

/// Returns true if the client wants an error while there is no leader.
pub(crate) fn is_wanted(headers: &HeaderMap) -> bool {
    headers.get("hasleader").is_some_and(|it| it == "true")
}

/// Waits for a leader, and fails with [`WireError::NoLeader`] if there is none for too long. A stopping
/// member returns [`WireError::ServerStopped`] instead, so that clients move to another member: after "no
/// leader", Kubernetes relists all objects.
pub(crate) async fn wait_for_leader(member: &MemberContext) -> Result<(), WireError> {
    let election = member.config.election_timeout;
    let until = member.leaderless.since() + NO_LEADER_MAX * election;
    let mut status = member.node.status();
    let has_leader = status.wait_for(|status| status.leader.is_some());
    // Allow one election timeout: a stopping leader hands over first, and briefly knows no leader.
    let stopped = member.stopped().then(|()| sleep(election));
    tokio::select! {
        waited = timeout_at(until, has_leader) => match waited {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => Err(WireError::ServerStopped),
            Err(_) => Err(WireError::NoLeader),
        },
        () = stopped => Err(WireError::ServerStopped),
    }
}

/// Detects for one stream that the member has had no leader for several election timeouts in a row.
pub(crate) struct LeaderCheck {
    member: Arc<MemberContext>,
    too_long: watch::Receiver<()>,
}

impl LeaderCheck {
    /// Returns a check for `call`, or `None` if its client did not send `hasleader`.
    pub(crate) fn wanted(call: &Call) -> Option<LeaderCheck> {
        call.wants_leader.then(|| LeaderCheck {
            member: Arc::clone(&call.member),
            too_long: call.member.leaderless.subscribe(),
        })
    }

    /// Waits until there has been no leader for too long.
    pub(crate) async fn lost(mut self) {
        // A stream is not polled while its client does not read, so the leader may have returned meanwhile.
        while self.too_long.changed().await.is_ok() && self.member.raft.leader().is_some() {}
    }
}

pub(crate) type Replies<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// Resolves when a stream must be closed early, with the status for the client.
pub(crate) type End = BoxFuture<'static, Status>;

/// Passes on `replies`, but fails with [`WireError::NoLeader`] once `check` finds the leader lost.
pub(crate) fn guard<T: Send + 'static>(
    check: Option<LeaderCheck>,
    replies: Replies<T>,
) -> Replies<T> {
    let lost = check.map(|check| check.lost().map(|()| WireError::NoLeader.into()));
    until(lost.map(FutureExt::boxed), replies)
}

/// Passes on `replies` until one of `ends` resolves, and then fails with its status.
pub(crate) fn until<T: 'static>(
    ends: impl IntoIterator<Item = End>,
    replies: Replies<T>,
) -> Replies<T> {
    let ends: FuturesUnordered<End> = ends.into_iter().collect();
    if ends.is_empty() {
        return replies;
    }
    Box::pin(Until { ends: Some(ends), replies })
}

/// A stream that closes early when any of the `ends` futures resolves. They are polled only when woken, so
/// they add little cost per item.
struct Until<T> {
    /// `None` once the stream has been closed.
    ends: Option<FuturesUnordered<End>>,
    replies: Replies<T>,
}

impl<T> Stream for Until<T> {
    type Item = Result<T, Status>;

    fn poll_next(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<T, Status>>> {
        let Some(ends) = &mut self.ends else {
            return Poll::Ready(None);
        };
        if let Poll::Ready(Some(status)) = ends.poll_next_unpin(context) {
            self.ends = None;
            return Poll::Ready(Some(Err(status)));
        }
        self.replies.as_mut().poll_next(context)
    }
}

/// Ticks once in each period. The first tick comes after a whole period.
pub(crate) fn every(period: Duration) -> Interval {
    let period = period.max(Duration::from_millis(1));
    let mut ticks = interval_at(Instant::now() + period, period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks
}
