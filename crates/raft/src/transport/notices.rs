//! Decides when a follower learns that its entries are committed.
//!
//! Every append carries the commit position. If no entry follows, openraft makes a request without entries,
//! a *notice*. It needs no reply, because the next heartbeat repeats it.
//!
//! ```text
//!   now and then   entry 7 ── reply ── notice 7 ................ entry 8 ── reply ── notice 8
//!   in a row       entry 7 ── reply ── entry 8, 7 committed ── reply ── entry 9, 8 committed ── … ── notice
//! ```
//! While entries come in a row, a notice is held for a moment, and the next entry replaces it. It is sent at
//! once if a write or a read of the follower waits for it.

use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Context;
use std::time::Duration;

use futures_util::task::AtomicWaker;
use tokio::time::{Instant, Sleep, sleep};

/// Time in which the next entry must come to be in a row. tokio's timers add up to a millisecond.
const HOLD: Duration = Duration::from_millis(1);

/// Signals that a follower waits for the commit position. Its requests set it, and the session takes it.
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

/// The notices of a session.
pub(super) struct Notices<T> {
    held: Option<T>,
    /// Time of the first notice since the last entries.
    since: Option<Instant>,
    is_in_a_row: bool,
    /// Several notices in a row share it, because setting a timer wakes the thread.
    timer: Option<Pin<Box<Sleep>>>,
}

impl<T> Notices<T> {
    pub(super) fn new() -> Notices<T> {
        Notices { held: None, since: None, is_in_a_row: false, timer: None }
    }

    /// Adds a notice in place of an earlier one.
    pub(super) fn add(&mut self, notice: T) {
        self.held = Some(notice);
        self.since.get_or_insert_with(Instant::now);
    }

    /// Drops the notice, because a request with entries carries the position.
    pub(super) fn replace_by_entries(&mut self) {
        self.held = None;
        if let Some(since) = self.since.take() {
            self.is_in_a_row = since.elapsed() < HOLD;
        }
    }

    /// Returns the notice if it must be sent. Otherwise wakes the task when it must.
    pub(super) fn take_due(&mut self, hurry: &NoticeWanted, cx: &mut Context<'_>) -> Option<T> {
        let since = self.since.filter(|_| self.held.is_some())?;
        hurry.session.register(cx.waker());
        let may_wait = !hurry.is_set.swap(false, Ordering::AcqRel) && self.is_in_a_row;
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
    async fn delay(notices: &mut Notices<()>, hurry: &NoticeWanted) -> Duration {
        let added = Instant::now();
        notices.add(());
        poll_fn(|cx| notices.take_due(hurry, cx).map_or(Poll::Pending, Poll::Ready)).await;
        added.elapsed()
    }

    #[tokio::test(start_paused = true)]
    async fn a_notice_waits_only_in_a_row_that_the_follower_does_not_wait_for() {
        let mut notices = Notices::new();
        let hurry = NoticeWanted::default();
        assert!(delay(&mut notices, &hurry).await.is_zero());
        notices.replace_by_entries();
        hurry.set();
        assert!(delay(&mut notices, &hurry).await.is_zero());
        notices.replace_by_entries();
        assert!((HOLD..=2 * HOLD).contains(&delay(&mut notices, &hurry).await));
        notices.replace_by_entries();
        assert!(delay(&mut notices, &hurry).await.is_zero(), "the row has ended");
    }
}
