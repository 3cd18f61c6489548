//! Admits or refuses a call before a service sees it.
//!
//! Admission refuses a call
//! - on a learner, unless learners answer that RPC;
//! - without a leader for as long as an election may take, if the client wants one (`hasleader`);
//! - without the permission for the RPC, if auth is enabled.
//!
//! It follows the message, so a client that sends slowly gains nothing from an earlier permission.
//!
//! Source: etcd `server/etcdserver/api/v3rpc/interceptor.go`.

use std::sync::Arc;

use kvd_api::call::PeerInfo;
use kvd_api::error::WireError;
use tonic::Status;

use super::count::Count;
use super::head::{Head, On};
use crate::limits;
use crate::replica::context::MemberContext;
use crate::services::call::Call;
use crate::services::leader_check;
use crate::state::auth::{Credentials, Rule};

impl Head {
    /// Admits a call of the client at `peer`.
    ///
    /// Errors: see the module.
    pub(super) async fn admit(
        &self,
        member: &Arc<MemberContext>,
        peer: PeerInfo,
        count: &mut Count,
    ) -> Result<Call, Status> {
        if self.rpc.on == On::Voters && member.is_learner() {
            return Err(WireError::NotSupportedForLearner.into());
        }
        self.requests.inc();
        if self.wants_leader && member.leader() == 0 {
            Box::pin(leader_check::led(member)).await?;
        }
        let auth = &member.auth;
        let credentials = Credentials {
            token: self.token.clone(),
            common_name: Credentials::name(&peer, auth.by_certificate()),
        };
        let mut call = Call {
            member: Arc::clone(member),
            rpc: self.rpc.path,
            caller: None,
            credentials,
            peer,
            wants_leader: self.wants_leader,
            rule: self.rpc.rule,
            auth_revision: 0,
            retries_left: limits::AUTH_RETRIES_MAX,
        };
        if auth.is_enabled() && !matches!(call.rule, Rule::Open | Rule::Messages) {
            let identified = call.identify().await;
            count.called_by(call.caller.as_ref());
            identified?;
        }
        Ok(call)
    }
}
