//! The frames that carry no part of a request: settings, pings and windows.

use super::{FAREWELL, Leaving, Session};
use crate::error::{Error, Reason};
use crate::frame::{self, Frame, flag, kind};
use crate::handler::Handler;
use crate::settings::{self, Setting, WINDOW_MAX};

impl<H: Handler> Session<H> {
    pub(super) fn settings(&mut self, frame: Frame<'_>) -> Result<(), Error> {
        if frame.stream != 0 {
            return Err(Error::protocol("SETTINGS with a stream"));
        }
        if frame.has(flag::ACK) {
            return if frame.payload.is_empty() {
                Ok(())
            } else {
                Err(Error::of(Reason::FrameSize, "a SETTINGS acknowledgement has a payload"))
            };
        }
        self.has_settings = true;
        for setting in settings::read(&frame)? {
            self.wire.set(setting);
            self.is_resized |= matches!(setting, Setting::StreamWindow(_));
        }
        self.wire.frame(kind::SETTINGS, flag::ACK, 0, &[]);
        Ok(())
    }

    /// Schedules the responses that have waited for a larger window. Called once per round of polls, however
    /// often the client has changed the window.
    ///
    /// Fails if a window is too large.
    pub(super) fn resize(&mut self) -> Result<(), Error> {
        let mut places = Vec::new();
        for (place, stream) in self.streams.all() {
            if self.wire.stream_window + stream.credit > WINDOW_MAX {
                return Err(Error::of(Reason::FlowControl, "a window is too large"));
            }
            if stream.has_held_data() {
                places.push(place);
            }
        }
        for place in places {
            self.streams.queue(place);
        }
        Ok(())
    }

    pub(super) fn pinged(&mut self, frame: Frame<'_>) -> Result<(), Error> {
        if frame.stream != 0 {
            return Err(Error::protocol("PING with a stream"));
        }
        if frame.payload.len() != FAREWELL.len() {
            return Err(Error::of(Reason::FrameSize, "PING must have 8 bytes"));
        }
        if !frame.has(flag::ACK) {
            self.wire.frame(kind::PING, flag::ACK, 0, frame.payload);
        } else if self.leaving == Leaving::Announced && frame.payload == FAREWELL {
            self.leaving = Leaving::Final;
            self.wire.go_away(self.last, Reason::NoError, "");
        }
        Ok(())
    }

    pub(super) fn window(&mut self, frame: Frame<'_>) -> Result<(), Error> {
        let more = frame::number(frame.number()?.to_be_bytes());
        if frame.stream == 0 {
            if more == 0 {
                return Err(Error::protocol("WINDOW_UPDATE with an increment of 0"));
            }
            if !self.wire.open(more) {
                return Err(Error::of(Reason::FlowControl, "a window is too large"));
            }
            self.streams.feed();
            return Ok(());
        }
        let Some(place) = self.place_of(frame.stream)? else {
            return Ok(());
        };
        if more == 0 {
            self.fail(place, Reason::Protocol);
        } else if let Some((stream, _)) = self.streams.get(place) {
            stream.credit += i64::from(more);
            if self.wire.stream_window + stream.credit > WINDOW_MAX {
                self.fail(place, Reason::FlowControl)
            } else {
                self.streams.queue(place)
            }
        }
        Ok(())
    }
}
