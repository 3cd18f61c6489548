//! Commits the membership changes that other members forward to the leader.

use kvd_api::error::malformed_peer_message;
use kvd_api::pb::kvdpeerpb as pb;
use kvd_api::pb::kvdpeerpb::members_server::Members;
use kvd_member::cluster::members::{as_leader, from_message};
use tonic::{Request, Response, Status};

use super::PeerPort;

#[tonic::async_trait]
impl Members for PeerPort {
    async fn change(
        &self,
        request: Request<pb::MemberChangeRequest>,
    ) -> Result<Response<pb::MemberChangeReply>, Status> {
        let Some(message) = request.into_inner().change else {
            return Err(malformed_peer_message("the request contains no membership change"));
        };
        let done = as_leader(&self.member, &from_message(message)).await?;
        Ok(Response::new(pb::MemberChangeReply { index: done.index.0, members: done.members }))
    }
}
