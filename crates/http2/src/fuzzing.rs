//! Clients that send any bytes, for `fuzz/` and this module's tests. Nothing may panic, and the client must
//! get back all the room that its data took.

use std::future::{Ready, ready};

use bytes::Bytes;
use http::{Request, Response};

use crate::body::Body;
use crate::frame::Frame;
use crate::handler::{Handler, Quick};
use crate::head::{Block, Heads};
use crate::session::Session;
use crate::settings::Options;

/// Sends each body back. The calls to `/` are short.
struct Echo;

impl Handler for Echo {
    type Route = ();
    type Quick = Ready<Quick<Body>>;
    type Reply = Ready<Response<Body>>;
    type Body = Body;

    fn route(&self, head: &Request<()>) -> Option<()> {
        (head.uri().path() == "/").then_some(())
    }

    fn quick(&self, (): &(), body: Bytes) -> Self::Quick {
        ready(Quick::Message(body))
    }

    fn call(&self, request: Request<Body>) -> Self::Reply {
        ready(Response::new(request.into_body()))
    }
}

/// Serves a client that sends these frames. The first byte says after how many frames the streams are polled.
pub fn frames(data: &[u8]) {
    let Some((pace, mut data)) = data.split_first() else {
        return;
    };
    let options = Options { streams_max: 16, ..Options::default() };
    let mut session = Session::new(Echo, options);
    let all = session.room();
    for count in 0_u32.. {
        let Ok(Some(frame)) = Frame::take(&mut data, crate::frame::PAYLOAD_MAX) else {
            break;
        };
        if session.take(frame).is_err() {
            return;
        }
        if count.is_multiple_of(u32::from(pace % 8) + 1) && session.poll_streams().is_err() {
            return;
        }
        session.wire.output.clear();
    }
    session.close_all();
    assert_eq!(session.room(), all, "room is lost");
}

/// Reads blocks of headers. Each begins with a byte for its length, and is read twice, because a repeated
/// one may be read from memory.
pub fn headers(mut data: &[u8]) {
    let mut heads = Heads::new(4096);
    let mut forgetful = Heads::new(4096);
    while let Some((length, rest)) = data.split_first() {
        let (block, rest) = rest.split_at(rest.len().min((*length).into()));
        data = rest;
        for _ in 0..2 {
            forgetful.forget();
            let read = heads.read(block, &Echo);
            let again = forgetful.read(block, &Echo);
            let (Ok(read), Ok(again)) = (&read, &again) else {
                assert_eq!(read.is_err(), again.is_err());
                return;
            };
            assert_eq!(text(read), text(again));
        }
    }
}

fn text(block: &Block<()>) -> String {
    match block {
        Block::Head(head) => format!("{:?} {:?}", head.request, head.length),
        Block::Trailers(trailers) => format!("{trailers:?}"),
        Block::Malformed => "malformed".to_owned(),
        Block::TooLarge => "too large".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    /// Blocks of headers: two requests, one with a header for the table, and trailers.
    const BLOCKS: [&[u8]; 4] = [
        b"\x82\x86\x84\x41\x01x",
        b"\x83\x86\x04\x02/a\x41\x01x\x40\x01n\x01v",
        b"\x83\x86\x84\x0f\x0d\x013\xbe",
        b"\x00\x01t\x01v",
    ];

    fn frame(kind: u8, flags: u8, stream: u8, payload: &[u8]) -> Vec<u8> {
        let length = payload.len() as u8;
        [&[0, 0, length, kind, flags, 0, 0, 0, stream], payload].concat()
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(2_000))]

        #[test]
        fn no_client_takes_room_for_good(
            pace in any::<u8>(),
            moves in vec((0..12_u8, any::<u8>(), 0..12_u8, vec(any::<u8>(), 0..40)), 0..60),
        ) {
            let mut data = vec![pace];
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
            frames(&data);
        }

        #[test]
        fn headers_from_memory_are_the_same(
            blocks in vec((0..5_usize, vec(any::<u8>(), 0..30)), 0..12),
        ) {
            let mut data = Vec::new();
            for (index, noise) in &blocks {
                let block = BLOCKS.get(*index).copied().unwrap_or(noise);
                data.push(block.len() as u8);
                data.extend(block);
            }
            headers(&data);
        }
    }
}
