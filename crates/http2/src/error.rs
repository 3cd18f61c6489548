//! Stream and connection errors.

use std::io;

use thiserror::Error;

/// The error code of a RST_STREAM or GOAWAY frame (RFC 9113, section 7).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u32)]
pub enum Reason {
    /// The stream or connection ends without an error.
    NoError = 0,
    /// The peer violated the protocol.
    Protocol = 1,
    /// The server failed.
    Internal = 2,
    /// The peer violated flow control.
    FlowControl = 3,
    /// A frame arrived for a stream that is closed or half-closed.
    StreamClosed = 5,
    /// A frame has the wrong size.
    FrameSize = 6,
    /// The stream was refused before it was processed, so the client may retry it.
    RefusedStream = 7,
    /// The stream is no longer needed.
    Cancel = 8,
    /// A header block could not be decoded, so the HPACK tables are out of sync.
    Compression = 9,
    /// The peer is causing excessive load.
    EnhanceYourCalm = 11,
}

/// The error that ended a connection.
#[derive(Debug, Error)]
pub enum Error {
    /// Reading from or writing to the socket failed.
    #[error("the connection is broken: {0}")]
    Io(#[from] io::Error),
    /// The client violated the protocol.
    #[error("the client broke the HTTP/2 protocol: {what}")]
    Protocol {
        /// The error code in the server's GOAWAY.
        reason: Reason,
        /// A description of the violation.
        what: &'static str,
    },
    /// The client did not answer a ping in time.
    #[error("the client did not answer a ping in time")]
    PingTimeout,
}

impl Error {
    /// Returns a connection error with the code PROTOCOL_ERROR.
    pub(crate) fn protocol(what: &'static str) -> Error {
        Error::new(Reason::Protocol, what)
    }

    /// Returns a connection error with the given code.
    pub(crate) fn new(reason: Reason, what: &'static str) -> Error {
        Error::Protocol { reason, what }
    }
}
