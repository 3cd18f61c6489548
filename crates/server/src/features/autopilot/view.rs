//! Combines autopilot's observations with the member records.

use kvd_autopilot::plan::View;
use kvd_raft::Status;

use crate::error::Result;
use crate::replica::context::MemberContext;
use crate::state::apply;

/// Returns the members as the plan needs them.
///
/// Errors: those of reading the member records.
pub(super) fn view(member: &MemberContext, status: &Status) -> Result<View> {
    let records = apply::members(&member.store)?;
    let autopilot = &member.autopilot;
    Ok(autopilot.view(&member.node, member.member_id, records, status))
}
