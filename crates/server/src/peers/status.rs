//! Reports this member's status to other members.

use kvd_api::pb::kvdpeerpb::{StandingReply, StandingRequest, standing_server};
use kvd_member::cluster::members::own_reply;
use tonic::{Request, Response, Status};

use super::PeerPort;

#[tonic::async_trait]
impl standing_server::Standing for PeerPort {
    async fn tell(
        &self,
        request: Request<StandingRequest>,
    ) -> Result<Response<StandingReply>, Status> {
        Ok(Response::new(own_reply(&self.member, request.into_inner())?))
    }
}
