//! Serves this member's hash, digest and store to peers that check or repair their data.

use kvd_api::pb::kvdpeerpb::integrity_server::Integrity;
use kvd_api::pb::kvdpeerpb::{
    DigestReply, DigestRequest, FetchStoreRequest, HashKvPeerReply, HashKvPeerRequest, HashOutcome,
};
use kvd_base::ids::LogIndex;
use kvd_member::cluster::damage::{compare, supply};
use tonic::{Request, Response, Status};

use super::PeerPort;
use crate::error::Error;

#[tonic::async_trait]
impl Integrity for PeerPort {
    type FetchStoreStream = supply::Chunks;

    async fn digest(
        &self,
        request: Request<DigestRequest>,
    ) -> Result<Response<DigestReply>, Status> {
        let DigestRequest { address, index } = request.into_inner();
        self.member.check_address(address.as_ref())?;
        Ok(Response::new(compare::answer(&self.member, LogIndex(index)).await?))
    }

    async fn fetch_store(
        &self,
        request: Request<FetchStoreRequest>,
    ) -> Result<Response<supply::Chunks>, Status> {
        Ok(Response::new(supply::send(&self.member, request.into_inner()).await?))
    }

    async fn hash_kv(
        &self,
        request: Request<HashKvPeerRequest>,
    ) -> Result<Response<HashKvPeerReply>, Status> {
        let HashKvPeerRequest { address, revision, .. } = request.into_inner();
        self.member.check_address(address.as_ref())?;
        Ok(Response::new(match self.member.scan(move |store| Ok(store.hash_kv(revision)?)).await {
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
                refuse(HashOutcome::HashCompacted)
            }
            Err(Error::Store(kvd_mvcc::Error::FutureRevision { .. })) => {
                refuse(HashOutcome::HashFuture)
            }
            Err(error) => return Err(error.into()),
        }))
    }
}

fn refuse(outcome: HashOutcome) -> HashKvPeerReply {
    HashKvPeerReply { outcome: outcome.into(), ..HashKvPeerReply::default() }
}
