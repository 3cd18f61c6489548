//! A minimal HTTP/1.1 client that shows the bytes that a server sends.

use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use anyhow::{Context, Result};

/// The server's answer.
#[derive(Debug)]
pub struct Reply {
    /// The status code.
    pub status: u16,
    /// The header lines as sent.
    pub headers: String,
    /// The body, with chunking undone.
    pub body: String,
}

impl Reply {
    /// Returns the body as JSON.
    pub fn json(&self) -> Result<serde_json::Value> {
        serde_json::from_str(&self.body).with_context(|| format!("not JSON: {:?}", self.body))
    }
}

/// Sends one request and returns the whole answer. `address` is `HOST:PORT`.
///
/// Times out after ten seconds.
pub fn request(address: &str, method: &str, path: &str, body: &str) -> Result<Reply> {
    request_with(address, method, path, "", body)
}

/// As [`request`], with a form as the body.
pub fn form(address: &str, method: &str, path: &str, body: &str) -> Result<Reply> {
    let kind = "Content-Type: application/x-www-form-urlencoded\r\n";
    request_with(address, method, path, kind, body)
}

/// As [`request`], with more header lines, each ended by `\r\n`.
pub fn request_with(
    address: &str,
    method: &str,
    path: &str,
    headers: &str,
    body: &str,
) -> Result<Reply> {
    request_within(Duration::from_secs(10), address, method, path, headers, body)
}

/// As [`request_with`], but no part of the answer may take longer than `patience`.
pub fn request_within(
    patience: Duration,
    address: &str,
    method: &str,
    path: &str,
    headers: &str,
    body: &str,
) -> Result<Reply> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(patience))?;
    // In one write, because a server that answers before the body has arrived resets the connection.
    let request = format!(
        "{method} {path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\
         {headers}Content-Length: {}\r\n\r\n{body}",
        body.len()
    );
    stream.write_all(request.as_bytes())?;
    let mut bytes = Vec::new();
    let mut buffer = [0; 16 * 1024];
    // Some servers do not close the connection when asked to.
    while !is_whole(&bytes) {
        match stream.read(&mut buffer) {
            Ok(0) => break,
            Ok(read) => bytes.extend_from_slice(&buffer[..read]),
            // A read with a timeout is interrupted when this process is suspended and resumed.
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) => return Err(error.into()),
        }
    }
    parse(&String::from_utf8_lossy(&bytes))
}

/// Sends a GET request.
pub fn get(address: &str, path: &str) -> Result<Reply> {
    request(address, "GET", path, "")
}

/// Sends a POST request.
pub fn post(address: &str, path: &str, body: &str) -> Result<Reply> {
    request(address, "POST", path, body)
}

/// Reports whether an answer that gives its length is complete.
fn is_whole(bytes: &[u8]) -> bool {
    let Some(end) = bytes.windows(4).position(|window| window == b"\r\n\r\n") else {
        return false;
    };
    let head = String::from_utf8_lossy(&bytes[..end]).to_ascii_lowercase();
    let length = head
        .lines()
        .find_map(|line| line.strip_prefix("content-length:"))
        .and_then(|length| length.trim().parse::<usize>().ok());
    length.is_some_and(|length| bytes.len() >= end + 4 + length)
}

fn parse(text: &str) -> Result<Reply> {
    let (headers, body) = text.split_once("\r\n\r\n").context("no end of the headers")?;
    let status = headers.split(' ').nth(1).context("no status")?.parse()?;
    let chunked = headers.to_ascii_lowercase().contains("transfer-encoding: chunked");
    let body = if chunked { unchunk(body)? } else { body.to_owned() };
    Ok(Reply { status, headers: headers.to_owned(), body })
}

fn unchunk(mut rest: &str) -> Result<String> {
    let mut body = String::new();
    loop {
        let (size, after) = rest.split_once("\r\n").context("a chunk without a size")?;
        let size = usize::from_str_radix(size.trim(), 16)?;
        if size == 0 {
            return Ok(body);
        }
        body.push_str(after.get(..size).context("a short chunk")?);
        rest = after.get(size + 2..).context("a chunk without an end")?;
    }
}
