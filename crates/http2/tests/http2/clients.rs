//! Tests with the `h2` crate's client, and with clients that violate the protocol.

use std::time::Duration;

use bytes::Bytes;
use h2::client::SendRequest;
use http::{HeaderMap, HeaderValue, Request};
use kvd_http2::{Connection, Options, PREFACE};
use proptest::prelude::*;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};

use crate::support::{Echo, block_on, frame};

async fn connect(builder: &h2::client::Builder, pipe: usize) -> SendRequest<Bytes> {
    let (near, far) = duplex(pipe);
    tokio::spawn(Connection::new(far, Echo, Options::default()));
    let (client, connection) = builder.handshake(near).await.unwrap();
    tokio::spawn(connection);
    client
}

/// A request and the way in which it is sent.
#[derive(Clone, Debug)]
struct Call {
    path: &'static str,
    header: usize,
    body: usize,
    piece: usize,
    has_trailers: bool,
    gives_up: bool,
}

fn calls() -> impl Strategy<Value = Vec<Call>> {
    let size = prop_oneof![Just(0), 1..100_usize, 1..70_000_usize, 1..3_000_000_usize];
    let header = prop_oneof![4 => 0..50_usize, 1 => 1..12_000_usize];
    let path = prop_oneof![Just("/quick"), Just("/")];
    let call = (path, header, size, 1..100_000_usize, any::<bool>(), 0..8_u8).prop_map(
        |(path, header, body, piece, has_trailers, gives_up)| Call {
            path,
            header,
            body,
            piece,
            has_trailers: has_trailers && path == "/",
            gives_up: gives_up == 0,
        },
    );
    proptest::collection::vec(call, 1..30)
}

async fn run(client: SendRequest<Bytes>, call: Call) {
    let mut client = client.ready().await.unwrap();
    let mut request = Request::post(format!("http://host{}", call.path)).body(()).unwrap();
    let header = HeaderValue::try_from("h".repeat(call.header)).unwrap();
    request.headers_mut().insert("x-header", header.clone());
    let (answer, mut sending) = client.send_request(request, false).unwrap();
    let body: Vec<u8> = (0..call.body).map(|place| (place / 7) as u8).collect();
    let mut trailers = HeaderMap::new();
    trailers.insert("x-end", header.clone());
    let sent = async {
        for piece in body.chunks(call.piece) {
            let mut piece = Bytes::copy_from_slice(piece);
            while !piece.is_empty() {
                sending.reserve_capacity(piece.len());
                let room = std::future::poll_fn(|context| sending.poll_capacity(context))
                    .await
                    .unwrap()
                    .unwrap()
                    .min(piece.len());
                sending.send_data(piece.split_to(room), false).unwrap();
            }
            if call.gives_up {
                return sending.send_reset(h2::Reason::CANCEL);
            }
        }
        if call.has_trailers {
            sending.send_trailers(trailers.clone()).unwrap()
        } else {
            sending.send_data(Bytes::new(), true).unwrap()
        }
    };
    let received = async {
        let Ok(answer) = answer.await else {
            return None;
        };
        let (parts, mut answer) = answer.into_parts();
        let mut echo = Vec::new();
        while let Some(piece) = answer.data().await {
            let Ok(piece) = piece else { return None };
            answer.flow_control().release_capacity(piece.len()).unwrap();
            echo.extend_from_slice(&piece);
        }
        Some((parts, echo, answer.trailers().await.ok()?))
    };
    let ((), received) = tokio::join!(sent, received);
    if call.gives_up && call.body > 0 {
        return;
    }
    let (parts, echo, end) = received.expect("an answer");
    assert!(echo == body, "{call:?}: {} bytes came back", echo.len());
    if call.path == "/" {
        assert_eq!(parts.headers.get("x-header"), Some(&header));
        assert_eq!(end, call.has_trailers.then_some(trailers));
    } else if call.body > 0 && call.body <= 1 << 20 {
        assert_eq!(end.unwrap().get("grpc-status").unwrap(), "0");
    }
}

fn config(cases: u32) -> ProptestConfig {
    let rng_seed = proptest::test_runner::RngSeed::Fixed(9);
    ProptestConfig {
        cases,
        rng_seed,
        failure_persistence: None,
        max_shrink_iters: 0,
        ..ProptestConfig::default()
    }
}

proptest! {
    #![proptest_config(config(24))]

    /// Concurrent requests, with many sizes of window, frame and socket buffer.
    #[test]
    fn every_request_gets_its_own_answer(
        calls in calls(),
        window in 1_u32..200_000,
        connection in 65_535_u32..300_000,
        frame in 16_384_u32..100_000,
        table in 0_u32..5000,
        pipe in 100..100_000_usize,
    ) {
        let mut builder = h2::client::Builder::new();
        builder
            .initial_window_size(window)
            .initial_connection_window_size(connection)
            .max_frame_size(frame)
            .header_table_size(table);
        block_on(async {
            let client = connect(&builder, pipe).await;
            let mut running = tokio::task::JoinSet::new();
            for call in calls {
                running.spawn(run(client.clone(), call));
            }
            while let Some(ended) = running.join_next().await {
                ended.unwrap();
            }
        });
    }
}

/// Sends `bytes` and reads until the server ends the connection.
async fn talk(bytes: &[u8]) -> Vec<u8> {
    let (near, far) = duplex(1 << 20);
    let serving = tokio::spawn(Connection::new(far, Echo, Options::default()));
    let (mut reader, mut writer): (_, tokio::io::WriteHalf<DuplexStream>) = tokio::io::split(near);
    // The server may have ended the connection before.
    let _broken = writer.write_all(bytes).await;
    let _broken = writer.shutdown().await;
    let mut answer = Vec::new();
    reader.read_to_end(&mut answer).await.unwrap();
    let _ended = serving.await.expect("no panic");
    answer
}

proptest! {
    #![proptest_config(config(400))]

    /// Frames that are valid one by one, in any order and with any content.
    #[test]
    fn no_frames_make_it_hang_or_panic(
        frames in proptest::collection::vec(
            (0_u8..11, any::<u8>(), 0_u32..12, proptest::collection::vec(any::<u8>(), 0..40)),
            0..40,
        ),
    ) {
        let mut bytes = [PREFACE, &frame(4, 0, 0, &[])].concat();
        let get = b"\x82\x86\x84\x41\x01x";
        for (kind, flags, stream, payload) in frames {
            match kind {
                10 => bytes.extend(frame(1, flags & 0x5, stream, get)),
                6 => bytes.extend(frame(6, flags, 0, &[7; 8])),
                8 => bytes.extend(frame(8, 0, stream, &[0, 0, 1, flags])),
                kind => bytes.extend(frame(kind, flags, stream, &payload)),
            }
        }
        block_on(talk(&bytes));
    }
}

#[test]
fn go_away_carries_the_error_code() {
    let settings = frame(4, 0, 0, &[]);
    let start = [PREFACE, &settings].concat();
    for (frames, reason) in [
        (frame(0, 0, 1, b"x"), 1),                    // data without a request
        (frame(1, 4, 2, b"\x82"), 1),                 // an even stream
        (frame(1, 4, 1, b"\xff"), 9),                 // headers that cannot be read
        (frame(4, 0, 0, b"x"), 6),                    // settings that are cut
        (frame(8, 0, 0, &[0; 4]), 1),                 // a window that grows by nothing
        (frame(9, 4, 1, b""), 1),                     // the rest of no headers
        ([0x10, 0, 0, 0, 0, 0, 0, 0, 1].to_vec(), 6), // 1 MiB in a frame
    ] {
        let answer = block_on(talk(&[&start[..], &frames].concat()));
        let mut rest = &answer[..];
        let mut last = (0, Vec::new());
        while let Some((head, after)) = rest.split_first_chunk::<9>() {
            let length = u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize;
            last = (head[3], after[..length].to_vec());
            rest = &after[length..];
        }
        assert_eq!((last.0, last.1[7]), (7, reason), "{frames:?}");
    }
}

#[test]
fn a_panic_ends_one_request() {
    block_on(async {
        let mut client = connect(&h2::client::Builder::new(), 1 << 16).await.ready().await.unwrap();
        for (path, is_answered) in [("/", true), ("/panic", false), ("/", true)] {
            let request = Request::get(format!("http://host{path}")).body(()).unwrap();
            let (answer, _) = client.send_request(request, true).unwrap();
            assert_eq!(answer.await.is_ok(), is_answered, "{path}");
        }
    });
}

#[test]
fn graceful_shutdown_answers_open_requests() {
    block_on(async {
        let (near, far) = duplex(1 << 20);
        let (client, connection) = h2::client::handshake(near).await.unwrap();
        tokio::spawn(connection);
        let mut server = Connection::new(far, Echo, Options::default());
        let mut client = client.ready().await.unwrap();
        let request = Request::post("http://host/").body(()).unwrap();
        let (answer, mut sending) = client.send_request(request, false).unwrap();
        let poll_streams = tokio::time::timeout(Duration::from_millis(50), &mut server);
        assert!(poll_streams.await.is_err());
        server.graceful_shutdown();
        let server = tokio::spawn(server);
        let mut answer = answer.await.unwrap().into_body();
        sending.send_data(Bytes::from_static(b"late"), true).unwrap();
        assert_eq!(answer.data().await.unwrap().unwrap(), "late");
        drop((client, answer));
        server.await.unwrap().unwrap();
    });
}

#[test]
fn long_frames_arrive_whole_in_any_parts() {
    block_on(async {
        for pipe in [1_001, 20_000, 1 << 20] {
            let (near, far) = duplex(pipe);
            let options = Options { allows_large_frames: true, ..Options::default() };
            tokio::spawn(Connection::new(far, Echo, options));
            let (client, connection) = h2::client::handshake(near).await.unwrap();
            tokio::spawn(connection);
            let call = Call {
                path: "/",
                header: 0,
                body: 400_000,
                piece: 400_000,
                has_trailers: false,
                gives_up: false,
            };
            run(client, call).await;
        }
    });
}
