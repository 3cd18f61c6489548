//! A gRPC call's client, its deadline and the framing of its messages.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

/// The address and TLS identity of a connection's client. `kvd` adds this to the extensions of every HTTP
/// request that it accepts, where services read it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerInfo {
    /// The client's address; `None` on a Unix socket.
    pub address: Option<SocketAddr>,
    /// The common name of the client's certificate, if the client presented one and it was verified.
    pub common_name: Option<Arc<str>>,
    /// True if the client presented a verified certificate, with or without a common name.
    pub has_certificate: bool,
    /// True if the connection uses TLS.
    pub tls: bool,
    /// True if the request came through the HTTP gateway.
    pub gateway: bool,
    /// True if the common name of the client's certificate may log a user in, although the request came
    /// through the HTTP gateway. As in etcd, this is false for gateway paths under `/v3`.
    pub logs_in_by_certificate: bool,
    /// Size up to which the gateway needs a watch response in one piece, in bytes.
    pub joined_bytes_max: usize,
    /// A sequence number that distinguishes connections without an address, such as those on a Unix socket.
    pub serial: u32,
}

impl PeerInfo {
    /// Returns the `PeerInfo` for a newly accepted connection from `address`, with a new serial number.
    pub fn for_new_connection(address: Option<SocketAddr>) -> PeerInfo {
        static SERIAL: AtomicU32 = AtomicU32::new(1);
        PeerInfo { address, serial: SERIAL.fetch_add(1, Ordering::Relaxed), ..PeerInfo::default() }
    }
}

/// Within the process, a large response travels through a stream as several pieces. This one-byte marker is
/// sent before the first piece and after the last. It cannot be mistaken for a message, because no protobuf
/// field has the number 0.
///
/// Only a response that ends with a repeated field, such as `kvs`, is split. Each piece is a valid protobuf
/// message: the first contains all other fields, and each later one contains some items of the repeated
/// field.
pub const SPLIT_RESPONSE_MARKER: &[u8] = &[0];

/// Size of the prefix of a gRPC message: one byte for compression and four for the length.
pub const GRPC_PREFIX_BYTES: usize = 5;

/// Returns the prefix of an uncompressed gRPC message. Returns `None` if the message is longer than 4 GiB,
/// which gRPC does not allow.
pub fn grpc_prefix(message_len: u64) -> Option<[u8; GRPC_PREFIX_BYTES]> {
    let [a, b, c, d] = u32::try_from(message_len).ok()?.to_be_bytes();
    Some([0, a, b, c, d])
}

/// Reads the value of `grpc-timeout`: up to eight digits and a unit.
pub fn parse_timeout(value: &[u8]) -> Option<Duration> {
    let (unit, digits) = value.split_last()?;
    if digits.is_empty() || digits.len() > 8 {
        return None;
    }
    let mut number = 0;
    for digit in digits {
        let digit = digit.is_ascii_digit().then(|| digit - b'0')?;
        number = number * 10 + u64::from(digit);
    }
    Some(match unit {
        b'H' => Duration::from_secs(number * 3600),
        b'M' => Duration::from_secs(number * 60),
        b'S' => Duration::from_secs(number),
        b'm' => Duration::from_millis(number),
        b'u' => Duration::from_micros(number),
        b'n' => Duration::from_nanos(number),
        _ => return None,
    })
}

/// Waits for `outcome`, but no longer than `deadline`. After it, none of the call's writes is sent.
///
/// Fails with the call's own error, or with [`deadline_exceeded`](crate::error::deadline_exceeded).
#[cfg(feature = "server")]
pub async fn with_deadline<T>(
    deadline: Option<tokio::time::Instant>,
    outcome: impl Future<Output = Result<T, tonic::Status>>,
) -> Result<T, tonic::Status> {
    let Some(deadline) = deadline else {
        return outcome.await;
    };
    let mut interest = crate::interest::Interest::current();
    interest.deadline = Some(interest.deadline.map_or(deadline, |outer| outer.min(deadline)));
    match tokio::time::timeout_at(deadline, interest.scope(outcome)).await {
        // A write can be dropped for its deadline just before the timer fires.
        Ok(Err(status))
            if status.code() == tonic::Code::Unavailable
                && deadline <= tokio::time::Instant::now() =>
        {
            Err(crate::error::deadline_exceeded())
        }
        Ok(outcome) => outcome,
        Err(_) => Err(crate::error::deadline_exceeded()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeouts_are_up_to_eight_digits_and_a_unit() {
        assert_eq!(parse_timeout(b"5S"), Some(Duration::from_secs(5)));
        assert_eq!(parse_timeout(b"99999999H"), Some(Duration::from_secs(99_999_999 * 3600)));
        assert_eq!(parse_timeout(b"20m"), Some(Duration::from_millis(20)));
        for bad in ["", "S", "5", "5x", "123456789S", "-1S", "1.5S", "5\u{e9}"] {
            assert_eq!(parse_timeout(bad.as_bytes()), None, "{bad:?}");
        }
    }
}
