//! The HTTP endpoints of a member: the JSON gateway, probes, metrics, version, and etcd's v2 API.
//!
//! # The life of a JSON request
//!
//! ```text
//! POST /v3/kv/range {"key":"Zm9v"}
//!   access   checks Host and Origin, adds CORS headers, answers OPTIONS
//!   v3       finds the RPC (routes), checks the size of the body
//!   json     JSON -> protobuf, by the descriptors of the protos
//!   call     calls the member's own RPC in process, with the encoded message
//!   json     protobuf -> JSON, one object, or one line per message (v3/lines)
//! {"header":{...},"kvs":[...]}
//! ```
//!
//! The gateway has no code for any message type: a new RPC only needs a row in [`routes`]. It also
//! keeps no state of the store. Besides the [`Rpcs`] it uses the [`Member`] trait.
//!
//! [`client_router`] serves the client port, [`metrics_router`] a port for monitoring only, and
//! [`peer_router`] HTTP requests between members.
//!
//! The v2 API also needs a [`V2`]. The paths under `/v1` are kvd's own. They provide features that etcd's API
//! lacks, and `/v1/kv` serves the keys without base64. `/openapi.json` describes `/v3` and `/v1`.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod access;
mod audit;
mod autopilot;
mod call;
mod early_refusal;
mod error;
mod form;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzzing;
mod json;
mod login;
mod member;
mod metadata;
mod monitoring;
mod openapi;
mod paths;
mod peer;
mod rest;
mod router;
pub mod routes;
mod v1;
mod v2;
mod v3;

pub use autopilot::{
    AutopilotPeer, Waiting, autopilot_peer_router, waiting_peer_router, waiting_router,
};
pub use call::{MemoryReservation, Messages, Rpcs, Stage};
pub use error::http_status;
pub use member::{Check, HttpCall, Member, MemberError, Probe, ProcessStats, Versions};
pub use peer::{FROM_MEMBER, KVD_VERSION};
pub use router::{Options, client_router, metrics_router, peer_router};
pub use v2::{V2, V2Watching};
