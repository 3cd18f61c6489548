//! Tells the [pacer](crate::replica::pacer) of a flooded member how the clients of the other members fare.
//!
//! ```text
//! flooded member ── Pacing.Report, again and again ──► each other member: times its clients
//! ```
//!
//! A flood loads all members, because all write it to their disks. Without a flood nothing is sent or timed.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use kvd_api::pb::kvdpeerpb::pacing_client::PacingClient;
use kvd_api::pb::kvdpeerpb::pacing_server::{Pacing, PacingServer};
use kvd_api::pb::kvdpeerpb::{Delays, DelaysRequest};
use tokio::time::{sleep, timeout};
use tonic::{Request, Response, Status};

use crate::replica::context::MemberContext;

/// Time after which the members are listed again, and one that gave no report is asked again.
const ROUND: Duration = Duration::from_secs(2);
/// Time between a report of a slow request and the next question. The lower rate needs it to take effect.
const PAUSE: Duration = Duration::from_millis(20);

/// Asks the other members while this one has a flood, until the task is cancelled.
pub(crate) async fn run(member: Arc<MemberContext>) {
    loop {
        member.requests.window.pacer.wait_for_flood().await;
        let voters = member.status().voters;
        let others = voters.iter().filter(|id| **id != member.member_id);
        let asking = join_all(others.map(|id| timeout(ROUND, collect_reports(&member, *id))));
        tokio::join!(asking, sleep(ROUND));
    }
}

/// Gives the reports of the member `id` to the pacer. Returns at the first failure.
async fn collect_reports(member: &MemberContext, id: u64) {
    let Some(peer) = member.node.peer(id) else {
        return;
    };
    let mut client = PacingClient::new(peer.channel());
    loop {
        let delays = match client.report(peer.request(DelaysRequest {})).await {
            Ok(delays) => delays.into_inner(),
            Err(error) => return tracing::debug!(%error, id, "a member reports no delays"),
        };
        member.requests.window.pacer.observe_report(delays);
        if delays.slow > 0 {
            sleep(PAUSE).await;
        }
    }
}

/// Reports the delays of this member's clients.
#[derive(Clone)]
pub struct PacingService {
    member: Arc<MemberContext>,
}

impl PacingService {
    /// Makes the service for the peer port.
    pub fn server(member: Arc<MemberContext>) -> PacingServer<PacingService> {
        PacingServer::new(PacingService { member })
    }
}

#[tonic::async_trait]
impl Pacing for PacingService {
    async fn report(&self, request: Request<DelaysRequest>) -> Result<Response<Delays>, Status> {
        self.member.node.check_sender(request.metadata())?;
        let pacer = &self.member.requests.window.pacer;
        Ok(Response::new(pacer.report().await))
    }
}
