//! Serves other members' lease requests: the `Lessor` service of `proto/peer.proto`.

use std::time::Instant;

use kvd_api::pb::kvdpeerpb::lessor_server::Lessor;
use kvd_api::pb::kvdpeerpb::{
    LeaseNoteReply, LeaseNoteRequest, LeaseOutcome, LeaseRecallReply, LeaseRecallRequest,
    LeaseRenewReply, LeaseRenewRequest, LeaseTtlReply, LeaseTtlRequest,
};
use kvd_base::ids::{LogIndex, Term};
use kvd_member::cluster::lease::leader::LeaderReply;
use kvd_member::cluster::lease::{renew, renewals};
use kvd_member::replica::off_thread::visit_all;
use kvd_state::leases::TimeToLive;
use tonic::{Request, Response, Status};

use super::PeerPort;

impl PeerPort {
    async fn is_current(&self, term: Term) -> bool {
        renewals::is_current(&self.member.node, term).await
    }
}

#[tonic::async_trait]
impl Lessor for PeerPort {
    async fn renew(
        &self,
        request: Request<LeaseRenewRequest>,
    ) -> Result<Response<LeaseRenewReply>, Status> {
        let request = request.into_inner();
        self.member.check_address(request.address.as_ref())?;
        let (outcome, ttl) = match renew::renew_here(&self.member, request.id).await? {
            LeaderReply::NotLeader => (LeaseOutcome::LeaseNotLeader, 0),
            LeaderReply::Unknown => (LeaseOutcome::LeaseUnknown, 0),
            LeaderReply::Known(ttl) => (LeaseOutcome::LeaseFound, ttl),
        };
        Ok(Response::new(LeaseRenewReply { outcome: outcome.into(), ttl }))
    }

    async fn time_to_live(
        &self,
        request: Request<LeaseTtlRequest>,
    ) -> Result<Response<LeaseTtlReply>, Status> {
        let LeaseTtlRequest { address, id, keys } = request.into_inner();
        self.member.check_address(address.as_ref())?;
        let reply = match renew::time_to_live_here(&self.member, id, keys).await? {
            TimeToLive::NotPrimary => LeaseTtlReply::default(),
            TimeToLive::Unknown => LeaseTtlReply {
                outcome: LeaseOutcome::LeaseUnknown.into(),
                ..LeaseTtlReply::default()
            },
            TimeToLive::Known { ttl, granted_ttl, keys } => {
                LeaseTtlReply { outcome: LeaseOutcome::LeaseFound.into(), ttl, granted_ttl, keys }
            }
        };
        Ok(Response::new(reply))
    }

    async fn note(
        &self,
        request: Request<LeaseNoteRequest>,
    ) -> Result<Response<LeaseNoteReply>, Status> {
        let LeaseNoteRequest { address, term, ids } = request.into_inner();
        self.member.check_address(address.as_ref())?;
        let term = Term(term);
        let noted =
            self.is_current(term).await && self.member.leases.note(term, &ids, Instant::now());
        Ok(Response::new(LeaseNoteReply { noted }))
    }

    async fn recall(
        &self,
        request: Request<LeaseRecallRequest>,
    ) -> Result<Response<LeaseRecallReply>, Status> {
        let LeaseRecallRequest { address, term, index } = request.into_inner();
        self.member.check_address(address.as_ref())?;
        let term = Term(term);
        // Catch up with the Raft log first. The reply depends on log entries in which earlier leaders
        // announced whether they sent their lease renewal times to a quorum.
        self.member.raft.wait_applied(LogIndex(index)).await?;
        let leases = &self.member.leases;
        let recalled = visit_all(leases.len(), || leases.recall(term, Instant::now()));
        Ok(Response::new(match recalled {
            Some((reply, _)) if self.is_current(term).await => reply,
            _ => LeaseRecallReply::default(),
        }))
    }
}
