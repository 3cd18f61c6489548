//! Runs random clients against this server and against `h2`'s. Each request must have the same outcome.
//!
//! The clients mostly follow the protocol. Each [`Deviation`] costs only one stream here, as in Go's servers,
//! but would end the connection in `h2`. Deviations are therefore not sent to `h2`, and the comparison shows
//! that they affect no other stream.
//!
//! `KVD_SEED=7 KVD_HTTP2_CLIENTS=100000` plays that many clients of another seed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Request, Response};
use kvd_http2::{Connection, Options};
use proptest::prelude::*;
use tokio::io::{DuplexStream, duplex};
use tokio::time::timeout;

use crate::support::*;

/// A deviation that concerns one stream here, and ends the connection in `h2`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Deviation {
    /// Data or trailers after the client has ended or reset the stream. Netty sends them when a call is
    /// cancelled at once.
    Late,
    /// A reset of a stream that was never open. gRPC's C core sends it when a call ends before its headers
    /// are out.
    NeverOpen,
    /// A WINDOW_UPDATE of 0 on a stream, which RFC 9113, section 6.9, makes a stream error.
    NoGrowth,
}

/// The next step of a client.
#[derive(Clone, Debug)]
enum Move {
    Open {
        path: &'static str,
        skips: bool,
        ends: bool,
        length: Option<u8>,
    },
    Data {
        stream: usize,
        bytes: u8,
        padding: Option<u8>,
        ends: bool,
    },
    Trailers {
        stream: usize,
    },
    Reset {
        stream: usize,
    },
    Window {
        stream: usize,
        more: u32,
    },
    Settings {
        window: u32,
        table: u32,
    },
    /// A frame that a server ignores: PRIORITY, or an unknown type.
    Noise {
        kind: u8,
        stream: usize,
    },
}

fn moves() -> impl Strategy<Value = Vec<Move>> {
    let stream = 0..6_usize;
    let path = prop_oneof![Just("/"), Just("/quick"), Just("/whole"), Just("/early")];
    let length = prop_oneof![3 => Just(None), 1 => (0..40_u8).prop_map(Some)];
    let few = prop::bool::weighted(0.2);
    let padding = prop::option::weighted(0.2, any::<u8>());
    let next = prop_oneof![
        4 => (path, few, few, length)
            .prop_map(|(path, skips, ends, length)| Move::Open { path, skips, ends, length }),
        8 => (stream.clone(), 0..40_u8, padding, prop::bool::weighted(0.4))
            .prop_map(|(stream, bytes, padding, ends)| Move::Data { stream, bytes, padding, ends }),
        1 => stream.clone().prop_map(|stream| Move::Trailers { stream }),
        3 => stream.clone().prop_map(|stream| Move::Reset { stream }),
        2 => (stream.clone(), 0..60_u32).prop_map(|(stream, more)| Move::Window { stream, more }),
        1 => (0..100_u32, 0..5000_u32).prop_map(|(window, table)| Move::Settings { window, table }),
        1 => (prop_oneof![Just(2_u8), Just(99)], stream)
            .prop_map(|(kind, stream)| Move::Noise { kind, stream }),
    ];
    proptest::collection::vec(next, 1..40)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Open,
    Ended,
    Reset,
    /// The client has skipped the number.
    Skipped,
}

/// The frames of a client, and what it knows of its streams.
#[derive(Default)]
struct Script {
    streams: Vec<State>,
    /// Streams on which the client has violated the protocol, so the servers may end them differently.
    spoiled: BTreeSet<u32>,
    frames: Vec<(Vec<u8>, Option<Deviation>)>,
}

fn number(stream: usize) -> u32 {
    stream as u32 * 2 + 1
}

impl Script {
    fn new(moves: &[Move]) -> Script {
        let mut script = Script::default();
        for next in moves {
            script.add(next);
        }
        // Finally, complete all requests and open the windows, so that no response is blocked.
        for (stream, state) in script.streams.iter().enumerate() {
            if *state == State::Open {
                let end = frame(DATA, END_STREAM, number(stream), &[]);
                script.frames.push((end, None));
            }
        }
        let window = [0, 4, 0, 1, 0, 0];
        let all = [frame(SETTINGS, 0, 0, &window), frame(WINDOW_UPDATE, 0, 0, &[0, 1, 0, 0])];
        script.frames.push((all.concat(), None));
        script
    }

    fn add(&mut self, next: &Move) {
        let (frame, slip) = match next.clone() {
            Move::Open { path, skips, ends, length } => {
                if skips {
                    self.streams.push(State::Skipped);
                }
                // `h2` does not count a body that nobody reads, and so misses a wrong length.
                let length = if path == "/early" { None } else { length.map(|it| it.to_string()) };
                let headers = length.iter().map(|it| ("content-length", it.as_str()));
                let block = post(path, &headers.collect::<Vec<_>>());
                let flags = if ends { END_STREAM } else { 0 };
                self.streams.push(if ends { State::Ended } else { State::Open });
                let stream = number(self.streams.len() - 1);
                (frame(HEADERS, END_HEADERS | flags, stream, &block), None)
            }
            Move::Data { stream, bytes, padding, ends } => {
                let Some(slip) = self.send(stream, ends) else {
                    return;
                };
                let (flags, mut payload) = match padding {
                    Some(padding) => (PADDED, vec![padding]),
                    None => (0, vec![]),
                };
                payload.resize(payload.len() + usize::from(bytes), bytes);
                payload.resize(payload.len() + usize::from(padding.unwrap_or(0)), 0);
                let flags = if ends { END_STREAM | flags } else { flags };
                (frame(DATA, flags, number(stream), &payload), slip)
            }
            Move::Trailers { stream } => {
                let Some(slip) = self.send(stream, true) else {
                    return;
                };
                let block = block(&[("x-end", "1")]);
                (frame(HEADERS, END_STREAM | END_HEADERS, number(stream), &block), slip)
            }
            Move::Reset { stream } => {
                let state = self.streams.get_mut(stream);
                let is_open = state.as_ref().is_some_and(|state| **state != State::Skipped);
                if is_open && let Some(state) = state {
                    *state = State::Reset;
                }
                let slip = (!is_open).then_some(Deviation::NeverOpen);
                (frame(RST_STREAM, 0, number(stream), &[0, 0, 0, 8]), slip)
            }
            Move::Window { stream, more } => {
                let Some(state) = self.streams.get(stream) else {
                    return;
                };
                if more == 0 && *state != State::Skipped {
                    self.spoiled.insert(number(stream));
                }
                let slip = (more == 0).then_some(Deviation::NoGrowth);
                (frame(WINDOW_UPDATE, 0, number(stream), &more.to_be_bytes()), slip)
            }
            Move::Settings { window, table } => {
                let window = [&[0, 4][..], &window.to_be_bytes()].concat();
                let table = [&[0, 1][..], &table.to_be_bytes()].concat();
                (frame(SETTINGS, 0, 0, &[window, table].concat()), None)
            }
            Move::Noise { kind, stream } => (frame(kind, 0, number(stream), &[0; 5]), None),
        };
        self.frames.push((frame, slip));
    }

    /// Notes that a client sends on a stream. Returns `None` if no client would.
    fn send(&mut self, stream: usize, ends: bool) -> Option<Option<Deviation>> {
        let state = self.streams.get_mut(stream)?;
        if *state == State::Open {
            if ends {
                *state = State::Ended;
            }
            return Some(None);
        }
        self.spoiled.insert(number(stream));
        Some(Some(Deviation::Late))
    }
}

/// The response to a request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Answer {
    /// Blocks of headers: the head, and maybe trailers.
    blocks: usize,
    body: Vec<u8>,
    is_complete: bool,
    /// The code with which the server has ended a response that is not complete.
    reset: Option<u32>,
}

/// Sends the frames one after the other, each after the server has done all it can. Returns the responses.
async fn play(
    stream: DuplexStream,
    frames: impl Iterator<Item = &Vec<u8>>,
) -> BTreeMap<u32, Answer> {
    let mut client = Raw::greet(stream).await;
    let mut answers: BTreeMap<u32, Answer> = BTreeMap::new();
    for frame in frames {
        client.send(frame).await;
        while let Ok(next) = timeout(Duration::from_millis(1), client.next()).await {
            let next = next.expect("the connection goes on");
            assert_ne!(next.kind, GOAWAY, "{}", String::from_utf8_lossy(&next.payload));
            let answer = answers.entry(next.stream).or_default();
            match next.kind {
                HEADERS => answer.blocks += 1,
                DATA => answer.body.extend(&next.payload),
                RST_STREAM if !answer.is_complete => answer.reset = Some(next.number()),
                _ => {}
            }
            answer.is_complete |= next.ends(next.stream);
        }
    }
    answers.remove(&0);
    answers
}

/// Answers as [`Echo`] does.
async fn answer(request: Request<h2::RecvStream>, mut reply: h2::server::SendResponse<Bytes>) {
    let path = request.uri().path().to_owned();
    let mut body = request.into_body();
    let mut sending = None;
    if path == "/" || path == "/early" {
        let ends = body.is_end_stream() && path == "/";
        sending = reply.send_response(Response::new(()), ends).ok();
        if ends {
            return;
        }
    }
    let mut whole = Vec::new();
    while path != "/early"
        && let Some(piece) = body.data().await
    {
        let Ok(piece) = piece else { return };
        let _closed = body.flow_control().release_capacity(piece.len());
        match &mut sending {
            Some(sending) => drop(sending.send_data(piece, false)),
            None => whole.extend(piece),
        }
    }
    let trailers = match path.as_str() {
        "/early" => {
            return drop(sending.map(|mut it| it.send_data(Bytes::from_static(b"early"), true)));
        }
        "/" => match body.trailers().await {
            Ok(trailers) => trailers,
            Err(_) => return,
        },
        "/quick" => Some(HeaderMap::from_iter([
            (http::HeaderName::from_static("grpc-status"), HeaderValue::from_static("0")),
            (http::HeaderName::from_static("grpc-message"), HeaderValue::from_static("")),
        ])),
        _ => None,
    };
    let mut sending = match sending {
        Some(sending) => sending,
        None => match reply.send_response(Response::new(()), false) {
            Ok(sending) => sending,
            Err(_) => return,
        },
    };
    let has_trailers = trailers.is_some();
    let _closed = sending.send_data(whole.into(), !has_trailers);
    if let Some(trailers) = trailers {
        let _closed = sending.send_trailers(trailers);
    }
}

async fn serve_with_h2(stream: DuplexStream) {
    let mut builder = h2::server::Builder::new();
    builder.initial_window_size(1 << 20);
    let mut connection = builder.handshake::<_, Bytes>(stream).await.unwrap();
    while let Some(Ok((request, reply))) = connection.accept().await {
        tokio::spawn(answer(request, reply));
    }
}

fn compare(moves: &[Move]) {
    let script = Script::new(moves);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .start_paused(true)
        .build()
        .unwrap();
    let (mut ours, mut theirs) = runtime.block_on(async {
        let (near, far) = duplex(1 << 20);
        tokio::spawn(Connection::new(far, Echo, Options::default()));
        let ours = play(near, script.frames.iter().map(|(frame, _)| frame)).await;
        let (near, far) = duplex(1 << 20);
        tokio::spawn(serve_with_h2(far));
        let legal = script.frames.iter().filter(|(_, slip)| slip.is_none());
        (ours, play(near, legal.map(|(frame, _)| frame)).await)
    });
    for (stream, state) in script.streams.iter().enumerate() {
        let stream = number(stream);
        let ours = ours.remove(&stream);
        let theirs = theirs.remove(&stream);
        let may_differ = script.spoiled.contains(&stream) || *state == State::Reset;
        assert!(may_differ || ours == theirs, "stream {stream}: {ours:?}, and h2 {theirs:?}");
    }
}

fn variable(name: &str, usual: u32) -> u32 {
    let value = std::env::var(name).ok();
    value.map_or(usual, |value| value.parse().expect("a number"))
}

fn config() -> ProptestConfig {
    let seed = variable("KVD_SEED", 9);
    ProptestConfig {
        cases: variable("KVD_HTTP2_CLIENTS", 500),
        rng_seed: proptest::test_runner::RngSeed::Fixed(seed.into()),
        failure_persistence: None,
        ..ProptestConfig::default()
    }
}

proptest! {
    #![proptest_config(config())]

    #[test]
    fn requests_end_as_with_h2(moves in moves()) {
        compare(&moves);
    }
}
