//! The frames for the client, of all streams of a connection.

use bytes::Bytes;
use http::{HeaderMap, StatusCode};

use crate::error::Reason;
use crate::frame::{self, HEAD_BYTES, PAYLOAD_MAX, flag, kind};
use crate::hpack::Encoder;
use crate::output::Output;
use crate::settings::{FIRST_WINDOW, Setting, WINDOW_MAX};

/// Writes frames.
#[derive(Debug)]
pub(crate) struct Wire {
    pub(crate) output: Output,
    encoder: Encoder,
    /// Bytes of data that the client still takes, of all streams together.
    window: i64,
    /// The same for a stream of which nothing was sent. The client may change it for all streams at any
    /// time, so each stream counts the difference only.
    pub(crate) stream_window: i64,
    /// Bytes by which the server has shrunk the windows of requests.
    pub(crate) withheld: u32,
    /// Maximum payload of a frame.
    frame_max: usize,
}

impl Default for Wire {
    fn default() -> Wire {
        Wire {
            output: Output::default(),
            encoder: Encoder::default(),
            window: FIRST_WINDOW.into(),
            stream_window: FIRST_WINDOW.into(),
            withheld: 0,
            frame_max: PAYLOAD_MAX,
        }
    }
}

impl Wire {
    /// Returns the number of bytes that fit into the next frame of data.
    pub(crate) fn room(&self) -> usize {
        usize::try_from(self.window).map_or(0, |window| window.min(self.frame_max))
    }

    /// Has the client take more. Returns false if its window would become too large.
    pub(crate) fn open(&mut self, more: u32) -> bool {
        self.window += i64::from(more);
        self.window <= WINDOW_MAX
    }

    /// Keeps to a setting of the client.
    pub(crate) fn set(&mut self, setting: Setting) {
        match setting {
            Setting::HeaderTable(size) => self.encoder.limit(size as usize),
            Setting::FrameMax(size) => self.frame_max = size,
            Setting::StreamWindow(window) => self.stream_window = window,
        }
    }

    /// Writes a frame with a short payload.
    pub(crate) fn frame(&mut self, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
        self.output.write(|out| {
            out.extend(frame::head(payload.len(), kind, flags, stream));
            out.extend(payload);
        });
    }

    /// Gives the client room for more data of a stream, or of all if `stream` is 0.
    pub(crate) fn give_room(&mut self, stream: u32, more: u32) {
        self.frame(kind::WINDOW_UPDATE, 0, stream, &more.to_be_bytes());
    }

    /// Ends a stream at once.
    pub(crate) fn reset(&mut self, stream: u32, reason: Reason) {
        self.frame(kind::RST_STREAM, 0, stream, &(reason as u32).to_be_bytes());
    }

    /// Tells the client that streams after `last` are not served.
    pub(crate) fn go_away(&mut self, last: u32, reason: Reason, why: &str) {
        let mut payload = last.to_be_bytes().to_vec();
        payload.extend((reason as u32).to_be_bytes());
        payload.extend(why.as_bytes());
        self.frame(kind::GOAWAY, 0, 0, &payload);
    }

    /// Writes data. It must fit into [`room`](Wire::room).
    pub(crate) fn data(&mut self, stream: u32, data: Bytes, is_last: bool) {
        self.window -= data.len() as i64;
        let flags = if is_last { flag::END_STREAM } else { 0 };
        let head = frame::head(data.len(), kind::DATA, flags, stream);
        self.output.write(|out| out.extend(head));
        self.output.payload(data);
    }

    /// Writes the headers of a response, or its trailers if there is no `status`.
    pub(crate) fn headers(
        &mut self,
        stream: u32,
        status: Option<StatusCode>,
        headers: &HeaderMap,
        is_last: bool,
    ) {
        self.block(stream, is_last, |encoder, out| {
            encoder.encode(status, headers, out);
        });
    }

    /// Writes the headers of a gRPC response with a message.
    pub(crate) fn grpc_head(&mut self, stream: u32) {
        self.block(stream, false, Encoder::grpc_head);
    }

    /// Writes the trailers of a gRPC response without an error.
    pub(crate) fn grpc_end(&mut self, stream: u32) {
        self.block(stream, true, Encoder::grpc_end);
    }

    fn block(
        &mut self,
        stream: u32,
        is_last: bool,
        encode: impl FnOnce(&mut Encoder, &mut Vec<u8>),
    ) {
        let flags = if is_last { flag::END_STREAM } else { 0 };
        let encoder = &mut self.encoder;
        let frame_max = self.frame_max;
        self.output.write(|out| {
            let start = out.len();
            out.extend([0; HEAD_BYTES]);
            encode(encoder, out);
            let length = out.len() - start - HEAD_BYTES;
            if length <= frame_max {
                let head = frame::head(length, kind::HEADERS, flags | flag::END_HEADERS, stream);
                return out[start..start + HEAD_BYTES].copy_from_slice(&head);
            }
            let block = out.split_off(start + HEAD_BYTES);
            out.truncate(start);
            let pieces = block.chunks(frame_max);
            let last = pieces.len() - 1;
            for (place, piece) in pieces.enumerate() {
                let (kind, flags) = match place {
                    0 => (kind::HEADERS, flags),
                    place if place < last => (kind::CONTINUATION, 0),
                    _ => (kind::CONTINUATION, flag::END_HEADERS),
                };
                out.extend(frame::head(piece.len(), kind, flags, stream));
                out.extend(piece);
            }
        });
    }
}
