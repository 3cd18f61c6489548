//! The server's options, and the SETTINGS frames of both sides.

use std::time::Duration;

use crate::error::{Error, Reason};
use crate::flow::{PROTOCOL_DEFAULT_WINDOW, STREAM_RECEIVE_WINDOW, WINDOW_MAX};
use crate::frame::{self, Frame, kind};

/// Identifiers of settings (RFC 9113, section 6.5.2).
mod id {
    pub(super) const HEADER_TABLE_SIZE: u16 = 1;
    pub(super) const ENABLE_PUSH: u16 = 2;
    pub(super) const MAX_CONCURRENT_STREAMS: u16 = 3;
    pub(super) const INITIAL_WINDOW_SIZE: u16 = 4;
    pub(super) const MAX_FRAME_SIZE: u16 = 5;
    pub(super) const MAX_HEADER_LIST_SIZE: u16 = 6;
}

/// The limits and timeouts of a connection.
#[derive(Clone, Debug)]
pub struct Options {
    /// Maximum number of concurrent streams.
    pub streams_max: u32,
    /// Maximum size of a request's decoded headers, in bytes.
    pub head_bytes_max: u32,
    /// The connection's receive window: how many request bytes may be unread on all streams together.
    pub unread_max: u32,
    /// The size to which the receive window of a fast stream may grow. With `None`, it stays at 1 MiB. Do not
    /// combine this with `throttle`.
    pub stream_window_max: Option<u32>,
    /// Maximum size of a unary request that is buffered whole for
    /// [`call_fast_path`](crate::Handler::call_fast_path), in bytes. A larger one is streamed.
    pub fast_path_bytes_max: usize,
    /// How long the client may be idle before it is pinged. `None` disables pings.
    pub ping_interval: Option<Duration>,
    /// How long the client may stay silent after a ping before the connection is closed.
    pub ping_timeout: Duration,
    /// Number of unread request bytes above which the streams' receive windows shrink. `None` disables
    /// throttling.
    pub throttle: Option<usize>,
    /// True if the client may send frames of 64 KiB instead of 16 KiB. This helps clients that use the `h2`
    /// crate, which makes a system call per frame.
    pub allows_large_frames: bool,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            streams_max: u32::MAX,
            head_bytes_max: 16 * 1024,
            unread_max: 1 << 20,
            stream_window_max: None,
            fast_path_bytes_max: 1 << 20,
            ping_interval: None,
            ping_timeout: Duration::from_secs(20),
            throttle: None,
            allows_large_frames: false,
        }
    }
}

impl Options {
    /// Returns the maximum payload of a client's frame.
    pub(crate) fn frame_payload_max(&self) -> usize {
        if self.allows_large_frames { frame::LARGE_PAYLOAD_MAX } else { frame::DEFAULT_PAYLOAD_MAX }
    }

    /// Writes the server's preface: SETTINGS, and a WINDOW_UPDATE that opens the connection's receive window.
    pub(crate) fn write_preface(&self, out: &mut Vec<u8>) {
        let mut settings = vec![
            (id::INITIAL_WINDOW_SIZE, STREAM_RECEIVE_WINDOW),
            (id::MAX_HEADER_LIST_SIZE, self.head_bytes_max),
        ];
        if self.allows_large_frames {
            settings.push((id::MAX_FRAME_SIZE, self.frame_payload_max() as u32));
        }
        if self.streams_max < u32::MAX {
            settings.push((id::MAX_CONCURRENT_STREAMS, self.streams_max));
        }
        out.extend(frame::encode_header(settings.len() * 6, kind::SETTINGS, 0, 0));
        for (id, value) in settings {
            out.extend(id.to_be_bytes());
            out.extend(value.to_be_bytes());
        }
        if let Some(increment) =
            self.unread_max.checked_sub(PROTOCOL_DEFAULT_WINDOW).filter(|increment| *increment > 0)
        {
            out.extend(frame::encode_header(4, kind::WINDOW_UPDATE, 0, 0));
            out.extend(increment.to_be_bytes());
        }
    }
}

/// Returns a SETTINGS payload that sets the receive window of every stream.
pub(crate) fn encode_initial_window_setting(window: u32) -> [u8; 6] {
    let [a, b] = id::INITIAL_WINDOW_SIZE.to_be_bytes();
    let [c, d, e, f] = window.to_be_bytes();
    [a, b, c, d, e, f]
}

/// A client setting that affects the server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(clippy::enum_variant_names, reason = "these are the names in RFC 9113")]
pub(crate) enum Setting {
    /// Maximum size of the client's HPACK dynamic table.
    HeaderTableSize(u32),
    /// The send window of new streams. The windows of open streams change by the difference.
    InitialWindowSize(i64),
    /// Maximum payload of a frame.
    MaxFrameSize(usize),
}

/// Parses a SETTINGS frame, skipping the settings that do not affect the server.
///
/// Fails if the frame has a wrong size, or a value is not allowed.
pub(crate) fn parse(frame: &Frame<'_>) -> Result<Vec<Setting>, Error> {
    let (pairs, rest) = frame.payload.as_chunks::<6>();
    if !rest.is_empty() {
        return Err(Error::new(Reason::FrameSize, "SETTINGS is truncated"));
    }
    let mut settings = Vec::new();
    for [a, b, value @ ..] in pairs {
        let value = u32::from_be_bytes(*value);
        settings.extend(match u16::from_be_bytes([*a, *b]) {
            id::HEADER_TABLE_SIZE => Some(Setting::HeaderTableSize(value)),
            id::ENABLE_PUSH if value > 1 => {
                return Err(Error::protocol("ENABLE_PUSH is neither 0 nor 1"));
            }
            id::INITIAL_WINDOW_SIZE => match i64::from(value) {
                window if window > WINDOW_MAX => {
                    return Err(Error::new(
                        Reason::FlowControl,
                        "INITIAL_WINDOW_SIZE is too large",
                    ));
                }
                window => Some(Setting::InitialWindowSize(window)),
            },
            id::MAX_FRAME_SIZE => match value {
                0x4000..=0xff_ffff => Some(Setting::MaxFrameSize(value as usize)),
                _ => return Err(Error::protocol("MAX_FRAME_SIZE is out of range")),
            },
            _ => None,
        });
    }
    Ok(settings)
}
