//! Combines autopilot's observations with the member records.

use kvd_autopilot::plan::View;
use kvd_raft::Status;
use kvd_state::apply;

use super::Autopilot;
use crate::error::Result;

/// Collects each member's record, reachability and replication lag, from which autopilot plans membership
/// changes. Fails if the store cannot be read.
pub(super) fn view(autopilot: &Autopilot, status: &Status) -> Result<View> {
    let member = &autopilot.member;
    let records = apply::members(&member.store)?;
    Ok(autopilot.view(&member.node, member.member_id, records, status))
}
