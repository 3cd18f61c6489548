//! Runs the maintenance tasks that a client has sent to this member through another one.

use kvd_api::error::malformed_peer_message;
use kvd_api::pb::kvdpb::{RelayRequest, Report};
use kvd_api::pb::kvdpeerpb::tasks_server::Tasks;
use tonic::{Request, Response, Status};

use super::PeerPort;
use crate::services::relay::run;

#[tonic::async_trait]
impl Tasks for PeerPort {
    async fn run(&self, request: Request<RelayRequest>) -> Result<Response<Report>, Status> {
        let task = request
            .into_inner()
            .task
            .ok_or_else(|| malformed_peer_message("the relayed request specifies no operation"))?;
        Ok(Response::new(run(&self.member, task).await?))
    }
}
