//! The messages by which a process joins a running cluster.

use serde::{Deserialize, Serialize};

/// A request to the leader to be added: `POST /autopilot/join` on the peer port.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct JoinRequest {
    /// `--initial-cluster-token`.
    pub token: String,
    /// The cluster's ID, in hexadecimal.
    pub cluster_id: String,
    /// The name of the new member.
    pub name: String,
    /// Its URLs for peers.
    pub peer_urls: Vec<String>,
    /// Random number that identifies its disk.
    pub nonce: String,
    /// The highest protocol level that it supports.
    pub protocol_level: u32,
}

/// The response to a [`JoinRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "result", rename_all = "snake_case")]
pub enum JoinReply {
    /// The process is a member and may start.
    Member {
        /// The cluster's ID, in hexadecimal.
        cluster_id: String,
        /// The member's ID, in hexadecimal.
        member_id: String,
    },
    /// Ask again later.
    Wait {
        /// The reason.
        reason: String,
    },
    /// Refused until an operator changes something.
    Refused {
        /// The reason.
        reason: String,
    },
    /// This disk was a member before. The process must begin again with an empty disk and another
    /// nonce.
    Renew,
}
