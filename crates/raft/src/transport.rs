//! Communication between members: openraft's messages over gRPC, on the peer port.
//!
//! A member has four connections to each peer, so that no message waits behind a large or slow one: appends,
//! control (heartbeats, votes, leadership transfer, probes), snapshots, and forwarded requests (proposals and
//! read indexes). Each is a [`mod@channel`]. It is opened [in advance](client::preconnect), and reopened when
//! it breaks or the peer has restarted. The peer's name is resolved for every attempt ([`Dialer`]).
//!
//! Appends and heartbeats use a stream that stays open ([`append`]). Requests are numbered, many may be in
//! flight, and replies come back in the same order. Leadership confirmations use a separate stream
//! ([`questions`]), as do frequent forwarded requests ([`forwards`]).
//!
//! `Peer` in `proto/peer.proto` is the whole protocol. [`codec`] translates it, [`client`] and
//! [`network`](crate::adapter::network) send requests, and [`peer_service`] handles them. Every request
//! identifies the cluster, the sender and the receiver ([`identity`]), so that a misconfigured member is
//! refused.

/// Maximum size of a message from or to a peer. A larger entry could never be replicated, nor any
/// entry after it. The server limits commands to far less.
pub(crate) const MESSAGE_BYTES_MAX: usize = 576 << 20;

pub(crate) mod append;
pub(crate) mod channel;
pub(crate) mod client;
pub(crate) mod codec;
pub(crate) mod contact;
pub(crate) mod evidence;
pub(crate) mod fork;
pub(crate) mod forwards;
mod handle;
mod hints;
pub(crate) mod identity;
pub mod lookup;
pub(crate) mod loss;
pub(crate) mod notices;
pub(crate) mod peer_service;
pub(crate) mod prober;
pub(crate) mod questions;
pub(crate) mod resolve;
pub(crate) mod round_trip;
pub(crate) mod sender_check;
pub(crate) mod transfers;

pub use channel::{has_stalled, was_not_sent};
pub use handle::PeerHandle;
pub use hints::Hints;
pub use resolve::{Connection, Dialer, Dialing, PlainDialer};
