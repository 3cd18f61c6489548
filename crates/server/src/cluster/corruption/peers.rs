//! Asks other members for a hash of their data, and answers them, over the peer port.

use std::sync::Arc;
use std::time::Duration;

use kvd_api::pb::kvdpeerpb::integrity_client::IntegrityClient;
use kvd_api::pb::kvdpeerpb::integrity_server::{Integrity, IntegrityServer};
use kvd_api::pb::kvdpeerpb::{
    DigestReply, DigestRequest, FetchStoreRequest, HashKvPeerReply, HashKvPeerRequest, HashOutcome,
};
use kvd_base::tasks;
use kvd_mvcc::HashKv;
use kvd_mvcc::Store;
use kvd_state::apply;
use tonic::{Request, Response, Status};

use super::tally::{PeerHash, Refusal};
use crate::cluster::damage::{compare, supply};
use crate::error::{Error, Result};
use crate::limits;
use crate::replica::context::MemberContext;

/// Asks all other members for their hash at the revision of `own_hash`, in parallel.
pub(super) async fn hashes(member: &MemberContext, own_hash: &HashKv) -> Result<Vec<PeerHash>> {
    let revision = own_hash.revision;
    let members = apply::members(&member.store)?;
    let others = members
        .into_iter()
        .map(|member| member.id)
        .filter(|id| *id != member.member_id);
    let hashing = Duration::from_secs(member.store.size() / limits::HASHED_BYTES_PER_SECOND);
    let limit = member.config.request_timeout() + hashing;
    let asking = others.map(|id| async move {
        let answer = tokio::time::timeout(limit, ask(member, id, own_hash))
            .await
            .unwrap_or_else(|_| {
                let why = "no answer in time".to_owned();
                Err(Refusal::Silent(why))
            });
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
    Ok(tasks::join_all(asking).await)
}

async fn ask(member: &MemberContext, to: u64, own_hash: &HashKv) -> Result<HashKv, Refusal> {
    let peer = member
        .node
        .peer(to)
        .ok_or_else(|| Refusal::Silent("not known as a peer".to_owned()))?;
    let request = HashKvPeerRequest {
        address: Some(member.address(to)),
        revision: own_hash.revision,
        reads_has_keys: true,
    };
    let reply = async {
        IntegrityClient::new(peer.accepted().await?)
            .hash_kv(request)
            .await
    }
    .await
    .map_err(|status| Refusal::Silent(status.message().to_owned()))?
    .into_inner();
    match reply.outcome() {
        HashOutcome::HashMade
            if reply.hash != own_hash.hash && may_differ(member, own_hash, &reply) =>
        {
            Err(Refusal::Incomparable)
        }
        HashOutcome::HashMade => Ok(HashKv {
            hash: reply.hash,
            compact_revision: reply.compact_revision,
            revision: reply.hash_revision,
            current_revision: reply.current_revision,
            has_keys: reply.has_keys.unwrap_or(true),
        }),
        HashOutcome::HashCompacted => Err(Refusal::Compacted),
        HashOutcome::HashFuture => Err(Refusal::Future),
    }
}

/// Returns true if a difference between `hash` and a peer's is no reason for an alarm.
fn may_differ(member: &MemberContext, hash: &HashKv, peer: &HashKvPeerReply) -> bool {
    let Some(peer_has_keys) = peer.has_keys else {
        return may_differ_from_older(&member.store, hash);
    };
    (hash.compact_revision > 0 && !hash.has_keys && !peer_has_keys)
        || peer.has_kept_replaced_key != member.store.has_kept_replaced_key()
}

/// The same for a peer of 0.2.0 or earlier.
fn may_differ_from_older(store: &Store, hash: &HashKv) -> bool {
    hash.compact_revision > 0 && (!hash.has_keys || store.may_keep_replaced_key())
}

/// Answers requests of other members for the hash, the digest and the store of this one.
#[derive(Clone)]
pub struct IntegrityService {
    member: Arc<MemberContext>,
}

impl IntegrityService {
    /// Makes the service for the peer port.
    pub fn server(member: Arc<MemberContext>) -> IntegrityServer<IntegrityService> {
        IntegrityServer::new(IntegrityService { member })
    }
}

#[tonic::async_trait]
impl Integrity for IntegrityService {
    type FetchStoreStream = supply::Chunks;

    async fn digest(
        &self,
        request: Request<DigestRequest>,
    ) -> Result<Response<DigestReply>, Status> {
        let DigestRequest { address, index } = request.into_inner();
        self.member.check_address(address.as_ref())?;
        Ok(Response::new(compare::answer(&self.member, index).await?))
    }

    async fn fetch_store(
        &self,
        request: Request<FetchStoreRequest>,
    ) -> Result<Response<supply::Chunks>, Status> {
        Ok(Response::new(
            supply::send(&self.member, request.into_inner()).await?,
        ))
    }

    async fn hash_kv(
        &self,
        request: Request<HashKvPeerRequest>,
    ) -> Result<Response<HashKvPeerReply>, Status> {
        let HashKvPeerRequest {
            address,
            revision,
            reads_has_keys,
        } = request.into_inner();
        self.member.check_address(address.as_ref())?;
        let hash = move |store: &kvd_mvcc::Store| Ok(store.hash_kv(revision)?);
        let hashed = self.member.scan(hash).await;
        let refused = |outcome: HashOutcome| HashKvPeerReply {
            outcome: outcome.into(),
            ..HashKvPeerReply::default()
        };
        Ok(Response::new(match hashed {
            Ok(hash) if !reads_has_keys && may_differ_from_older(&self.member.store, &hash) => {
                refused(HashOutcome::HashCompacted)
            }
            Ok(hash) => HashKvPeerReply {
                outcome: HashOutcome::HashMade.into(),
                hash: hash.hash,
                compact_revision: hash.compact_revision,
                hash_revision: hash.revision,
                current_revision: hash.current_revision,
                has_keys: Some(hash.has_keys),
                has_kept_replaced_key: self.member.store.has_kept_replaced_key(),
            },
            Err(Error::Store(kvd_mvcc::Error::Compacted { .. })) => {
                refused(HashOutcome::HashCompacted)
            }
            Err(Error::Store(kvd_mvcc::Error::FutureRevision { .. })) => {
                refused(HashOutcome::HashFuture)
            }
            Err(error) => return Err(error.into()),
        }))
    }
}
