//! Asks other members for a hash of their data, over the peer port.

use std::time::Duration;

use kvd_api::pb::kvdpeerpb::integrity_client::IntegrityClient;
use kvd_api::pb::kvdpeerpb::{HashKvPeerReply, HashKvPeerRequest, HashOutcome};
use kvd_base::ids::MemberId;
use kvd_base::tasks;
use kvd_mvcc::HashKv;
use kvd_mvcc::Store;
use kvd_state::apply;
use kvd_state::error::Result;

use super::tally::{PeerHash, Refusal};
use crate::limits;
use crate::replica::context::MemberContext;

/// Asks all other members for their hash at the revision of `own_hash`, in parallel.
pub(super) async fn hashes(member: &MemberContext, own_hash: &HashKv) -> Result<Vec<PeerHash>> {
    let revision = own_hash.revision;
    let members = apply::members(&member.store)?;
    let others =
        members.into_iter().map(|member| MemberId(member.id)).filter(|id| *id != member.member_id);
    let hashing = Duration::from_secs(member.store.size() / limits::HASHED_BYTES_PER_SECOND);
    let limit = member.config.request_timeout() + hashing;
    let requests = others.map(|id| async move {
        let answer = tokio::time::timeout(limit, ask(member, id, own_hash))
            .await
            .unwrap_or_else(|_| Err(Refusal::Silent("no answer in time".to_owned())));
        if let Err(refusal) = &answer {
            tracing::warn!(
                peer = format!("{id:x}"),
                revision,
                ?refusal,
                "a peer returned no hash of its data"
            );
        }
        PeerHash { id, answer }
    });
    Ok(tasks::join_all(requests).await)
}

async fn ask(member: &MemberContext, to: MemberId, own_hash: &HashKv) -> Result<HashKv, Refusal> {
    let peer =
        member.node.peer(to).ok_or_else(|| Refusal::Silent("not known as a peer".to_owned()))?;
    let request = HashKvPeerRequest {
        address: Some(member.address(to)),
        revision: own_hash.revision,
        reads_has_keys: true,
    };
    let reply = async { IntegrityClient::new(peer.accepted().await?).hash_kv(request).await }
        .await
        .map_err(|status| Refusal::Silent(status.message().to_owned()))?
        .into_inner();
    match reply.outcome() {
        HashOutcome::HashMade
            if reply.hash != own_hash.hash && may_differ(&member.store, own_hash, &reply) =>
        {
            Err(Refusal::Incomparable)
        }
        HashOutcome::HashMade => Ok(HashKv {
            hash: reply.hash,
            compact_revision: reply.compact_revision,
            revision: reply.hash_revision,
            current_revision: reply.current_revision,
            has_keys: reply.has_keys(),
        }),
        HashOutcome::HashCompacted => Err(Refusal::Compacted),
        HashOutcome::HashFuture => Err(Refusal::Future),
    }
}

/// Returns true if `hash` and the peer's hash can differ although both members are healthy.
fn may_differ(store: &Store, hash: &HashKv, peer: &HashKvPeerReply) -> bool {
    (hash.compact_revision > 0 && !hash.has_keys && !peer.has_keys())
        || peer.has_kept_replaced_key != store.has_kept_replaced_key()
}
