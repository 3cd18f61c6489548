//! The settings of both sides.

use std::time::Duration;

use crate::error::{Error, Reason};
use crate::frame::{self, Frame, kind};

/// Bytes of one stream that may wait for their reader.
pub(crate) const STREAM_WINDOW: u32 = 1 << 20;
/// Window of a connection until the first update.
pub(crate) const FIRST_WINDOW: u32 = 65_535;
/// Maximum size of a window.
pub(crate) const WINDOW_MAX: i64 = 0x7fff_ffff;

/// Identifiers of settings (RFC 9113, section 6.5.2).
mod id {
    pub(super) const HEADER_TABLE_SIZE: u16 = 1;
    pub(super) const ENABLE_PUSH: u16 = 2;
    pub(super) const MAX_CONCURRENT_STREAMS: u16 = 3;
    pub(super) const INITIAL_WINDOW_SIZE: u16 = 4;
    pub(super) const MAX_FRAME_SIZE: u16 = 5;
    pub(super) const MAX_HEADER_LIST_SIZE: u16 = 6;
}

/// Bounds of a connection.
#[derive(Clone, Debug)]
pub struct Options {
    /// Streams that a client may have open.
    pub streams_max: u32,
    /// Maximum size of a request's headers.
    pub head_bytes_max: u32,
    /// Bytes of all streams that may wait for their readers.
    pub unread_max: u32,
    /// Maximum size of a message that is collected for [`Handler::quick`](crate::Handler::quick).
    pub quick_bytes_max: usize,
    /// Silence after which the client is pinged; `None`: never.
    pub ping_interval: Option<Duration>,
    /// Time to answer a ping.
    pub ping_timeout: Duration,
    /// Bytes of all streams that may wait for their readers before the windows of streams shrink. `None`:
    /// they never do.
    pub throttle: Option<usize>,
    /// True if the client may send frames of 64 KiB instead of 16. `h2` makes a system call for each frame.
    pub has_long_frames: bool,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            streams_max: u32::MAX,
            head_bytes_max: 16 * 1024,
            unread_max: 1 << 20,
            quick_bytes_max: 1 << 20,
            ping_interval: None,
            ping_timeout: Duration::from_secs(20),
            throttle: None,
            has_long_frames: false,
        }
    }
}

impl Options {
    /// Returns the maximum payload of a client's frame.
    pub(crate) fn payload_max(&self) -> usize {
        if self.has_long_frames { frame::LONG_PAYLOAD_MAX } else { frame::PAYLOAD_MAX }
    }

    /// Writes the first frames of the server.
    pub(crate) fn announce(&self, out: &mut Vec<u8>) {
        let mut settings = vec![
            (id::INITIAL_WINDOW_SIZE, STREAM_WINDOW),
            (id::MAX_HEADER_LIST_SIZE, self.head_bytes_max),
        ];
        if self.has_long_frames {
            settings.push((id::MAX_FRAME_SIZE, self.payload_max() as u32));
        }
        if self.streams_max < u32::MAX {
            settings.push((id::MAX_CONCURRENT_STREAMS, self.streams_max));
        }
        out.extend(frame::head(settings.len() * 6, kind::SETTINGS, 0, 0));
        for (id, value) in settings {
            out.extend(id.to_be_bytes());
            out.extend(value.to_be_bytes());
        }
        if let Some(more) = self.unread_max.checked_sub(FIRST_WINDOW).filter(|more| *more > 0) {
            out.extend(frame::head(4, kind::WINDOW_UPDATE, 0, 0));
            out.extend(more.to_be_bytes());
        }
    }
}

/// Returns the payload of a frame that sets the window of all streams.
pub(crate) fn stream_window(window: u32) -> [u8; 6] {
    let [a, b] = id::INITIAL_WINDOW_SIZE.to_be_bytes();
    let [c, d, e, f] = window.to_be_bytes();
    [a, b, c, d, e, f]
}

/// A setting of the client that matters to the server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Setting {
    /// Size of the client's table of headers.
    HeaderTable(u32),
    /// Window of new streams. Open ones change by the difference.
    StreamWindow(i64),
    /// Maximum payload of a frame.
    FrameMax(usize),
}

/// Reads the settings in a frame.
///
/// Fails if the frame has a wrong size, or a value is not allowed.
pub(crate) fn read(frame: &Frame<'_>) -> Result<Vec<Setting>, Error> {
    let (pairs, rest) = frame.payload.as_chunks::<6>();
    if !rest.is_empty() {
        return Err(Error::of(Reason::FrameSize, "SETTINGS is truncated"));
    }
    let mut settings = Vec::new();
    for [a, b, value @ ..] in pairs {
        let value = u32::from_be_bytes(*value);
        settings.extend(match u16::from_be_bytes([*a, *b]) {
            id::HEADER_TABLE_SIZE => Some(Setting::HeaderTable(value)),
            id::ENABLE_PUSH if value > 1 => {
                return Err(Error::protocol("ENABLE_PUSH is neither 0 nor 1"));
            }
            id::INITIAL_WINDOW_SIZE => match i64::from(value) {
                window if window > WINDOW_MAX => {
                    return Err(Error::of(Reason::FlowControl, "INITIAL_WINDOW_SIZE is too large"));
                }
                window => Some(Setting::StreamWindow(window)),
            },
            id::MAX_FRAME_SIZE => match value {
                0x4000..=0xff_ffff => Some(Setting::FrameMax(value as usize)),
                _ => return Err(Error::protocol("MAX_FRAME_SIZE is out of range")),
            },
            _ => None,
        });
    }
    Ok(settings)
}
