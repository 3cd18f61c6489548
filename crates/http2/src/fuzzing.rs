//! Fuzz targets, for `fuzz/` and this module's tests. No input may cause a panic or leak receive window.

use std::future::{Ready, ready};
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response};

use crate::body::Body;
use crate::frame::Frame;
use crate::handler::{FastPathResponse, Handler};
use crate::head::{HeadDecoder, HeaderBlock};
use crate::session::Session;
use crate::settings::Options;

/// Echoes each request body. Calls to `/` take the fast path.
struct EchoHandler;

impl Handler for EchoHandler {
    type Route = ();
    type FastPathFuture = Ready<FastPathResponse<Body>>;
    type CallFuture = Ready<Response<Body>>;
    type Body = Body;

    fn route(&self, head: &Request<()>) -> Option<()> {
        (head.uri().path() == "/").then_some(())
    }

    fn call_fast_path(&self, (): &(), _: Option<Duration>, body: Bytes) -> Self::FastPathFuture {
        ready(FastPathResponse::Message(body.into()))
    }

    fn call(&self, request: Request<Body>) -> Self::CallFuture {
        ready(Response::new(request.into_body()))
    }
}

/// Feeds the frames in `data` to a session. The first byte selects the session's limits, and how many frames
/// arrive between polls.
pub fn fuzz_frames(data: &[u8]) {
    let Some((mode, mut data)) = data.split_first() else {
        return;
    };
    let mut options = Options { streams_max: 16, ..Options::default() };
    if mode & 0x80 != 0 {
        // With tiny limits, even short inputs trigger upload throttling and streamed request bodies.
        options.throttle = Some(0);
        options.fast_path_bytes_max = 16;
    }
    let mut session = Session::new(EchoHandler, options);
    let full_window = session.flow().receive_window_after_updates();
    for count in 0_u32.. {
        let Ok(Some(frame)) = Frame::parse(&mut data, crate::frame::DEFAULT_PAYLOAD_MAX) else {
            break;
        };
        if session.receive(frame).is_err() {
            return;
        }
        if count.is_multiple_of(u32::from(mode % 8) + 1) && session.poll_streams().is_err() {
            return;
        }
        session.writer.output.clear();
    }
    session.close_all_streams();
    assert_eq!(
        session.flow().receive_window_after_updates(),
        full_window,
        "the receive window leaked"
    );
}

/// Checks that header blocks decode to the same result with and without the cache of decoded requests. `data`
/// holds header blocks, each prefixed with a length byte. Each block is decoded twice, so that the second
/// time can hit the cache.
pub fn fuzz_header_blocks(mut data: &[u8]) {
    let mut head_decoder = HeadDecoder::new(4096);
    let mut uncached = HeadDecoder::new(4096);
    while let Some((length, rest)) = data.split_first() {
        let (block, rest) = rest.split_at(rest.len().min((*length).into()));
        data = rest;
        for _ in 0..2 {
            uncached.clear_cache();
            let decoded = head_decoder.decode(block, &EchoHandler);
            let expected = uncached.decode(block, &EchoHandler);
            let (Ok(decoded), Ok(expected)) = (&decoded, &expected) else {
                assert_eq!(decoded.is_err(), expected.is_err());
                return;
            };
            assert_eq!(describe_header_block(decoded), describe_header_block(expected));
        }
    }
}

fn describe_header_block(block: &HeaderBlock<()>) -> String {
    match block {
        HeaderBlock::Request(head) => {
            let request = head.clone().into_request();
            format!("{request:?} {:?} {:?}", head.timeout, head.shared.content_length)
        }
        HeaderBlock::Trailers(trailers) => format!("{trailers:?}"),
        HeaderBlock::Malformed => "malformed".to_owned(),
        HeaderBlock::TooLarge => "too large".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    /// Header blocks: three requests, which fill and use the dynamic table, trailers, and requests with
    /// timeouts, overlong timeouts and empty values.
    const BLOCKS: [&[u8]; 12] = [
        b"\x82\x86\x84\x41\x01x",
        b"\x83\x86\x04\x02/a\x41\x01x\x40\x01n\x01v",
        b"\x83\x86\x84\x0f\x0d\x013\xbe",
        b"\x00\x01t\x01v",
        b"\x83\x86\x84\x40\x0cgrpc-timeout\x021S",
        b"\x83\x86\x84\x40\x0cgrpc-timeout\x022S",
        b"\x83\x86\x84\x00\x0cgrpc-timeout\x023S\xbe",
        b"\x83\x86\x84\x40\x0cgrpc-timeout\x0a123456789S",
        b"\x83\x86\x84\x00\x0cgrpc-timeout\x0a987654321S",
        b"\x83\x86\x84\x00\x0cgrpc-timeout\x0a987654321S\xbe",
        b"\x83\x86\x84\x40\x01a\x00",
        b"\x83\x86\x84\x40\x01b\x00",
    ];

    fn frame(kind: u8, flags: u8, stream: u8, payload: &[u8]) -> Vec<u8> {
        let length = payload.len() as u8;
        [&[0, 0, length, kind, flags, 0, 0, 0, stream], payload].concat()
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(2_000))]

        #[test]
        fn no_client_leaks_the_receive_window(
            mode in any::<u8>(),
            moves in vec((0..12_u8, any::<u8>(), 0..12_u8, vec(any::<u8>(), 0..40)), 0..60),
        ) {
            let mut data = vec![mode];
            data.extend(frame(4, 0, 0, b""));
            for (kind, flags, stream, payload) in moves {
                data.extend(match kind {
                    // Mostly requests with data.
                    0 | 9 => frame(0, flags & 0x9, stream | 1, &payload),
                    1 | 10 | 11 => frame(1, 4 | flags & 1, stream | 1, BLOCKS[payload.len() % 4]),
                    3 => frame(3, 0, stream, &[0; 4]),
                    4 => frame(4, 0, 0, &[0, 4, 0, 0, 0, flags]),
                    6 => frame(6, flags, 0, &[7; 8]),
                    8 => frame(8, 0, stream, &[0, 0, 0, flags]),
                    kind => frame(kind, flags, stream, &payload),
                });
            }
            fuzz_frames(&data);
        }

        #[test]
        fn cached_heads_equal_decoded_heads(
            blocks in vec((0..=BLOCKS.len(), vec(any::<u8>(), 0..30)), 0..12),
        ) {
            let mut data = Vec::new();
            for (index, noise) in &blocks {
                let block = BLOCKS.get(*index).copied().unwrap_or(noise);
                data.push(block.len() as u8);
                data.extend(block);
            }
            fuzz_header_blocks(&data);
        }
    }
}
