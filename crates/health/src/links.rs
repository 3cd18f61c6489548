//! Finds members that run, but that other members do not reach.
//!
//! Two followers without a link harm nothing while the leader runs, but they cannot elect the next one.

use crate::{ClusterView, Finding, MemberView, peer_tls};

const REMEDY: &str = "Check the network between these members, and that each member listens with the \
    scheme of its peer URL, http or https. Their logs show the reason. Until this is fixed, the failure of \
    another member may stop all writes.";

/// Returns one finding for all broken links, or `None` if there is none.
pub(crate) fn broken(view: &ClusterView) -> Option<Finding> {
    let serving = Vec::from_iter(view.members.iter().filter(|it| it.serving_status().is_some()));
    let problems = Vec::from_iter(serving.iter().filter_map(|it| describe(it, &serving)));
    let is_tls = serving.iter().all(|target| {
        let mut callers = serving.iter().filter(|it| cannot_reach(it, target));
        callers.all(|caller| peer_tls::fails(caller, target))
    });
    (!problems.is_empty()).then(|| Finding {
        problem: problems.join("; "),
        remedy: if is_tls { peer_tls::FIX_TLS_FIRST } else { REMEDY }.to_owned(),
        runbook: Some("docs/runbooks.md#etcdmembersdown".to_owned()),
    })
}

fn cannot_reach(caller: &MemberView, target: &MemberView) -> bool {
    caller.inspection.unreached_ids.contains(&target.member.id)
}

/// Names the `callers` that do not reach `target`. Returns `None` if all do.
fn describe(target: &MemberView, callers: &[&MemberView]) -> Option<String> {
    let failing = callers.iter().filter(|it| cannot_reach(it, target));
    let names = Vec::from_iter(failing.map(|it| it.name())).join(", ");
    let urls = target.member.peer_ur_ls.join(", ");
    (!names.is_empty()).then(|| format!("{names} cannot reach {} at {urls}", target.name()))
}
