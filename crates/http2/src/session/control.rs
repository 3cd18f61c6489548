//! Handles the control frames: SETTINGS, PING and WINDOW_UPDATE.

use super::{SHUTDOWN_PING_PAYLOAD, Session, ShutdownPhase};
use crate::error::{Error, Reason};
use crate::frame::{self, Frame, flag, kind};
use crate::handler::Handler;
use crate::settings::{self, Setting};

impl<H: Handler> Session<H> {
    pub(super) fn on_settings(&mut self, frame: Frame<'_>) -> Result<(), Error> {
        if frame.stream != 0 {
            return Err(Error::protocol("SETTINGS with a stream"));
        }
        if frame.has_flag(flag::ACK) {
            return if frame.payload.is_empty() {
                Ok(())
            } else {
                Err(Error::new(Reason::FrameSize, "a SETTINGS acknowledgement has a payload"))
            };
        }
        self.has_settings = true;
        for setting in settings::parse(&frame)? {
            match setting {
                Setting::HeaderTableSize(size) => self.writer.limit_header_table(size),
                Setting::MaxFrameSize(size) => self.writer.set_frame_size_max(size),
                Setting::InitialWindowSize(window) => {
                    self.flow.set_initial_send_window(window);
                    self.has_new_initial_window = true;
                }
            }
        }
        self.writer.write_frame(kind::SETTINGS, flag::ACK, 0, &[]);
        Ok(())
    }

    /// Queues the streams that a new initial window size may have unblocked. It visits every stream, so it
    /// runs once before the streams are polled, not for each SETTINGS frame.
    ///
    /// Fails if the new size makes a stream's send window too large.
    pub(super) fn apply_initial_send_window(&mut self) -> Result<(), Error> {
        let mut slots = Vec::new();
        for (slot, stream) in self.streams.iter_open() {
            if self.flow.is_send_window_too_large(&stream.windows) {
                return Err(Error::new(Reason::FlowControl, "a window is too large"));
            }
            if stream.has_unsent_data() {
                slots.push(slot);
            }
        }
        for slot in slots {
            self.streams.queue_for_poll(slot);
        }
        Ok(())
    }

    pub(super) fn on_ping(&mut self, frame: Frame<'_>) -> Result<(), Error> {
        if frame.stream != 0 {
            return Err(Error::protocol("PING with a stream"));
        }
        if frame.payload.len() != SHUTDOWN_PING_PAYLOAD.len() {
            return Err(Error::new(Reason::FrameSize, "PING must have 8 bytes"));
        }
        if !frame.has_flag(flag::ACK) {
            self.writer.write_frame(kind::PING, flag::ACK, 0, frame.payload);
        } else if self.shutdown == ShutdownPhase::Announced
            && frame.payload == SHUTDOWN_PING_PAYLOAD
        {
            self.shutdown = ShutdownPhase::Final;
            self.writer.write_go_away(self.last_stream_id, Reason::NoError, "");
        }
        Ok(())
    }

    pub(super) fn on_window_update(&mut self, frame: Frame<'_>) -> Result<(), Error> {
        let increment = frame::read_u31(frame.payload_as_u32()?.to_be_bytes());
        if frame.stream == 0 {
            if increment == 0 {
                return Err(Error::protocol("WINDOW_UPDATE with an increment of 0"));
            }
            return self.flow.grow_send_window(increment);
        }
        let Some(slot) = self.find_slot(frame.stream)? else {
            return Ok(());
        };
        if increment == 0 {
            self.reset_and_close(slot, Reason::Protocol);
        } else if let Some((stream, _)) = self.streams.get(slot) {
            match self.flow.grow_stream_send_window(&mut stream.windows, increment) {
                Ok(()) if stream.has_unsent_data() => self.streams.queue_for_poll(slot),
                // gRPC's C core sends this before each request. A poll would exempt a get from refusal.
                Ok(()) => {}
                Err(reason) => self.reset_and_close(slot, reason),
            }
        }
        Ok(())
    }
}
