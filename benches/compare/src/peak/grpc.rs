//! A minimal gRPC client that keeps a fixed number of unary calls in flight on one connection.
//!
//! It does not decode response headers. A server sends a message only for a call that succeeds, so a stream
//! that ends without a valid message has failed. Nor does it track its send window, because its calls in
//! flight are far smaller than any window.
//!
//! Source: RFC 9113, and RFC 7541 for the request headers.

use std::sync::Arc;

use anyhow::{Context, Result, bail, ensure};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use hdrhistogram::Histogram;
use kvd_api::call::GRPC_PREFIX_BYTES;
use kvd_api::pb::etcdserverpb::{PutRequest, PutResponse};
use kvd_api::pb::mvccpb::KeyValue;
use kvd_api::wire::RangeResponse;
use kvd_tests::requests;
use prost::Message;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::Instant;

use super::{READ_KEY, Run, VALUE_BYTES};
use crate::secure::Socket;

const CLIENTS_PER_CONNECTION: usize = 10;
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const FRAME_HEADER_BYTES: usize = 9;
/// The size of each increase of the connection's receive window.
const WINDOW_INCREMENT: usize = 1 << 29;

// Frame types.
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;

// Frame flags.
const END_STREAM: u8 = 1;
const ACK: u8 = 1;
const END_HEADERS: u8 = 4;

#[derive(Clone, Copy)]
pub enum Rpc {
    Put,
    Range,
}

struct Call {
    stream: u32,
    sent: Instant,
    response: Bytes,
}

struct Connection {
    rpc: Rpc,
    run: Arc<Run>,
    /// The header block of the next request.
    headers: Vec<u8>,
    /// The header block once the server has the fields in its dynamic table.
    indexed_headers: Vec<u8>,
    next_stream: u32,
    calls: Vec<Call>,
    /// Bytes received since the receive window last grew.
    received_bytes: usize,
    output: Vec<u8>,
    latencies: Histogram<u64>,
}

/// Repeats `rpc` until the run ends, and returns the latencies. Fails at the first wrong response.
pub(super) async fn load(mut socket: Socket, rpc: Rpc, run: Arc<Run>) -> Result<Histogram<u64>> {
    let mut connection = Connection::new(&socket, rpc, run)?;
    let mut input = BytesMut::new();
    let mut now = Instant::now();
    loop {
        while now < connection.run.end && connection.calls.len() < CLIENTS_PER_CONNECTION {
            connection.start_call(now)?;
        }
        if connection.calls.is_empty() {
            return Ok(connection.latencies);
        }
        socket.stream.write_all(&connection.output).await?;
        socket.stream.flush().await?;
        connection.output.clear();
        input.reserve(16 << 10);
        ensure!(socket.stream.read_buf(&mut input).await? > 0, "the server closed the connection");
        now = Instant::now();
        while let Some(frame) = next_frame(&mut input) {
            connection.receive(frame, now)?;
        }
    }
}

impl Connection {
    fn new(socket: &Socket, rpc: Rpc, run: Arc<Run>) -> Result<Connection> {
        let path = match rpc {
            Rpc::Put => "/etcdserverpb.KV/Put",
            Rpc::Range => "/etcdserverpb.KV/Range",
        };
        let mut fields = vec![
            (":method", "POST"),
            (":scheme", socket.scheme),
            (":path", path),
            (":authority", &socket.address),
            ("content-type", "application/grpc"),
            ("te", "trailers"),
        ];
        fields.extend(socket.token.as_deref().map(|token| ("token", token)));
        let mut output = PREFACE.to_vec();
        put_frame(&mut output, SETTINGS, 0, 0, &[]);
        put_frame(&mut output, WINDOW_UPDATE, 0, 0, &(WINDOW_INCREMENT as u32).to_be_bytes());
        Ok(Connection {
            rpc,
            run,
            headers: literal_fields(&fields),
            // The newest entry of the dynamic table has index 62.
            indexed_headers: (0..fields.len() as u8).rev().map(|age| 0x80 | (62 + age)).collect(),
            next_stream: 1,
            calls: Vec::new(),
            received_bytes: 0,
            output,
            latencies: Histogram::new(3)?,
        })
    }

    fn start_call(&mut self, now: Instant) -> Result<()> {
        let stream = self.next_stream;
        self.next_stream += 2;
        put_frame(&mut self.output, HEADERS, END_HEADERS, stream, &self.headers);
        self.headers.clone_from(&self.indexed_headers);
        let message = match self.rpc {
            Rpc::Put => with_prefix(&PutRequest {
                key: Bytes::copy_from_slice(&self.run.new_key()),
                value: VALUE_BYTES[..].into(),
                ..PutRequest::default()
            }),
            Rpc::Range => with_prefix(&requests::get(READ_KEY)),
        };
        put_frame(&mut self.output, DATA, END_STREAM, stream, &message?);
        self.calls.push(Call { stream, sent: now, response: Bytes::new() });
        Ok(())
    }

    fn receive(&mut self, mut frame: Bytes, now: Instant) -> Result<()> {
        frame.advance(3);
        let kind = frame.get_u8();
        let flags = frame.get_u8();
        let stream = frame.get_u32();
        match kind {
            DATA => self.receive_data(stream, frame)?,
            HEADERS if flags & END_STREAM != 0 => {
                let call = self.calls.swap_remove(self.position(stream)?);
                check(self.rpc, call.response)?;
                self.run.record(&mut self.latencies, call.sent, now)?;
            }
            SETTINGS if flags & ACK == 0 => put_frame(&mut self.output, SETTINGS, ACK, 0, &[]),
            PING if flags & ACK == 0 => put_frame(&mut self.output, PING, ACK, 0, &frame),
            RST_STREAM if self.position(stream).is_ok() => bail!("the server reset a call"),
            GOAWAY => bail!("the server sent GOAWAY: {frame:?}"),
            _ => {}
        }
        Ok(())
    }

    fn receive_data(&mut self, stream: u32, data: Bytes) -> Result<()> {
        self.received_bytes += data.len();
        if self.received_bytes >= WINDOW_INCREMENT {
            self.received_bytes -= WINDOW_INCREMENT;
            let increment = (WINDOW_INCREMENT as u32).to_be_bytes();
            put_frame(&mut self.output, WINDOW_UPDATE, 0, 0, &increment);
        }
        let position = self.position(stream)?;
        let response = &mut self.calls[position].response;
        *response = if response.is_empty() { data } else { [&response[..], &data].concat().into() };
        Ok(())
    }

    fn position(&self, stream: u32) -> Result<usize> {
        let position = self.calls.iter().position(|call| call.stream == stream);
        position.context("the server answered on a stream that is not open")
    }
}

/// Fails unless `response` is a complete message with the expected result.
fn check(rpc: Rpc, response: Bytes) -> Result<()> {
    ensure!(
        response.len() > GRPC_PREFIX_BYTES,
        "a call failed: to see its status, run the workload `put` or `range` with the same options"
    );
    let message = response.slice(GRPC_PREFIX_BYTES..);
    match rpc {
        Rpc::Put => {
            let header = PutResponse::decode(message)?.header;
            ensure!(header.is_some_and(|it| it.revision > 1), "a put has no revision");
        }
        Rpc::Range => {
            let pairs = RangeResponse::decode(message)?.kvs;
            let [pair] = &pairs[..] else { bail!("a get returned {} keys", pairs.len()) };
            let pair = KeyValue::decode(pair.clone())?;
            ensure!(
                pair.key == READ_KEY && pair.value == VALUE_BYTES[..],
                "a get returned {pair:?}"
            );
        }
    }
    Ok(())
}

/// Removes the first frame from `input`, with its header. Returns `None` if it is incomplete.
fn next_frame(input: &mut BytesMut) -> Option<Bytes> {
    let length = FRAME_HEADER_BYTES + input.get(..3)?.get_uint(3) as usize;
    (input.len() >= length).then(|| input.split_to(length).freeze())
}

fn put_frame(output: &mut Vec<u8>, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
    output.put_uint(payload.len() as u64, 3);
    output.put_slice(&[kind, flags]);
    output.put_u32(stream);
    output.put_slice(payload);
}

/// Encodes a message with its gRPC prefix.
fn with_prefix(message: &impl Message) -> Result<Vec<u8>> {
    let length = message.encoded_len();
    let mut framed = Vec::with_capacity(GRPC_PREFIX_BYTES + length);
    framed.put_u8(0);
    framed.put_u32(u32::try_from(length)?);
    message.encode(&mut framed)?;
    Ok(framed)
}

/// Encodes header fields as literals that the server adds to its dynamic table.
fn literal_fields(fields: &[(&str, &str)]) -> Vec<u8> {
    let mut block = Vec::new();
    for (name, value) in fields {
        block.push(0x40);
        for text in [name, value] {
            block.push(text.len().min(127) as u8);
            // HPACK continues a long length in the format of a protobuf varint.
            if let Some(rest) = text.len().checked_sub(127) {
                prost::encoding::encode_varint(rest as u64, &mut block);
            }
            block.put_slice(text.as_bytes());
        }
    }
    block
}
