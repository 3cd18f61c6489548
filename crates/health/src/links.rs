//! Finds the links between members that are broken, slow or unstable, and the member that they share.
//!
//! Two followers without a link harm nothing while the leader runs, but they cannot elect the next one.

use std::collections::BTreeSet;

use kvd_api::health::ConditionName;
use kvd_base::escape;

use crate::{ClusterView, Finding, MemberView, moves, peer_tls};

pub(crate) const DISTANCE_REMEDY: &str = "Check the network between these members. If they are this far \
    apart on purpose, set --heartbeat-interval to the round-trip time, and --election-timeout to ten times \
    that value, on all members.";
const BROKEN_REMEDY: &str = "Check the network between these members, and that each member listens with the \
    scheme of its peer URL, http or https. Their logs show the reason. Until this is fixed, the failure of \
    another member may stop all writes.";
const MTU_REMEDY: &str = "Large packets are probably being dropped. Compare the MTU of these members' \
    interfaces with that of the network between them, including any tunnel or overlay. \
    `ping -M do -s 1472 HOST` tests an MTU of 1500. If the MTU is right, look for a saturated link.";

/// Returns one finding for all broken links, or `None` if there is none. Links to a member that may have
/// moved are part of that member's finding instead.
pub(crate) fn broken(view: &ClusterView) -> Option<Finding> {
    let serving = Vec::from_iter(view.members.iter().filter(|it| it.serving_status().is_some()));
    let targets = serving.iter().filter(|target| !moves::may_have_moved(view, target));
    let problems = Vec::from_iter(targets.filter_map(|target| describe(target, &serving)));
    let is_tls = serving.iter().all(|target| {
        let mut callers = serving.iter().filter(|it| cannot_reach(it, target));
        callers.all(|caller| peer_tls::fails(caller, target))
    });
    let (problem, symptoms) = problems.split_first()?;
    Some(Finding {
        problem: problem.clone(),
        symptoms: symptoms.to_vec(),
        remedy: if is_tls { peer_tls::FIX_TLS_FIRST } else { BROKEN_REMEDY }.to_owned(),
        runbook: Some("docs/runbooks.md#etcdmembersdown".to_owned()),
    })
}

pub(crate) fn cannot_reach(caller: &MemberView, target: &MemberView) -> bool {
    caller.inspection.unreached_ids.contains(&target.member.id)
}

/// Names the `callers` that do not reach `target`, and the first known reason. Returns `None` if all do.
pub(crate) fn describe(target: &MemberView, callers: &[&MemberView]) -> Option<String> {
    let mut failing = callers.iter().filter(|it| cannot_reach(it, target));
    let names = Vec::from_iter(failing.clone().map(|it| it.name())).join(", ");
    let urls = target.member.peer_ur_ls.join(", ");
    let reason =
        failing.find_map(|it| it.observations()?.connection_failures.get(&target.member.id));
    let reason = reason.map_or_else(String::new, |reason| {
        let without_url = reason.split_once(&format!("{urls}: ")).map_or(&**reason, |(_, it)| it);
        format!(": {}", escape::line(without_url))
    });
    (!names.is_empty()).then(|| format!("{names} cannot reach {} at {urls}{reason}", target.name()))
}

/// Returns the links that are not clearly healthy, each as the set of its two members' IDs.
fn troubled(view: &ClusterView) -> BTreeSet<BTreeSet<u64>> {
    let links = view.members.iter().flat_map(|viewed| {
        let peers = viewed.observations().into_iter().flat_map(|it| &it.troubled_link_ids);
        peers.map(|peer| BTreeSet::from([viewed.member.id, *peer]))
    });
    links.collect()
}

/// Returns the name of the member that several bad links share, if all other links are clearly healthy.
pub(crate) fn shared_member(view: &ClusterView) -> Option<String> {
    let links = troubled(view);
    let shared =
        view.members.iter().find(|it| links.iter().all(|link| link.contains(&it.member.id)));
    shared.filter(|_| links.len() > 1).map(MemberView::name)
}

/// Returns the name of a member whose links look troubled only to its peers. A machine's monotonic clock can
/// stop while it is suspended, so its member notices neither a pause nor an outage.
pub(crate) fn oblivious_member(view: &ClusterView) -> Option<String> {
    let links = troubled(view);
    let oblivious = view.members.iter().find(|viewed| {
        viewed.observations().is_some_and(|it| it.troubled_link_ids.is_empty())
            && links.iter().any(|link| link.contains(&viewed.member.id))
    });
    oblivious.map(MemberView::name)
}

/// Returns one finding for the links that carry only small messages. A link that is known to be slow explains
/// that too, so it is left out.
pub(crate) fn dropping_large_packets(view: &ClusterView) -> Option<Finding> {
    let mut conditions = view.members.iter().flat_map(MemberView::conditions);
    let is_any_slow = conditions.any(|it| it.is(ConditionName::NetworkLatency) && it.is_bad());
    let slow_links = if is_any_slow { troubled(view) } else { BTreeSet::new() };
    let mut links = BTreeSet::new();
    for target in &view.members {
        let id = target.member.id;
        if slow_links.iter().any(|link| link.contains(&id)) {
            continue;
        }
        let observers = view.members.iter().filter(|viewed| {
            viewed
                .observations()
                .is_some_and(|observations| observations.small_answer_ids.contains(&id))
        });
        let inspector = target.inspection.small_answers_to.as_deref().map(escape::line);
        for caller in observers.map(MemberView::name).chain(inspector.map(String::from)) {
            links.insert(BTreeSet::from([caller, target.name()]));
        }
    }
    let pairs =
        links.iter().map(|link| Vec::from_iter(link.iter().map(String::as_str)).join(" and "));
    let pairs = Vec::from_iter(pairs).join(", and between ");
    let shared = links.first()?.iter().find(|name| links.iter().all(|link| link.contains(*name)));
    let place = shared.filter(|_| links.len() > 1).map(|name| format!(" at {name}"));
    Some(Finding {
        problem: format!(
            "between {pairs}, small requests are answered but large ones are not, which suggests a \
             wrong MTU{}",
            place.unwrap_or_default()
        ),
        symptoms: Vec::new(),
        remedy: MTU_REMEDY.to_owned(),
        runbook: Some(ConditionName::PeerContact.runbook_link()),
    })
}
