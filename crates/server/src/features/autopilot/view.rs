//! Combines autopilot's observations with the member records.

use kvd_autopilot::plan::View;
use kvd_raft::Status;
use kvd_state::apply;

use super::Autopilot;
use crate::error::Result;

/// Returns the members as the plan needs them.
///
/// Errors: those of reading the member records.
pub(super) fn view(autopilot: &Autopilot, status: &Status) -> Result<View> {
    let member = &autopilot.member;
    let records = apply::members(&member.store)?;
    Ok(autopilot.view(&member.node, member.member_id, records, status))
}
