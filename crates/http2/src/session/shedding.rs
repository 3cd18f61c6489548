//! Holds the buffers of a connection to the memory budget of the process.
//!
//! The connection [asks](Handler::may_hold) before it holds more, and refuses the stream that does not fit.
//! While memory is short, the process can [reclaim](Handler::reclaimed) unread responses and partial
//! messages.

use std::task::Context;

use http::{HeaderMap, HeaderValue, StatusCode};

use super::Session;
use crate::error::Reason;
use crate::handler::{Handler, Reclaim};
use crate::head::Dialect;
use crate::stream::{Reply, UNAVAILABLE};

/// Number of streams that a connection may always have.
const STREAMS_MIN: usize = 16;
/// Size of an unread response or a partial message whose end would free nothing, in bytes.
const SMALL: usize = 4096;

/// The memory that a connection holds.
#[derive(Default)]
pub(super) struct Footprint {
    /// Bytes of unread responses and partial messages.
    pub(super) kept: usize,
    /// Bytes of requests that their readers left unread in the last round of polls.
    backlog: usize,
    /// True if it has lost one of many streams. Its other calls must not count as a few long ones.
    was_crowded: bool,
    /// Begins again whenever the client makes progress.
    reclaim: Option<Reclaim>,
}

impl<H: Handler> Session<H> {
    /// Notes what a stream keeps after it has made progress. Returns false if its growth does not fit.
    pub(super) fn recount(&mut self, place: u32) -> bool {
        let Some((stream, _)) = self.streams.get(place) else {
            return true;
        };
        let before = stream.counted;
        let kept = Some(stream.kept_bytes()).filter(|bytes| *bytes > SMALL);
        stream.counted = kept.unwrap_or(0);
        self.footprint.kept = self.footprint.kept - before + stream.counted;
        self.footprint.reclaim = None;
        let is_long = stream.is_long_call();
        stream.counted <= before || self.may_hold(is_long, self.footprint.kept)
    }

    fn may_hold(&mut self, is_long: bool, bytes: usize) -> bool {
        let is_long = is_long && self.streams.len() <= STREAMS_MIN && !self.footprint.was_crowded;
        bytes <= self.options.quick_bytes_max || self.handler.may_hold(is_long, bytes)
    }

    /// Returns true if the unread requests fit. A few whose readers keep up do, whatever one read brings.
    pub(super) fn may_receive(&mut self) -> bool {
        let keeps_up = self.streams.len() <= STREAMS_MIN
            && self.footprint.backlog <= STREAMS_MIN * self.options.quick_bytes_max;
        keeps_up || self.may_hold(true, self.unread())
    }

    /// Returns true if the open streams fit. Each counts as half of a short message.
    pub(super) fn may_open(&mut self) -> bool {
        let streams = self.streams.len();
        if streams == STREAMS_MIN + 1 {
            // Its first calls may have counted as a few long ones.
            self.handler.release();
        }
        streams <= STREAMS_MIN || self.may_hold(false, streams * self.options.quick_bytes_max / 2)
    }

    /// Ends the streams that wait for the client, if the process wants their memory back.
    pub(crate) fn poll_recall(&mut self, context: &mut Context<'_>) {
        let kept = self.footprint.kept;
        self.footprint.backlog = self.unread();
        if kept + self.footprint.backlog == 0 && self.streams.len() <= STREAMS_MIN {
            self.handler.release();
        }
        let reclaim = self.footprint.reclaim.take();
        if kept == 0 {
            return;
        }
        let mut reclaim = reclaim.unwrap_or_else(|| self.handler.reclaimed(kept));
        if reclaim.as_mut().poll(context).is_pending() {
            self.footprint.reclaim = Some(reclaim);
            return;
        }
        let keeping = self.streams.all().filter(|(_, it)| it.counted > 0);
        for place in Vec::from_iter(keeping.map(|(place, _)| place)) {
            self.shed_stream(place);
        }
        // The next round releases the connection's part of the budget.
        context.waker().wake_by_ref();
    }

    /// Ends a stream. A gRPC call gets the status Unavailable, after which watchers resume.
    pub(super) fn shed_stream(&mut self, place: u32) {
        self.handler.note_shed();
        self.footprint.was_crowded |= self.streams.len() > STREAMS_MIN;
        let Some((stream, _)) = self.streams.get(place) else {
            return;
        };
        let has_begun = matches!(stream.reply, Reply::Sending(_));
        if stream.dialect == Dialect::Http || has_begun && stream.needs_reset() {
            return self.fail(place, Reason::EnhanceYourCalm);
        }
        let message =
            "this connection was buffering too much data while the member lacked memory: try again";
        let mut trailers = HeaderMap::new();
        trailers.insert("grpc-status", HeaderValue::from_static(UNAVAILABLE));
        trailers.insert("grpc-message", HeaderValue::from_static(message));
        if !has_begun {
            trailers.insert("content-type", HeaderValue::from_static("application/grpc"));
        }
        let status = (!has_begun).then_some(StatusCode::OK);
        self.wire.headers(stream.id, status, &trailers, true);
        if stream.is_complete() {
            self.close(place);
        } else {
            self.fail(place, Reason::NoError);
        }
    }
}
