//! Reads a stream of the JSON gateway as the simplest clients do: each chunk or frame is parsed on its own.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use crate::member::Member;
use crate::wait::LONG_DEADLINE;

/// The first byte of a WebSocket frame that holds a whole text message.
const WHOLE_TEXT: u8 = 0x81;

/// The protocol that carries a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// HTTP/1.1 with chunks.
    Http,
    /// WebSocket.
    WebSocket,
}

/// An open stream, which reads from its socket only on request.
#[derive(Debug)]
pub struct JsonStream {
    socket: BufReader<TcpStream>,
    protocol: Protocol,
}

impl JsonStream {
    /// Sends `request` to `path`, and reads the response's headers.
    pub async fn open(
        member: &Member,
        protocol: Protocol,
        path: &str,
        request: &str,
    ) -> Result<Self> {
        let mut socket = BufReader::new(TcpStream::connect(member.client_address()).await?);
        let length = u16::try_from(request.len())?;
        let head = match protocol {
            Protocol::Http => format!(
                "POST {path} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {length}\r\n\r\n{request}"
            ),
            Protocol::WebSocket => format!(
                "GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
                 Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n"
            ),
        };
        socket.write_all(head.as_bytes()).await?;
        let mut response = String::new();
        while !response.ends_with("\r\n\r\n") {
            ensure!(
                timeout(LONG_DEADLINE, socket.read_line(&mut response)).await?? > 0,
                "{response}"
            );
        }
        if protocol == Protocol::WebSocket {
            // A 16-bit length follows, and a mask of zeros.
            let [high, low] = length.to_be_bytes();
            let header = [WHOLE_TEXT, 0xfe, high, low, 0, 0, 0, 0];
            socket.write_all(&[&header, request.as_bytes()].concat()).await?;
        }
        Ok(JsonStream { socket, protocol })
    }

    /// Returns the next chunk or frame.
    pub async fn next(&mut self) -> Result<Vec<u8>> {
        let mut bytes = vec![0; timeout(LONG_DEADLINE, self.read_length()).await??];
        timeout(LONG_DEADLINE, self.socket.read_exact(&mut bytes)).await??;
        self.read_end().await?;
        Ok(bytes)
    }

    /// Waits until the next chunk or frame has begun to arrive.
    pub async fn wait_for_data(&mut self) -> Result<()> {
        timeout(LONG_DEADLINE, self.socket.fill_buf()).await??;
        Ok(())
    }

    /// Like [`Self::next`], at a steady rate.
    pub async fn next_slowly(&mut self, bytes_per_second: usize) -> Result<Vec<u8>> {
        let mut bytes = vec![0; timeout(LONG_DEADLINE, self.read_length()).await??];
        for part in bytes.chunks_mut(bytes_per_second / 10) {
            timeout(LONG_DEADLINE, self.socket.read_exact(part)).await??;
            sleep(Duration::from_millis(100)).await;
        }
        self.read_end().await?;
        Ok(bytes)
    }

    async fn read_end(&mut self) -> Result<()> {
        if self.protocol == Protocol::Http {
            ensure!(self.socket.read_u16().await?.to_be_bytes() == *b"\r\n");
        }
        Ok(())
    }

    async fn read_length(&mut self) -> Result<usize> {
        if self.protocol == Protocol::Http {
            let mut line = String::new();
            self.socket.read_line(&mut line).await?;
            return Ok(usize::from_str_radix(line.trim(), 16)?);
        }
        ensure!(self.socket.read_u8().await? == WHOLE_TEXT, "a frame is not a whole message");
        Ok(match self.socket.read_u8().await? {
            126 => self.socket.read_u16().await?.into(),
            127 => self.socket.read_u64().await?.try_into()?,
            length => length.into(),
        })
    }

    /// Returns the next message. Fails unless it fills exactly one chunk or frame.
    pub async fn message(&mut self) -> Result<Value> {
        let bytes = self.next().await?;
        let message = serde_json::from_slice(&bytes).context("not one whole message")?;
        ensure!(bytes.ends_with(b"\n") == (self.protocol == Protocol::Http), "a wrong line end");
        Ok(message)
    }

    /// Reads watch responses with exactly `count` events.
    pub async fn expect_events(&mut self, mut count: usize) -> Result<()> {
        while count > 0 {
            let message = self.message().await?;
            let events =
                message["result"]["events"].as_array().with_context(|| message.to_string())?;
            count = count.checked_sub(events.len()).context("too many events")?;
        }
        Ok(())
    }
}
