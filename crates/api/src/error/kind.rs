//! Classifies the error of a call, so that other code can decide by type.
//!
//! etcd's protocol gives an error only a coarse gRPC code and a text, so the text has to be read once. It may
//! quote a user's key, which is why errors are recognised by their beginning wherever possible.

use std::cmp::Reverse;

use tonic::Code;

use super::{
    ANSWER_EXCEEDS_MEMORY_MESSAGE, NO_PASSWORD_MESSAGE, NotServingReason, WATCH_ENDED_PREFIX,
    WireError,
};
use crate::health::VERIFICATION_OOM_MESSAGE;
use crate::quota::is_oversized_write;

const INTERRUPTIONS: [&str; 3] = ["timed out", "deadline exceeded", "canceled"];

/// The cause of a failed call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ErrorKind {
    /// An error that etcd's clients recognise, possibly followed by details.
    Wire(WireError),
    /// A prefix has reached its quota.
    QuotaFull,
    /// A single write is larger than a prefix's whole history quota.
    WriteExceedsQuota,
    /// The response would not fit into the member's memory.
    AnswerExceedsMemory,
    /// A backup verification would not fit into the member's memory.
    VerificationExceedsMemory,
    /// A gRPC message exceeds its receiver's size limit.
    MessageTooLong,
    /// The stream ended in the middle of a message. tonic reports this instead of the server's status.
    TruncatedMessage,
    /// A password was given for a user who has none.
    NoPassword,
    /// The process is running, but cannot act as a member.
    NotServing(NotServingReason),
    /// One of kvd's own services was called on etcd.
    ServerIsEtcd,
    /// etcd stopped waiting for the request, and passed on Go's error without a gRPC code.
    Interrupted,
    /// Any other error.
    Other,
}

impl ErrorKind {
    /// Classifies a gRPC status, or the reason for which a watch was cancelled.
    pub fn of(code: Code, message: &str) -> ErrorKind {
        let message = strip_watch_prefix(message).unwrap_or(message);
        match leading_wire_error(message) {
            Some(WireError::NoSpace) if is_oversized_write(message) => Self::WriteExceedsQuota,
            Some(error @ WireError::NoSpace) if message != error.message() => Self::QuotaFull,
            Some(error) => Self::Wire(error),
            None => Self::outside_table(code, message),
        }
    }

    /// Returns true if the server stopped waiting for the request, which may still take effect.
    pub fn is_interruption(self) -> bool {
        matches!(
            self,
            Self::Interrupted
                | Self::Wire(
                    WireError::Timeout
                        | WireError::TimeoutDueToLeaderFail
                        | WireError::TimeoutDueToConnectionLost
                        | WireError::TimeoutWaitAppliedIndex
                        | WireError::TimeoutLeaderTransfer
                        | WireError::ContextDeadlineExceeded
                        | WireError::RequestCanceled
                        | WireError::WatchCanceled
                        | WireError::LeaderChanged
                        | WireError::ServerStopped
                )
        )
    }

    fn outside_table(code: Code, message: &str) -> ErrorKind {
        match code {
            Code::Unimplemented if message.starts_with("unknown service kvdpb.") => {
                Self::ServerIsEtcd
            }
            Code::ResourceExhausted if message.starts_with("grpc: received message ") => {
                Self::MessageTooLong
            }
            Code::Internal if message.starts_with("Unexpected EOF decoding") => {
                Self::TruncatedMessage
            }
            Code::Unknown if INTERRUPTIONS.iter().any(|text| message.contains(text)) => {
                Self::Interrupted
            }
            _ if message == ANSWER_EXCEEDS_MEMORY_MESSAGE => Self::AnswerExceedsMemory,
            _ if message == NO_PASSWORD_MESSAGE => Self::NoPassword,
            _ if message.contains(VERIFICATION_OOM_MESSAGE) => Self::VerificationExceedsMemory,
            _ => NotServingReason::from_message(message).map_or(Self::Other, Self::NotServing),
        }
    }
}

/// Skips to the error inside [`watch_ended`](super::watch_ended), or inside the reason of a refused watch,
/// which has the form in which Go prints a gRPC status.
fn strip_watch_prefix(message: &str) -> Option<&str> {
    let (_, text) = match message.strip_prefix(WATCH_ENDED_PREFIX) {
        Some(rest) => rest.split_once('(')?,
        None => message.strip_prefix("rpc error: code = ")?.split_once(" desc = ")?,
    };
    Some(text)
}

/// Returns the longest match, because some texts begin with another error's text.
fn leading_wire_error(message: &str) -> Option<WireError> {
    WireError::ALL
        .iter()
        .copied()
        .filter(|error| message.starts_with(error.message()))
        .min_by_key(|error| Reverse(error.message().len()))
}

#[cfg(test)]
mod tests;
