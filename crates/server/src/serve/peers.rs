//! The services of the peer port.

use std::sync::Arc;

use tonic::service::Routes;

use crate::cluster::corruption::IntegrityService;
use crate::cluster::damage::supply::{RecordSource, RecordsService};
use crate::cluster::lease::LessorService;
use crate::cluster::members::{MembersService, StandingService};
use crate::replica::context::MemberContext;
use crate::services::relay::TasksService;

/// Returns all services of `proto/peer.proto`, each behind the check of the sender.
pub fn peer_routes(member: &Arc<MemberContext>) -> Routes {
    let node = &member.node;
    let records = RecordSource::Store(member.store.clone());
    Routes::new(node.peer_service())
        .add_service(node.check_senders(MembersService::server(Arc::clone(member))))
        .add_service(node.check_senders(LessorService::server(Arc::clone(member))))
        .add_service(node.check_senders(IntegrityService::server(Arc::clone(member))))
        .add_service(node.check_senders(StandingService::server(Arc::clone(member))))
        .add_service(node.check_senders(TasksService::server(Arc::clone(member))))
        .add_service(node.check_senders(RecordsService::server(member.cluster_id, records)))
        .prepare()
}
