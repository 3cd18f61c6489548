//! Decides when a follower learns that its entries are committed.
//!
//! Every append carries the commit position. If no entry follows, openraft makes a request without entries,
//! a *notice*. It needs no reply, because the next heartbeat repeats it.
//!
//! ```text
//!   now and then   entry 7 ── reply ── notice 7 ................ entry 8 ── reply ── notice 8
//!   in a row       entry 7 ── reply ── entry 8, 7 committed ── reply ── entry 9, 8 committed ── … ── notice
//! ```
//! While entries come in quick succession, a notice is held briefly, and the next entry replaces it. It is
//! sent immediately if a write or a read on the follower is waiting for it.

use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Context;
use std::time::Duration;

use futures_util::task::AtomicWaker;
use tokio::time::{Instant, Sleep, sleep};

/// How long the leader delays a request that only updates a follower's commit index, in the hope that the
/// next entry will carry that index instead. tokio's timers may add up to a millisecond to this.
const HOLD: Duration = Duration::from_millis(1);

/// Signals that a follower is waiting to learn the commit index, so that the leader must not delay sending
/// it. The follower's forwarded requests set the signal, and the task that replicates to it clears it.
#[derive(Default)]
pub(crate) struct NoticeWanted {
    is_set: AtomicBool,
    session: AtomicWaker,
}

impl NoticeWanted {
    pub(crate) fn set(&self) {
        self.is_set.store(true, Ordering::Release);
        self.session.wake();
    }
}

/// Delays commit notices: append requests that have no entries and only update a follower's commit index. If
/// entries follow soon, they carry that index and the notice is never sent.
pub(super) struct Notices<T> {
    held: Option<T>,
    /// When the leader began to delay a commit index update that no request with entries has carried since.
    since: Option<Instant>,
    is_back_to_back: bool,
    /// Fires when the delayed commit index update is due. The timer is reused, because setting a new one
    /// wakes the thread.
    timer: Option<Pin<Box<Sleep>>>,
}

impl<T> Notices<T> {
    pub(super) fn new() -> Notices<T> {
        Notices { held: None, since: None, is_back_to_back: false, timer: None }
    }

    /// Delays `notice`, a request that only updates the follower's commit index. It replaces any earlier one.
    pub(super) fn add(&mut self, notice: T) {
        self.held = Some(notice);
        self.since.get_or_insert_with(Instant::now);
    }

    /// Discards the delayed commit index update, because a request with entries is being sent and carries
    /// that index too.
    pub(super) fn replace_by_entries(&mut self) {
        self.held = None;
        if let Some(since) = self.since.take() {
            self.is_back_to_back = since.elapsed() < HOLD;
        }
    }

    /// Returns the delayed commit index update if it is time to send it. Otherwise arranges for the task to
    /// be woken at that time.
    pub(super) fn take_due(
        &mut self,
        notice_wanted: &NoticeWanted,
        cx: &mut Context<'_>,
    ) -> Option<T> {
        debug_assert!(self.held.is_none() || self.since.is_some(), "a notice would never be due");
        let (Some(since), Some(_)) = (self.since, &self.held) else { return None };
        notice_wanted.session.register(cx.waker());
        let may_wait = !notice_wanted.is_set.swap(false, Ordering::AcqRel) && self.is_back_to_back;
        while may_wait && since.elapsed() < HOLD {
            let timer = self.timer.get_or_insert_with(|| Box::pin(sleep(HOLD)));
            if timer.as_mut().poll(cx).is_pending() {
                return None;
            }
            self.timer = None;
        }
        self.held.take()
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::task::Poll;

    use super::*;

    /// Adds a notice, and returns the time until it is due.
    async fn delay(notices: &mut Notices<()>, notice_wanted: &NoticeWanted) -> Duration {
        let added = Instant::now();
        notices.add(());
        poll_fn(|cx| notices.take_due(notice_wanted, cx).map_or(Poll::Pending, Poll::Ready)).await;
        added.elapsed()
    }

    #[tokio::test(start_paused = true)]
    async fn a_notice_waits_only_in_a_row_that_the_follower_does_not_wait_for() {
        let mut notices = Notices::new();
        let notice_wanted = NoticeWanted::default();
        assert!(delay(&mut notices, &notice_wanted).await.is_zero());
        notices.replace_by_entries();
        notice_wanted.set();
        assert!(delay(&mut notices, &notice_wanted).await.is_zero());
        notices.replace_by_entries();
        assert!((HOLD..=2 * HOLD).contains(&delay(&mut notices, &notice_wanted).await));
        notices.replace_by_entries();
        assert!(delay(&mut notices, &notice_wanted).await.is_zero(), "the row has ended");
    }
}
