//! The services on the peer port, apart from Raft's own, which `kvd_raft` provides.

mod integrity;
mod lessor;
mod members;
mod status;
mod tasks;

use std::sync::Arc;

use kvd_api::pb::kvdpeerpb::integrity_server::IntegrityServer;
use kvd_api::pb::kvdpeerpb::lessor_server::LessorServer;
use kvd_api::pb::kvdpeerpb::members_server::MembersServer;
use kvd_api::pb::kvdpeerpb::standing_server::StandingServer;
use kvd_api::pb::kvdpeerpb::tasks_server::TasksServer;
use kvd_member::cluster::damage::supply::{RecordSource, RecordsService};
use kvd_member::replica::context::MemberContext;
use tonic::service::Routes;

/// Implements the gRPC services that other members call.
#[derive(Clone)]
struct PeerPort {
    member: Arc<MemberContext>,
}

/// Returns all services of `proto/peer.proto`, each wrapped in Raft's check of who sent the request.
pub fn peer_routes(member: &Arc<MemberContext>) -> Routes {
    let port = PeerPort { member: Arc::clone(member) };
    let node = &member.node;
    let records = RecordSource::Store(member.store.clone());
    node.routes()
        .add_service(node.check_senders(MembersServer::new(port.clone())))
        .add_service(node.check_senders(LessorServer::new(port.clone())))
        .add_service(node.check_senders(IntegrityServer::new(port.clone())))
        .add_service(node.check_senders(StandingServer::new(port.clone())))
        .add_service(node.check_senders(TasksServer::new(port.clone())))
        .add_service(node.check_senders(RecordsService::server(member.cluster_id, records)))
        .prepare()
}
