//! Findings about missing members and the quorum.
//!
//! A change of the members needs a quorum, so it is advised only after a majority has confirmed a read.
//! `--force-new-cluster` can lose writes, so it is named only if the members that answer cannot reach enough
//! others for a majority.

use std::collections::BTreeSet;

use kvd_api::escape::shell_word;
use kvd_api::health::{NOT_JOINED, REPAIRING, replacement};
use kvd_client::Endpoint;
use kvd_client::pb::Member;

use super::Finding;
use super::waiting::LET_IT_REPAIR;
use crate::commands::member::initial_cluster;
use crate::commands::roster::{Contact, PATIENCE, Presence};

/// Looks up the hosts of the members that do not run.
pub(super) async fn of_names(contacts: &[Contact], findings: &mut Vec<Finding>) {
    let hosts = |is_running: bool| -> BTreeSet<String> {
        let members = contacts.iter().filter(|it| it.is_running() == is_running);
        let urls =
            members.flat_map(|it| it.member.peer_ur_ls.iter().chain(&it.member.client_ur_ls));
        urls.filter_map(|url| host(url)).collect()
    };
    let missing = unresolved(hosts(false)).await;
    // If the names of running members are missing too, this machine has another name server.
    if missing.is_empty() || !unresolved(hosts(true)).await.is_empty() {
        return;
    }
    findings.extend(missing.into_iter().map(|host| Finding {
        problem: format!("the name {host} is not found from here"),
        remedy: "Check the name server, and the URLs of that member.".to_owned(),
    }));
}

async fn unresolved(hosts: BTreeSet<String>) -> Vec<String> {
    let lookups = hosts.into_iter().map(|host| async move {
        let lookup = tokio::time::timeout(PATIENCE, tokio::net::lookup_host(host.clone())).await;
        let is_found = lookup.is_ok_and(|result| result.is_ok_and(|mut all| all.next().is_some()));
        (!is_found).then_some(host)
    });
    let hosts = futures_util::future::join_all(lookups).await;
    hosts.into_iter().flatten().collect()
}

/// Returns `host:port` of a URL.
fn host(url: &str) -> Option<String> {
    Endpoint::parse(url).ok()?;
    let rest = url.split_once("://").map_or(url, |(_, rest)| rest);
    rest.contains(':')
        .then(|| rest.trim_end_matches('/').to_owned())
}

/// Adds the members that do not run, and what follows for the quorum. `recovery` is the remedy for its loss.
pub(super) fn of_members(
    contacts: &[Contact],
    has_quorum: bool,
    recovery: &str,
    findings: &mut Vec<Finding>,
) {
    let members = Vec::from_iter(contacts.iter().map(|it| it.member.clone()));
    findings.extend(
        contacts
            .iter()
            .filter_map(|it| absence(it, &members, has_quorum)),
    );
    findings.extend(majority(contacts, has_quorum, recovery));
    findings.extend(parity(contacts, has_quorum));
}

fn is_repairing(contact: &Contact) -> bool {
    match &contact.presence {
        Presence::Down(reason) | Presence::Unknown(reason) => reason.contains(REPAIRING),
        _ => false,
    }
}

fn absence(contact: &Contact, members: &[Member], has_quorum: bool) -> Option<Finding> {
    let (member, name) = (&contact.member, contact.name());
    let (urls, peer_urls) = (member.client_ur_ls.join(", "), member.peer_ur_ls.join(", "));
    let (problem, first_step, with_quorum) = match &contact.presence {
        Presence::Answers(_) | Presence::Connected => return None,
        Presence::Unstarted => (
            format!("member {name} ({peer_urls}) was added but never started"),
            format!(
                "Start it with --initial-cluster-state=existing and --initial-cluster={}, with its name for \
                 NAME.",
                shell_word(initial_cluster(members, member.id, "NAME"))
            ),
            format!(
                " If it is not wanted, run `kvctl member remove {:x}`.",
                member.id
            ),
        ),
        _ if is_repairing(contact) => (
            format!("member {name} at {urls} repairs its damaged store"),
            LET_IT_REPAIR.to_owned(),
            String::new(),
        ),
        Presence::Down(reason) if reason == NOT_JOINED => (
            format!("member {name} at {urls} runs, but has not joined the cluster"),
            "Its log tells what it waits for. With an empty disk, it can join only a cluster that has a quorum."
                .to_owned(),
            String::new(),
        ),
        Presence::Down(reason) => (
            format!("member {name} at {urls} does not answer: {reason}"),
            format!("Start it again. If it runs, check the network to {peer_urls}."),
            format!(" If its disk is lost, replace it: {}.", replacement(member)),
        ),
        Presence::Unknown(reason) => (
            format!("member {name} at {urls} is not reachable from here: {reason}"),
            "It may be running. Ask again from a machine that reaches this URL.".to_owned(),
            String::new(),
        ),
    };
    let remedy = first_step + if has_quorum { &with_quorum } else { "" };
    Some(Finding { problem, remedy })
}

fn majority(contacts: &[Contact], has_quorum: bool, recovery: &str) -> Option<Finding> {
    let voters = || contacts.iter().filter(|it| it.votes());
    let (all, running) = (
        voters().count(),
        voters().filter(|it| it.is_running()).count(),
    );
    let quorum = all / 2 + 1;
    let repairing = voters().filter(|it| is_repairing(it)).count();
    let is_certain = !voters().any(|it| matches!(it.presence, Presence::Unknown(_)));
    let answering = format!("{running} of {all} voting members answer");
    let (problem, remedy) = match has_quorum {
        true if !is_certain || running == all || running > quorum => return None,
        true => {
            // Older versions do not tell that a new member has no vote.
            let needed = match running < quorum {
                true => format!(", {quorum} are needed once all have joined"),
                false => String::new(),
            };
            (
                format!("{answering}{needed}: one more failure stops all writes"),
                "Bring the missing members back before you restart others.".to_owned(),
            )
        }
        false if running < quorum && running + repairing >= quorum => (
            format!("{answering}, {quorum} are needed: nothing can be written"),
            "Writes resume when the repair has ended, or when you start the missing members.".to_owned(),
        ),
        false if running >= quorum || !is_certain => (
            format!("{answering}, but no majority has confirmed a read: writes may fail"),
            "An election may be under way, so ask again. If this lasts, check that the members run and \
             reach each other's peer URLs."
                .to_owned(),
        ),
        false => (
            format!("{answering}, {quorum} are needed: nothing can be written"),
            recovery.to_owned(),
        ),
    };
    Some(Finding { problem, remedy })
}

fn parity(contacts: &[Contact], has_quorum: bool) -> Option<Finding> {
    let voters = contacts.iter().filter(|it| !it.member.is_learner).count();
    let has_learner = voters < contacts.len();
    // A learner is the member that makes the number odd.
    if voters % 2 == 1 || voters == 0 || has_learner {
        return None;
    }
    let is_settled = |it: &Contact| {
        it.is_running() && !it.member.name.is_empty() && super::receiving(it).is_none()
    };
    let remedy = match has_quorum && contacts.iter().all(is_settled) {
        true if voters == 2 => "Add a third member, so that one may fail.",
        true => "Add or remove one, so that the number is odd.",
        false => "Wait until all members run and have joined. Only then make the number odd.",
    };
    Some(Finding {
        problem: format!(
            "{voters} members vote: as many may fail as with {}",
            voters - 1
        ),
        remedy: remedy.to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use kvd_api::pb::kvdpb::Inspection;
    use kvd_client::pb::Member;

    use super::*;

    /// Returns all findings about members that answer (`a`), are down (`d`), unknown (`?`), new (`n`),
    /// learners (`l`), or wait for their vote (`p`).
    fn advice(members: &str, has_quorum: bool) -> String {
        let contact = |(number, letter)| Contact {
            member: Member {
                name: format!("m{number}"),
                is_learner: letter == 'l',
                ..Member::default()
            },
            presence: match letter {
                'd' => Presence::Down(String::new()),
                '?' => Presence::Unknown(String::new()),
                'n' => Presence::Unstarted,
                _ => Presence::Answers(Box::default()),
            },
            url: None,
            inspection: Some(Inspection {
                lacks_vote: letter == 'p',
                ..Inspection::default()
            }),
        };
        let contacts: Vec<Contact> = members.chars().enumerate().map(contact).collect();
        let mut findings = Vec::new();
        of_members(&contacts, has_quorum, "--force-new-cluster", &mut findings);
        findings
            .into_iter()
            .map(|it| it.problem + &it.remedy)
            .collect()
    }

    #[test]
    fn advice_that_loses_data_or_needs_a_quorum_has_proof() {
        for (members, has_quorum, may_force, may_change) in [
            ("aad", true, false, true),
            ("aad", false, false, false),
            ("add", false, true, false),
            ("add", true, false, true),
            ("a??", true, false, false),
            ("a??", false, false, false),
            ("and", false, true, false),
        ] {
            let text = advice(members, has_quorum);
            let named = (
                text.contains("--force-new-cluster"),
                text.contains("kvctl member"),
            );
            assert_eq!(named, (may_force, may_change), "{members}: {text}");
        }
    }

    #[test]
    fn a_member_that_waits_for_its_vote_is_not_counted() {
        assert!(advice("aadp", true).contains("2 of 3 voting members answer"));
    }

    #[test]
    fn no_member_is_to_be_added_while_one_joins() {
        assert!(advice("aa", true).contains("Add a third"));
        assert!(advice("aaaa", true).contains("Add or remove"));
        assert!(!advice("aaan", true).contains("Add or remove"));
        assert_eq!(advice("aal", true), "");
    }
}
