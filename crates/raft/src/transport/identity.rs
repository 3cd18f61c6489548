//! Metadata with the sender and the receiver. It is on every request and is checked first.
//!
//! | key | value |
//! |---|---|
//! | `kvd-cluster-id` | the sender's cluster ID, in hexadecimal |
//! | `kvd-from` | the sender's member ID, in hexadecimal |
//! | `kvd-to` | the receiver's member ID, in hexadecimal |
//! | `kvd-level` | the highest protocol level that the sender supports; absent for 0 |
//! | `kvd-origin` | the hash of the state that the sender began with; 0 if empty; absent if unknown |
//! | `kvd-incarnation` | its [incarnation](crate::incarnation), in hexadecimal: `RESTORED.FORCED` |
//! | `kvd-evidence-bin` | what the sender has [seen the receiver store](super::evidence), if anything |

use kvd_api::pb::kvdpeerpb as pb;
use kvd_api::refusal::PeerRefusal;
use kvd_base::ids::MemberId;
use prost::Message;
use tonic::metadata::{MetadataMap, MetadataValue};

use crate::incarnation::{CurrentIncarnation, Incarnation, Provenance};
use crate::planted::Bug;

const CLUSTER: &str = "kvd-cluster-id";
/// The header with the sender's member ID. Every request from a peer carries it.
pub const SENDER_HEADER: &str = "kvd-from";
const TO: &str = "kvd-to";
const ORIGIN: &str = "kvd-origin";
const INCARNATION: &str = "kvd-incarnation";
const LEVEL: &str = "kvd-level";
const EVIDENCE: &str = "kvd-evidence-bin";

/// The IDs that identify this member and its cluster in requests between peers.
#[derive(Clone)]
pub(crate) struct Identity {
    pub(crate) cluster_id: u64,
    pub(crate) member_id: MemberId,
    pub(crate) origin: Option<u64>,
    pub(crate) incarnation: CurrentIncarnation,
}

/// The metadata of the requests to one peer.
#[derive(Clone)]
pub(crate) struct Headers {
    identity: Identity,
    /// The part that never changes.
    fixed: MetadataMap,
}

impl Headers {
    /// Returns the metadata for a request that is sent now.
    pub(crate) fn current(&self) -> MetadataMap {
        let mut metadata = self.fixed.clone();
        if let Some(Incarnation { restored, forced }) = self.identity.provenance().incarnation {
            let value = MetadataValue::try_from(format!("{restored:x}.{forced:x}"));
            metadata.insert(INCARNATION, value.expect("hexadecimal digits are ASCII"));
        }
        metadata
    }
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Refusal {
    #[error("the request does not name its cluster, sender and receiver")]
    Anonymous,
    #[error("cluster id {theirs:x} of member {from:x} is not this cluster's {ours:x}")]
    OtherCluster { from: MemberId, ours: u64, theirs: u64 },
    #[error("member {from:x} is trying to reach member {to:x}, but this is member {ours:x}")]
    OtherMember { from: MemberId, to: MemberId, ours: MemberId },
    #[error(
        "member {from:x} supports protocol level {theirs}, but the cluster uses level {ours}: update kvd on \
         that member"
    )]
    BelowLevel { from: MemberId, ours: u32, theirs: u32 },
    #[error(
        "member {from:x} was restored from a different state than this member, or one of them was started \
         empty or has forced a new cluster, so their data differs"
    )]
    OtherOrigin { from: MemberId },
}

impl Refusal {
    /// Returns the error for the refused peer.
    pub(crate) fn to_status(&self) -> tonic::Status {
        let status = kvd_api::error::peer_refused(self.to_string());
        let reason = match self {
            Refusal::Anonymous => return status,
            Refusal::OtherCluster { .. } => PeerRefusal::OtherCluster,
            Refusal::OtherMember { .. } => PeerRefusal::OtherMember,
            Refusal::BelowLevel { .. } => PeerRefusal::BelowLevel,
            Refusal::OtherOrigin { .. } => PeerRefusal::OtherOrigin,
        };
        reason.attach_to(status)
    }
}

impl Identity {
    /// Returns the metadata of the requests to member `to`.
    pub(crate) fn headers(&self, to: MemberId) -> Headers {
        let mut metadata = MetadataMap::new();
        for (key, id) in [(CLUSTER, self.cluster_id), (SENDER_HEADER, self.member_id.0), (TO, to.0)]
        {
            let value = MetadataValue::try_from(format!("{id:x}"));
            metadata.insert(key, value.expect("hexadecimal digits are ASCII"));
        }
        metadata.insert(LEVEL, kvd_api::PROTOCOL_LEVEL.into());
        if let Some(origin) = self.origin {
            metadata.insert(ORIGIN, origin.into());
        }
        Headers { identity: self.clone(), fixed: metadata }
    }

    pub(crate) fn provenance(&self) -> Provenance {
        let is_ignored = Bug::IgnoredIncarnation.is_planted();
        let incarnation = if is_ignored { None } else { (self.incarnation)() };
        Provenance { origin: self.origin, incarnation }
    }

    /// Returns the sender's member ID if the request is meant for this member of this cluster.
    pub(crate) fn check(&self, metadata: &MetadataMap) -> Result<MemberId, Refusal> {
        let theirs = read_id(metadata, CLUSTER)?;
        let from = MemberId(read_id(metadata, SENDER_HEADER)?);
        let to = MemberId(read_id(metadata, TO)?);
        if theirs != self.cluster_id {
            return Err(Refusal::OtherCluster { from, ours: self.cluster_id, theirs });
        }
        if to != self.member_id {
            return Err(Refusal::OtherMember { from, to, ours: self.member_id });
        }
        Ok(from)
    }
}

/// Returns what the sender says about its data. An unreadable value counts as absent.
pub(crate) fn read_provenance(metadata: &MetadataMap) -> Provenance {
    let origin = metadata.get(ORIGIN).and_then(|value| value.to_str().ok()?.parse().ok());
    let incarnation = metadata.get(INCARNATION).and_then(|value| {
        let (restored, forced) = value.to_str().ok()?.split_once('.')?;
        Some(Incarnation {
            restored: u64::from_str_radix(restored, 16).ok()?,
            forced: u64::from_str_radix(forced, 16).ok()?,
        })
    });
    Provenance { origin, incarnation }
}

pub(crate) fn add_evidence(metadata: &mut MetadataMap, evidence: pb::Evidence) {
    metadata.insert_bin(EVIDENCE, MetadataValue::from_bytes(&evidence.encode_to_vec()));
}

/// Returns `None` if the request carries no readable evidence.
pub(crate) fn read_evidence(metadata: &MetadataMap) -> Option<pb::Evidence> {
    pb::Evidence::decode(metadata.get_bin(EVIDENCE)?.to_bytes().ok()?).ok()
}

fn read_id(metadata: &MetadataMap, key: &str) -> Result<u64, Refusal> {
    let text = metadata.get(key).and_then(|value| value.to_str().ok());
    text.and_then(|text| u64::from_str_radix(text, 16).ok()).ok_or(Refusal::Anonymous)
}

/// Refuses a request if its sender, `from`, runs a version of kvd that is too old for the cluster. `ours` is
/// the protocol level that the cluster uses.
pub(crate) fn check_level(
    metadata: &MetadataMap,
    from: MemberId,
    ours: u32,
) -> Result<(), Refusal> {
    let text = metadata.get(LEVEL).and_then(|value| value.to_str().ok());
    match text.and_then(|text| text.parse().ok()).unwrap_or(0) {
        theirs if theirs < ours => Err(Refusal::BelowLevel { from, ours, theirs }),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    fn identity(cluster_id: u64, member_id: u64) -> Identity {
        let incarnation = Arc::new(|| None);
        Identity { cluster_id, member_id: MemberId(member_id), origin: None, incarnation }
    }

    #[test]
    fn only_this_member_of_this_cluster_is_reached() {
        let one = identity(0xc, 1);
        let two = identity(0xc, 2);
        let foreign = identity(0xd, 1);
        assert_eq!(two.check(&one.headers(MemberId(2)).current()), Ok(MemberId(1)));
        let refusal = two.check(&foreign.headers(MemberId(2)).current());
        assert_eq!(
            refusal,
            Err(Refusal::OtherCluster { from: MemberId(1), ours: 0xc, theirs: 0xd })
        );
        let refusal = two.check(&one.headers(MemberId(3)).current());
        assert_eq!(
            refusal,
            Err(Refusal::OtherMember { from: MemberId(1), to: MemberId(3), ours: MemberId(2) })
        );
        assert_eq!(two.check(&MetadataMap::new()), Err(Refusal::Anonymous));
    }

    #[test]
    fn callers_can_decode_each_refusal() {
        let from = MemberId(1);
        let statuses = [
            Refusal::OtherOrigin { from }.to_status(),
            Refusal::OtherCluster { from, ours: 1, theirs: 2 }.to_status(),
            Refusal::OtherMember { from, to: from, ours: from }.to_status(),
            Refusal::BelowLevel { from, ours: 2, theirs: 1 }.to_status(),
            kvd_api::error::peer_removed(),
        ];
        for (status, reason) in statuses.iter().zip(PeerRefusal::ALL) {
            assert_eq!(PeerRefusal::of(status), Some(reason));
            assert_eq!(PeerRefusal::from_message(status.message()), Some(reason));
        }
    }

    #[test]
    fn a_member_below_the_protocol_level_is_refused() {
        let current = identity(0xc, 1).headers(MemberId(2)).current();
        let released = MetadataMap::new();
        assert_eq!(check_level(&released, MemberId(1), 0), Ok(()));
        assert!(check_level(&released, MemberId(1), 1).is_err());
        assert_eq!(check_level(&current, MemberId(1), kvd_api::PROTOCOL_LEVEL), Ok(()));
        assert!(check_level(&current, MemberId(1), kvd_api::PROTOCOL_LEVEL + 1).is_err());
    }
}
