//! Admits or refuses a call before a service sees it.
//!
//! Admission refuses a call
//! - on a learner, unless learners serve that RPC;
//! - for keys during a tie, when the members' data differs and no version has a majority;
//! - that this cluster itself forwarded to its source cluster, and that has looped back;
//! - if the client requires a leader (`hasleader`) and none was elected in time;
//! - while the users of a source cluster are unknown, except for health checks, `follow status` and
//!   [`RESCUE_RPCS`];
//! - without the permission for the RPC, if auth is enabled.
//!
//! Admission runs after the message has arrived, so a client cannot keep a revoked permission by sending
//! slowly.
//!
//! Source: etcd `server/etcdserver/api/v3rpc/interceptor.go`.

use std::sync::Arc;

use kvd_api::call::PeerInfo;
use kvd_api::error::WireError;
use kvd_member::admission::WhenLate;
use kvd_member::limits;
use kvd_state::auth::{Credentials, Rule};
use tonic::Status;

use super::count::Count;
use super::head::{Head, Host, On, When};
use crate::services::call::Call;
use crate::services::call::refusals::Needs;
use crate::services::leader_check;

/// A standby cluster rejects all clients while the cluster that it copies is unreachable. Root may still call
/// these RPCs, to rescue the standby's data.
const RESCUE_RPCS: [&str; 3] = [
    "/etcdserverpb.Auth/Authenticate",
    "/etcdserverpb.Maintenance/Snapshot",
    "/kvdpb.Operations/TakeOver",
];

impl Head {
    /// Identifies the client at `peer` and returns its [`Call`]. Fails if the client lacks the permission, or
    /// if this member cannot serve the RPC now. The module's documentation lists the cases.
    pub(super) async fn admit(
        &self,
        host: &Host,
        peer: PeerInfo,
        count: &mut Count,
        needs: Needs<'_>,
    ) -> Result<Call, Status> {
        let member = &host.member;
        if self.rpc.on == On::Voters && member.raft.is_learner() {
            return Err(WireError::NotSupportedForLearner.into());
        }
        self.requests.inc();
        if self.rpc.when == When::Agreed {
            member.tie.check()?;
        }
        if let Some(id) = self.migration_id {
            host.features.migration.refuse_loop(id)?;
        }
        if self.wants_leader && member.raft.leader().is_none() {
            Box::pin(leader_check::wait_for_leader(member)).await?;
        }
        let auth = &member.auth;
        let common_name = Credentials::name_or_empty(&peer, auth.by_certificate());
        let credentials = Credentials::new(self.token.clone(), common_name);
        let rule = match (member.upstream.check_users_known(), self.rpc.rule) {
            (Ok(()), rule) => rule,
            (Err(_), Rule::Public | Rule::AdminIfKnown) => Rule::Public,
            (Err(_), rule) if RESCUE_RPCS.contains(&self.rpc.path) && auth.view().is_locked() => {
                host.features.migration.check_emergency_login().await?;
                if rule == Rule::Admin { Rule::LastAdmin } else { rule }
            }
            (Err(unknown), _) => return Err(unknown.into()),
        };
        let mut call = Call {
            member: Arc::clone(member),
            features: Arc::clone(&host.features),
            rpc: self.rpc.path,
            caller: None,
            credentials,
            peer,
            wants_leader: self.wants_leader,
            rule,
            auth_revision: 0,
            retries_left: limits::AUTH_RETRIES_MAX,
            meter: None,
            when_late: WhenLate::Refuse,
        };
        if auth.is_enabled() && !matches!(call.rule, Rule::Public | Rule::Open | Rule::Messages) {
            let authentication = call.identify().await;
            count.set_user(call.caller.as_ref());
            if let Err(error) = authentication {
                let refusal = Status::from(error);
                call.log_refusal(call.caller.as_ref(), &refusal, needs);
                return Err(refusal);
            }
        }
        Ok(call)
    }
}
