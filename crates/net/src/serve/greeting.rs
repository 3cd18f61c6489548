//! Recognises the protocol of a connection by its first bytes.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http::Uri;
use kvd_http2::PREFACE;
use tokio::io::{AsyncRead, AsyncReadExt};
use tracing::debug;

use super::pending::PendingConnectionGuard;
use super::stop::ShutdownSignals;

/// The first two bytes of a TLS handshake record: its content type and major version (RFC 8446, section 5.1).
const TLS_HANDSHAKE_PREFIX: [u8; 2] = [0x16, 0x03];

/// The start of the path is expected within this many bytes of an HTTP/1 request.
const PATH_START_BYTES_MAX: usize = 512;

/// The protocol that a client speaks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DetectedProtocol {
    Http1,
    Http2,
    Tls,
    Unknown,
}

/// Reads until the protocol is known, and returns it with the bytes that were read. Returns `None` if the
/// connection closes, times out, must make room for newer connections, or begins to shut down.
pub(super) async fn detect_protocol(
    stream: &mut (impl AsyncRead + Unpin),
    timeout: Duration,
    stop: &ShutdownSignals,
    pending_guard: &PendingConnectionGuard,
) -> Option<(DetectedProtocol, Bytes)> {
    let sniffed = tokio::select! {
        sniffed = tokio::time::timeout(timeout, read_protocol_prefix(stream)) => sniffed,
        () = stop.drain.cancelled() => return None,
        () = pending_guard.wait_for_eviction() => {
            debug!("connection closed to make room for newer ones: it sent no data");
            return None;
        }
    };
    match sniffed {
        Ok(Ok(greeting)) => return Some(greeting),
        Ok(Err(error)) => debug!(%error, "connection ended before its first request"),
        Err(_) => debug!("connection closed: it sent no data in time"),
    }
    None
}

async fn read_protocol_prefix(
    stream: &mut (impl AsyncRead + Unpin),
) -> std::io::Result<(DetectedProtocol, Bytes)> {
    let mut first_bytes = BytesMut::with_capacity(4096);
    loop {
        if stream.read_buf(&mut first_bytes).await? == 0 {
            return Err(std::io::ErrorKind::UnexpectedEof.into());
        }
        if let Some(protocol) = protocol_from_prefix(&first_bytes)
            && (protocol != DetectedProtocol::Http1 || shows_path(&first_bytes))
        {
            return Ok((protocol, first_bytes.freeze()));
        }
    }
}

/// Returns the protocol of a connection that starts with `first_bytes`, or `None` if more bytes are needed.
fn protocol_from_prefix(first_bytes: &[u8]) -> Option<DetectedProtocol> {
    let compared_length = first_bytes.len().min(PREFACE.len());
    if first_bytes[..compared_length] == PREFACE[..compared_length] {
        return (compared_length == PREFACE.len()).then_some(DetectedProtocol::Http2);
    }
    let compared_length = first_bytes.len().min(TLS_HANDSHAKE_PREFIX.len());
    if first_bytes[..compared_length] == TLS_HANDSHAKE_PREFIX[..compared_length] {
        return (compared_length == TLS_HANDSHAKE_PREFIX.len()).then_some(DetectedProtocol::Tls);
    }
    // An HTTP/1 request begins with a method. A lower-case method is invalid, but should still get an error
    // response.
    Some(if first_bytes[0].is_ascii_alphabetic() {
        DetectedProtocol::Http1
    } else {
        DetectedProtocol::Unknown
    })
}

/// Returns true if `first_bytes` suffice for [`is_v1_request`], or cannot begin a valid request.
fn shows_path(first_bytes: &[u8]) -> bool {
    let mut separators = first_bytes.iter().filter(|byte| !byte.is_ascii_graphic());
    first_bytes.len() >= PATH_START_BYTES_MAX
        || separators.next().is_some_and(|byte| *byte != b' ')
        || separators.next().is_some()
}

/// Returns true if `first_bytes` begin an HTTP/1 request for one of kvd's own routes.
pub(super) fn is_v1_request(first_bytes: &[u8]) -> bool {
    let target = first_bytes.split(|byte| !byte.is_ascii_graphic()).nth(1).unwrap_or_default();
    Uri::try_from(target).is_ok_and(|uri| uri.path().split('/').nth(1) == Some("v1"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_bytes_show_the_protocol() {
        for (read, protocol) in [
            (&b"P"[..], None),
            (b"PRI * HTTP/2.0\r\n\r\nSM", None),
            (PREFACE, Some(DetectedProtocol::Http2)),
            (b"POST / HTTP/1.1", Some(DetectedProtocol::Http1)),
            (b"\x16", None),
            (b"\x16\x03\x01\x02", Some(DetectedProtocol::Tls)),
            (b"\x16\x04", Some(DetectedProtocol::Unknown)),
            (b"put", Some(DetectedProtocol::Http1)),
            (b"\x00", Some(DetectedProtocol::Unknown)),
        ] {
            assert_eq!(protocol_from_prefix(read), protocol, "{read:?}");
        }
    }
}
