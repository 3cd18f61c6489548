//! A minimal HTTP/1.1 client that overwrites one key again and again on one connection.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use anyhow::{Context, Result, ensure};
use base64::prelude::{BASE64_STANDARD, Engine};
use hdrhistogram::Histogram;
use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::time::Instant;

use super::{Run, VALUE_BYTES};
use crate::secure::Socket;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Route {
    /// etcd's JSON gateway.
    Json,
    /// `/v1/kv`.
    Rest,
    /// `/v1/kv`, with a put that renews the key's time to live.
    RestWithTtl,
}

/// Repeats a put until the run ends, and returns the latencies. Fails at the first wrong response.
pub(super) async fn load(socket: Socket, route: Route, run: Arc<Run>) -> Result<Histogram<u64>> {
    let key = format!("key/{:04}", run.next_key.fetch_add(1, Ordering::Relaxed));
    let request = request(&socket, route, &key);
    let mut stream = BufReader::new(socket.stream);
    let mut latencies = Histogram::new(3)?;
    let mut sent = Instant::now();
    while sent < run.end {
        stream.write_all(&request).await?;
        stream.flush().await?;
        let body = read_response(&mut stream).await?;
        ensure!(body.contains("\"revision\""), "a put returned {body}");
        let answered = Instant::now();
        run.record(&mut latencies, sent, answered)?;
        sent = answered;
    }
    Ok(latencies)
}

fn request(socket: &Socket, route: Route, key: &str) -> Vec<u8> {
    let (target, body) = match route {
        Route::Json => {
            let pair = serde_json::json!({
                "key": BASE64_STANDARD.encode(key),
                "value": BASE64_STANDARD.encode(VALUE_BYTES),
            });
            ("POST /v3/kv/put".to_owned(), pair.to_string().into_bytes())
        }
        Route::Rest => (format!("PUT /v1/kv/{key}"), VALUE_BYTES.to_vec()),
        Route::RestWithTtl => (format!("PUT /v1/kv/{key}?ttl=60"), VALUE_BYTES.to_vec()),
    };
    let mut head = format!("{target} HTTP/1.1\r\nHost: {}\r\n", socket.address);
    if let Some(token) = &socket.token {
        head.push_str(&format!("Authorization: {token}\r\n"));
    }
    head.push_str(&format!("Content-Length: {}\r\n\r\n", body.len()));
    [head.into_bytes(), body].concat()
}

/// Returns the body of the next response. Fails unless its status is 200.
async fn read_response(stream: &mut (impl AsyncBufRead + Unpin)) -> Result<String> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        ensure!(stream.read_line(&mut head).await? > 0, "the server closed the connection");
    }
    ensure!(head.starts_with("HTTP/1.1 200 "), "a put failed: {head}");
    let mut fields = head.lines().filter_map(|line| line.split_once(": "));
    let length = fields.find(|(name, _)| name.eq_ignore_ascii_case("content-length"));
    let mut body = vec![0; length.context("a response has no Content-Length")?.1.parse()?];
    stream.read_exact(&mut body).await?;
    Ok(String::from_utf8(body)?)
}
