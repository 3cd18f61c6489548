//! Keeps a replication stream from holding back a purge.
//!
//! openraft postpones a purge while any stream may still send the entries. A follower whose disk hangs keeps
//! its stream open forever. So once [a purge is decided](crate::log_store::purge), a session ends if it still
//! waits for replies about those entries.
//!
//! Its unanswered requests become the peer's *backlog*. The peer gets neither entries nor a snapshot until it
//! has answered them or the connection breaks, because they would only pile up behind its disk.

use std::future::poll_fn;

use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use super::Link;

/// The backlog of one peer.
#[derive(Default)]
pub(crate) struct Backlog {
    /// The last entry that the leader has decided to purge.
    purge_index: watch::Sender<u64>,
    /// The task that waits for the outstanding replies.
    draining: Mutex<Option<AbortOnDropHandle<()>>>,
}

impl Backlog {
    /// Ends the peer's session if it waits for a reply about an entry up to `index`.
    pub(crate) fn release_log(&self, index: u64) {
        self.purge_index.send_if_modified(|current| {
            let is_higher = index > *current;
            *current = index.max(*current);
            is_higher
        });
    }

    /// Returns true until the peer has answered the requests of the session that was ended.
    pub(crate) fn is_outstanding(&self) -> bool {
        let draining = self.draining.lock();
        draining.as_ref().is_some_and(|task| !task.is_finished())
    }

    /// Returns the current index of [`Backlog::release_log`], and then each higher one.
    pub(super) fn purge_indexes(&self) -> BoxStream<'static, u64> {
        let mut receiver = self.purge_index.subscribe();
        receiver.mark_changed();
        let indexes = stream::unfold(receiver, |mut receiver| async move {
            receiver.changed().await.ok()?;
            let index = *receiver.borrow_and_update();
            Some((index, receiver))
        });
        indexes.fuse().boxed()
    }

    /// Closes `link` for requests. The peer ends the stream after its last reply.
    pub(super) fn drain(&self, link: Link) {
        let mut replies = link.replies;
        let task = tokio::spawn(async move {
            // The next session reports a broken connection.
            while poll_fn(|cx| replies.poll_reply(cx)).await.is_ok() {}
        });
        *self.draining.lock() = Some(AbortOnDropHandle::new(task));
    }
}
