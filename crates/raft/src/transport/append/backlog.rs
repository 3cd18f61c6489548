//! Keeps a replication stream from holding back a purge.
//!
//! openraft postpones a purge while any stream may still send the entries. A follower whose disk hangs keeps
//! its stream open forever. So once [a purge is decided](crate::log_store::purge), a session is closed if it
//! is still waiting for replies about those entries.
//!
//! Its outstanding requests become the peer's *backlog*. The peer gets neither entries nor a snapshot until
//! it has responded to them or the connection breaks, because new data would only pile up behind its disk.

use std::future::poll_fn;

use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use super::Link;

/// Lets the leader stop waiting for a slow follower in order to purge its log, and tracks the append requests
/// that the follower has yet to answer.
#[derive(Default)]
pub(crate) struct Backlog {
    /// The last entry that the leader has decided to purge.
    purge_index: watch::Sender<u64>,
    /// The task that waits for the outstanding replies.
    draining: Mutex<Option<AbortOnDropHandle<()>>>,
}

impl Backlog {
    /// Announces that the log is being purged up to `index`. If replication to this peer is still waiting for
    /// an entry up to `index` to be acknowledged, it is stopped.
    pub(crate) fn release_log(&self, index: u64) {
        self.purge_index.send_if_modified(|current| {
            let is_higher = index > *current;
            *current = index.max(*current);
            is_higher
        });
    }

    /// Returns true while the peer still owes replies to append requests that the leader has stopped waiting
    /// for. Returns false once all have arrived, or the connection has broken.
    pub(crate) fn is_outstanding(&self) -> bool {
        self.draining.lock().as_ref().is_some_and(|task| !task.is_finished())
    }

    /// Yields the last index passed to [`Backlog::release_log`], and then each higher one.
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

    /// Closes the sending side of `link`, and reads the remaining replies in the background. The peer closes
    /// the stream after its last reply.
    pub(super) fn drain(&self, link: Link) {
        let mut replies = link.replies;
        let task = tokio::spawn(async move {
            // Ignore the error. If the connection is broken, the next attempt to replicate reports that.
            while poll_fn(|cx| replies.poll_reply(cx)).await.is_ok() {}
        });
        *self.draining.lock() = Some(AbortOnDropHandle::new(task));
    }
}
