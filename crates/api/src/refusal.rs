//! The reasons why a running member refuses all calls of a peer.
//!
//! A refusal proves that the refusing member is alive, so tools must not advise treating that member as lost.

use tonic::Status;
use tonic::metadata::MetadataValue;

/// The metadata that contains a refusal's [label](PeerRefusal::label).
const LABEL_HEADER: &str = "kvd-refusal";

/// The reason why a member refuses a peer. Releases up to 0.7.0 and status reports identify the reason only
/// by a fragment of the error message, so those fragments must not change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerRefusal {
    /// The two members began with different data, or a restore or `--force-new-cluster` separates them.
    OtherOrigin,
    /// The two members have different cluster IDs.
    OtherCluster,
    /// The call reached a different member from the one that it was meant for.
    OtherMember,
    /// The caller's version of kvd is too old for the protocol that the cluster uses.
    BelowLevel,
    /// The caller was removed from the cluster.
    Removed,
}

impl PeerRefusal {
    /// All reasons.
    pub const ALL: [PeerRefusal; 5] = [
        PeerRefusal::OtherOrigin,
        PeerRefusal::OtherCluster,
        PeerRefusal::OtherMember,
        PeerRefusal::BelowLevel,
        PeerRefusal::Removed,
    ];

    /// Adds this reason to `status`, for [`PeerRefusal::of`].
    pub fn attach_to(self, mut status: Status) -> Status {
        status.metadata_mut().insert(LABEL_HEADER, MetadataValue::from_static(self.label()));
        status
    }

    /// Decodes a peer's error. Returns `None` if it is not a refusal that this release knows.
    pub fn of(status: &Status) -> Option<PeerRefusal> {
        match status.metadata().get(LABEL_HEADER) {
            Some(label) => PeerRefusal::ALL.into_iter().find(|it| label == it.label()),
            None => PeerRefusal::from_message(status.message()),
        }
    }

    /// Decodes a peer's error message. Returns `None` if it is not a refusal.
    pub fn from_message(message: &str) -> Option<PeerRefusal> {
        PeerRefusal::ALL.into_iter().find(|it| message.contains(it.identifying_phrase()))
    }

    fn identifying_phrase(self) -> &'static str {
        match self {
            PeerRefusal::OtherOrigin => "was restored from a different state",
            PeerRefusal::OtherCluster => "is not this cluster's",
            PeerRefusal::OtherMember => "is trying to reach member",
            PeerRefusal::BelowLevel => "but the cluster uses level",
            PeerRefusal::Removed => "has been permanently removed from the cluster",
        }
    }

    /// Returns the label in metrics and on the wire.
    pub fn label(self) -> &'static str {
        match self {
            PeerRefusal::OtherOrigin => "other_origin",
            PeerRefusal::OtherCluster => "other_cluster",
            PeerRefusal::OtherMember => "other_member",
            PeerRefusal::BelowLevel => "below_level",
            PeerRefusal::Removed => "removed",
        }
    }

    /// Explains the refusal to an operator. Show this text instead of the peer's own error message, because
    /// in kvd 0.4.0 and earlier that message gives the misleading advice to restore all members.
    pub fn reason(self) -> &'static str {
        match self {
            PeerRefusal::OtherOrigin => {
                "one side was restored from a different state, started empty or forced a new cluster, so \
                 their data differs"
            }
            PeerRefusal::OtherCluster => "the two sides have different cluster IDs",
            PeerRefusal::OtherMember => "a member with another ID answers at the peer URL",
            PeerRefusal::BelowLevel => "the caller's version of kvd is too old for the cluster",
            PeerRefusal::Removed => "the caller was removed from the cluster",
        }
    }
}
