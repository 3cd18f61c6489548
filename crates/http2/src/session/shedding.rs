//! Gives back the memory that streams hold in their connection, while the process is short of it.
//!
//! Unread answers and partial messages are a loan like any other, which the process can
//! [recall](Handler::recalled). That takes seconds, and a burst fills the memory sooner. So while memory
//! [is short](Handler::lacks_memory), each connection may hold only an equal part of [`RESERVE_BYTES`].

use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::Context;

use http::{HeaderMap, HeaderValue};

use super::Session;
use crate::error::Reason;
use crate::handler::{Handler, Recall};
use crate::settings::STREAM_WINDOW;
use crate::stream::Reply;

/// Bytes that all connections together may hold while memory is short.
const RESERVE_BYTES: usize = 16 << 20;
/// Number of streams that a connection may always have.
const STREAMS_MIN: usize = 16;
/// Size of an unread answer or a partial message whose end would free nothing, in bytes.
const SMALL: usize = 4096;

/// Number of connections that share the reserve.
static HOLDERS: AtomicUsize = AtomicUsize::new(0);

/// The memory that a connection holds.
#[derive(Default)]
pub(super) struct Footprint {
    /// Bytes of unread answers and partial messages.
    pub(super) kept: usize,
    is_holder: bool,
    /// Bytes of requests that their readers have left in the last turn.
    backlog: usize,
    /// Begins again whenever the client makes progress.
    recall: Option<Recall>,
}

impl Footprint {
    fn set_holder(&mut self, is_holder: bool) {
        if is_holder && !self.is_holder {
            HOLDERS.fetch_add(1, Ordering::Relaxed);
        } else if self.is_holder && !is_holder {
            HOLDERS.fetch_sub(1, Ordering::Relaxed);
        }
        self.is_holder = is_holder;
    }
}

impl Drop for Footprint {
    fn drop(&mut self) {
        self.set_holder(false);
    }
}

impl<H: Handler> Session<H> {
    /// Notes what a stream keeps after it has made progress.
    pub(super) fn recount(&mut self, place: u32) {
        let Some((stream, _)) = self.streams.get(place) else {
            return;
        };
        let kept = Some(stream.kept_bytes()).filter(|bytes| *bytes > SMALL);
        self.footprint.kept -= stream.counted;
        stream.counted = kept.unwrap_or(0);
        self.footprint.kept += stream.counted;
        self.footprint.recall = None;
    }

    /// Returns true if memory is short, and so many bytes are more than this connection's part.
    fn is_too_much(&self, bytes: usize) -> bool {
        let holders = HOLDERS.load(Ordering::Relaxed).max(1);
        // Each of them may send a window before it can be held back.
        let expected = holders as u64 * u64::from(STREAM_WINDOW);
        bytes > self.options.quick_bytes_max
            && bytes.saturating_mul(holders) > RESERVE_BYTES
            && self.handler.lacks_memory(expected)
    }

    /// Returns true if long requests pile up. A few whose readers keep up do not, whatever one read brings.
    pub(super) fn has_too_much_unread(&self) -> bool {
        let is_behind = self.footprint.backlog > STREAMS_MIN * self.options.quick_bytes_max;
        (is_behind || self.streams.len() > STREAMS_MIN) && self.is_too_much(self.unread())
    }

    /// Returns true if the connection must not open more streams. Each may bring a short message.
    pub(super) fn has_too_many_streams(&self) -> bool {
        let streams = self.streams.len();
        streams > STREAMS_MIN && self.is_too_much(streams * self.options.quick_bytes_max)
    }

    /// Ends streams that wait for the client, as far as the process wants their memory back.
    pub(crate) fn poll_recall(&mut self, context: &mut Context<'_>) {
        let kept = self.footprint.kept;
        self.footprint.backlog = self.unread();
        let is_holder = self.streams.len() > STREAMS_MIN || kept + self.footprint.backlog > SMALL;
        self.footprint.set_holder(is_holder);
        let recall = &mut self.footprint.recall;
        if kept == 0 {
            *recall = None;
            return;
        }
        let recalled = recall.get_or_insert_with(|| self.handler.recalled(kept));
        let is_recalled = recalled.as_mut().poll(context).is_ready();
        if !is_recalled && !self.is_too_much(kept) {
            return;
        }
        let keeping = self.streams.all().filter(|(_, it)| it.counted > 0);
        let mut places: Vec<u32> = keeping.map(|(place, _)| place).collect();
        while (is_recalled || self.is_too_much(self.footprint.kept))
            && let Some(place) = places.pop()
        {
            self.shed_stream(place);
        }
        if self.footprint.kept == 0 {
            self.footprint.recall = None;
        }
    }

    /// Ends a stream. A gRPC answer gets the status Unavailable, after which watchers resume.
    pub(super) fn shed_stream(&mut self, place: u32) {
        self.handler.note_shed();
        let Some((stream, _)) = self.streams.get(place) else {
            return;
        };
        if !matches!(&stream.reply, Reply::Sending(sending) if sending.is_grpc) {
            return self.fail(place, Reason::EnhanceYourCalm);
        }
        let message = "the client paused while the member lacked memory: try again";
        let mut trailers = HeaderMap::new();
        trailers.insert("grpc-status", HeaderValue::from_static("14"));
        trailers.insert("grpc-message", HeaderValue::from_static(message));
        self.wire.headers(stream.id, None, &trailers, true);
        if stream.is_complete() {
            self.close(place);
        } else {
            self.fail(place, Reason::NoError);
        }
    }
}
