//! Decides when the member must stop: after damage, a consensus failure, its removal or a loss of data.

use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use kvd_member::cluster::removal::{removed, retire};
use kvd_member::replica::context::MemberContext;
use kvd_raft::Status;
use kvd_state::datadir::damage::{Damage, DamageKind};
use kvd_state::datadir::identity;

use crate::supervisor::{Ending, Supervisor};

/// Returns a task that stops the member as soon as `search` finds damage.
pub(super) fn end_on_damage(
    supervisor: &Arc<Supervisor>,
    search: BoxFuture<'static, Damage>,
) -> BoxFuture<'static, ()> {
    let supervisor = Arc::clone(supervisor);
    search.map(move |damage| supervisor.end(Ending::Damaged(damage))).boxed()
}

/// Returns why the member must stop, or `None` if Raft's `status` lets it continue. If its data must not be
/// used again, this first records that in the data directory.
pub(super) async fn ending_for(member: &Arc<MemberContext>, status: &Status) -> Option<Ending> {
    if let Some(fault) = &status.fault {
        return Some(match status.damage {
            Some(kvd_raft::Damage::Log) => Ending::Damaged(Damage::new(DamageKind::Log, fault)),
            Some(kvd_raft::Damage::Store) => {
                let why = identity::contradicted(&member.config, member.member_id, fault);
                Ending::Failed(retire(member, why).await)
            }
            None => Ending::Failed(format!("consensus failed: {fault}")),
        });
    }
    if status.removed {
        removed(member).await;
        return Some(Ending::Removed);
    }
    if let Some(lost) = &status.outdated {
        let why = identity::outdated(&member.config, member.member_id, lost);
        return Some(Ending::Failed(retire(member, why).await));
    }
    None
}
