//! Polls the streams in each round: first those that are ready, then those that wait in the
//! [lanes](crate::lanes).

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::task::Waker;

use super::Session;
use crate::error::{Error, Reason};
use crate::handler::Handler;
use crate::lanes::TURN_BYTES;
use crate::stream::{StreamPollOutcome, Turn};

/// Number of stream polls before the connection yields to the thread's other connections.
const STREAM_POLLS_PER_ROUND_MAX: usize = 256;

impl<H: Handler> Session<H> {
    /// Arranges for `task` to be woken when a stream becomes ready. Returns false if one is ready already.
    pub(crate) fn try_register_idle_waker(&self, task: &Waker) -> bool {
        let may_send = !self.lanes.is_empty() && self.flow.is_send_window_open();
        let may_poll = self.streams.has_queued_keep_alives()
            || (self.streams.queued() > 0 && !self.is_paused());
        !may_poll && !may_send && self.wake_queue.try_register_idle_waker(task)
    }

    /// Returns true if more streams are ready than one round polls.
    pub(crate) fn has_backlog(&self) -> bool {
        self.streams.queued() > STREAM_POLLS_PER_ROUND_MAX
    }

    /// Polls the streams that can make progress.
    ///
    /// Fails if the client's new initial window size makes a stream's send window too large.
    pub(crate) fn poll_streams(&mut self) -> Result<(), Error> {
        if std::mem::take(&mut self.has_new_initial_window) {
            self.apply_initial_send_window()?;
        }
        self.streams.queue_woken_streams();
        if let Some(increment) = self.flow.take_connection_window_update() {
            self.writer.write_window_update(0, increment);
        }
        self.update_upload_throttling();
        self.refuse_stale_gets();
        self.poll_keep_alives();
        self.poll_ready_streams();
        self.send_from_lanes();
        self.try_end_pause();
        if self.streams.queued() == 0 {
            self.head_decoder.forget_routed_heads();
        }
        Ok(())
    }

    fn poll_keep_alives(&mut self) {
        for _ in 0..STREAM_POLLS_PER_ROUND_MAX {
            if self.writer.output.is_full() {
                break;
            }
            let Some(slot) = self.streams.pop_keep_alive_slot() else {
                break;
            };
            self.poll_ready_stream(slot);
        }
    }

    fn poll_ready_streams(&mut self) {
        for _ in 0..STREAM_POLLS_PER_ROUND_MAX {
            if self.writer.output.is_full() || self.is_paused() {
                break;
            }
            let Some(slot) = self.streams.pop_queued_slot() else {
                break;
            };
            self.poll_ready_stream(slot);
            if self.time_slice.should_yield_after_poll() {
                break;
            }
        }
    }

    /// Polls a stream that may send only if no other stream waits.
    fn poll_ready_stream(&mut self, slot: u32) {
        let bytes_max = if self.lanes.is_empty() { usize::MAX } else { 0 };
        self.poll_stream(slot, bytes_max);
    }

    fn send_from_lanes(&mut self) {
        while !self.lanes.is_empty()
            && !self.writer.output.is_full()
            && self.flow.is_send_window_open()
            && let Some(slot) = self.lanes.next_slot()
        {
            if self.try_postpone_stale_get(slot) {
                continue;
            }
            let unsent_bytes_before = self.writer.output.unsent_bytes();
            self.poll_stream(slot, TURN_BYTES);
            self.lanes.record_sent(self.writer.output.unsent_bytes() - unsent_bytes_before);
        }
    }

    /// Polls one stream, which may send up to `bytes_max` bytes of data.
    fn poll_stream(&mut self, slot: u32, bytes_max: usize) {
        let is_paused = self.is_paused();
        let Some((stream, waker)) = self.streams.get(slot) else {
            debug_assert!(false, "a closed stream is queued");
            return;
        };
        let turn = Turn { bytes_max, may_load_chunk: !is_paused || stream.is_keep_alive };
        let drive =
            || stream.drive_response(&self.handler, &mut self.writer, &mut self.flow, turn, waker);
        // A panic in one handler must not end the other streams. The panic hook logs it.
        let outcome = catch_unwind(AssertUnwindSafe(drive)).unwrap_or(StreamPollOutcome::Failed);
        if !matches!(outcome, StreamPollOutcome::Waiting { is_new_chunk: false, .. }) {
            self.lanes.leave(&mut stream.place);
        }
        if let StreamPollOutcome::Waiting { bytes, .. } = outcome {
            self.lanes.join(&mut stream.place, slot, bytes);
        }
        let is_request_complete = stream.is_request_complete();
        let is_counted = stream.counted_bytes > 0 || stream.has_unsent_data();
        let fits = !is_counted || self.recount_and_check_budget(slot);
        match outcome {
            StreamPollOutcome::Pending | StreamPollOutcome::Waiting { .. } if fits => {}
            StreamPollOutcome::Pending | StreamPollOutcome::Waiting { .. } => {
                self.pause_or_shed(slot)
            }
            StreamPollOutcome::Done if is_request_complete => self.close_stream(slot),
            // The response is complete, so tell the client to stop sending the request.
            StreamPollOutcome::Done => self.reset_and_close(slot, Reason::NoError),
            StreamPollOutcome::Failed => self.reset_and_close(slot, Reason::Internal),
        }
    }
}
