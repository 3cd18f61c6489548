//! Keeps a connection's buffers within the memory budget of the process, by *shedding* (aborting) streams.
//!
//! Before it buffers more, the connection [asks the handler](Handler::may_buffer). If a chunk does not fit
//! while data waits in the [lanes](crate::lanes), the connection *pauses*: it sends that data, but starts no
//! call and loads no chunk, just as when its socket is full. A client that keeps reading thus loses nothing.
//! Only [keep-alives](Handler::is_keep_alive) continue, because their leases would expire behind the others.
//! If the chunk does not fit although the lanes are empty, its stream is ended.
//!
//! Under [memory pressure](Handler::wait_for_memory_pressure), the connection also ends the streams that hold
//! unsent responses or partial messages for a stalled client.

use std::task::Context;

use http::{HeaderMap, HeaderValue, StatusCode};

use super::Session;
use crate::error::Reason;
use crate::handler::{Handler, MemoryPressureSignal};
use crate::head::ClientKind;
use crate::stream::{GRPC_STATUS_UNAVAILABLE, ResponseState};

/// Number of streams that a connection may open even when memory is short.
const GUARANTEED_STREAMS: usize = 16;
/// A stream that buffers at most this many bytes does not count towards the memory budget, because aborting
/// it would free too little.
const BUDGET_EXEMPT_BYTES_MAX: usize = 4096;

/// The memory that a connection holds.
#[derive(Default)]
pub(super) struct MemoryUsage {
    /// Total size of unsent responses and partial messages: the sum of the streams' `counted_bytes`.
    pub(super) buffered: usize,
    /// The stream whose chunk has exceeded the budget. The connection is paused while there is one.
    pub(super) spared_slot: Option<u32>,
    /// Request bytes that the handlers had not read when the streams were last polled.
    backlog: usize,
    /// True once a stream was aborted for lack of memory while more than [`GUARANTEED_STREAMS`] were open.
    /// From then on, the connection may not use the memory that is set aside for large unary calls.
    was_shed_with_many_streams: bool,
    /// Resolves when the process runs short of memory and this connection must free its buffers. The wait
    /// restarts whenever the client makes progress, so only a stalled client has its streams aborted.
    reclaim: Option<MemoryPressureSignal>,
}

impl<H: Handler> Session<H> {
    /// Recounts the bytes that the stream in `slot` buffers, and updates the connection's total. Returns
    /// false if the stream's buffer has grown and the total exceeds the memory budget.
    pub(super) fn recount_and_check_budget(&mut self, slot: u32) -> bool {
        let Some((stream, _)) = self.streams.get(slot) else {
            return true;
        };
        let before = stream.counted_bytes;
        let buffered =
            Some(stream.buffered_bytes()).filter(|bytes| *bytes > BUDGET_EXEMPT_BYTES_MAX);
        stream.counted_bytes = buffered.unwrap_or(0);
        self.memory_usage.buffered = self.memory_usage.buffered - before + stream.counted_bytes;
        self.memory_usage.reclaim = None;
        let is_large = stream.is_large_unary_call();
        stream.counted_bytes <= before || self.may_buffer(is_large, self.memory_usage.buffered)
    }

    pub(super) fn is_paused(&self) -> bool {
        self.memory_usage.spared_slot.is_some()
    }

    /// Handles a stream whose new chunk has exceeded the budget. Only one stream is spared at a time.
    pub(super) fn pause_or_shed(&mut self, slot: u32) {
        if self.lanes.is_empty() || self.is_paused() {
            self.shed_stream(slot);
        } else {
            self.memory_usage.spared_slot = Some(slot);
        }
    }

    /// Ends a pause if the spared chunk fits or has been sent, or if there is nothing left to send.
    pub(super) fn try_end_pause(&mut self) {
        if let Some(slot) = self.memory_usage.spared_slot.take()
            && let Some((stream, _)) = self.streams.get(slot)
            && stream.counted_bytes > 0
        {
            let is_large = stream.is_large_unary_call();
            if !self.may_buffer(is_large, self.memory_usage.buffered) {
                self.pause_or_shed(slot);
            }
        }
    }

    fn may_buffer(&mut self, is_large_unary_call: bool, bytes: usize) -> bool {
        let uses_large_budget = is_large_unary_call
            && self.streams.len() <= GUARANTEED_STREAMS
            && !self.memory_usage.was_shed_with_many_streams;
        bytes <= self.options.fast_path_bytes_max
            || self.handler.may_buffer(uses_large_budget, bytes)
    }

    /// Returns true if the connection's unread request data fits the memory budget. The check is skipped for
    /// a connection with few streams whose handlers read promptly, because its data is about to be consumed.
    pub(super) fn may_buffer_request_data(&mut self) -> bool {
        let keeps_up = self.streams.len() <= GUARANTEED_STREAMS
            && self.memory_usage.backlog <= GUARANTEED_STREAMS * self.options.fast_path_bytes_max;
        keeps_up || self.may_buffer(true, self.flow.unread_bytes())
    }

    /// Returns true if the open streams fit the budget, at an estimated `fast_path_bytes_max / 2` bytes each.
    pub(super) fn may_open_stream(&mut self) -> bool {
        let streams = self.streams.len();
        if streams == GUARANTEED_STREAMS + 1 {
            // The connection has just exceeded the number of streams up to which it may use the memory budget
            // for large unary calls. Release the memory that it has reserved.
            self.handler.release_reserved_memory();
        }
        streams <= GUARANTEED_STREAMS
            || self.may_buffer(false, streams * self.options.fast_path_bytes_max / 2)
    }

    /// Aborts the streams that buffer data for a stalled client, if the process needs their memory.
    pub(crate) fn shed_streams_under_pressure(&mut self, context: &mut Context<'_>) {
        let buffered = self.memory_usage.buffered;
        self.memory_usage.backlog = self.flow.unread_bytes();
        if buffered + self.memory_usage.backlog == 0 && self.streams.len() <= GUARANTEED_STREAMS {
            self.handler.release_reserved_memory();
        }
        let reclaim = self.memory_usage.reclaim.take();
        if buffered == 0 {
            return;
        }
        let mut reclaim =
            reclaim.unwrap_or_else(|| self.handler.wait_for_memory_pressure(buffered));
        if reclaim.as_mut().poll(context).is_pending() {
            self.memory_usage.reclaim = Some(reclaim);
            return;
        }
        let holders = self.streams.iter_open().filter(|(_, it)| it.counted_bytes > 0);
        for slot in Vec::from_iter(holders.map(|(slot, _)| slot)) {
            self.shed_stream(slot);
        }
        // Poll again, so that the next call of this function releases the connection's memory reservations.
        context.waker().wake_by_ref();
    }

    /// Ends a stream to free its memory. A gRPC call gets the status Unavailable, so that watchers resume.
    pub(super) fn shed_stream(&mut self, slot: u32) {
        self.handler.record_shed_stream();
        self.memory_usage.was_shed_with_many_streams |= self.streams.len() > GUARANTEED_STREAMS;
        let Some((stream, _)) = self.streams.get(slot) else {
            return;
        };
        let has_sent_headers = matches!(stream.reply, ResponseState::Sending(_));
        if stream.client_kind == ClientKind::Http
            || has_sent_headers && stream.needs_reset_on_abort()
        {
            return self.reset_and_close(slot, Reason::EnhanceYourCalm);
        }
        let message =
            "this connection was buffering too much data while the member lacked memory: try again";
        let mut trailers = HeaderMap::new();
        trailers.insert("grpc-status", HeaderValue::from_static(GRPC_STATUS_UNAVAILABLE));
        trailers.insert("grpc-message", HeaderValue::from_static(message));
        if !has_sent_headers {
            trailers.insert("content-type", HeaderValue::from_static("application/grpc"));
        }
        let status = (!has_sent_headers).then_some(StatusCode::OK);
        self.writer.write_headers(stream.id, status, &trailers, true);
        if stream.is_request_complete() {
            self.close_stream(slot);
        } else {
            self.reset_and_close(slot, Reason::NoError);
        }
    }
}
