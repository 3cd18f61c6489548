//! Compares what `kvctl doctor` prints with the files in `golden/`. `KVD_BLESS=1` rewrites them.

use std::path::Path;
use std::time::{Duration, Instant};

use kvd_api::health::{CheckName, Condition, ConditionName, Fault, PEER_TLS_REMEDY};
use kvd_api::pb::etcdserverpb::{Member, StatusResponse};
use kvd_api::pb::kvdpb::{Inspection, Observations};

use crate::{ClusterView, Finding, History, MemberView, Presence, judge};

const SECOND: Duration = Duration::from_secs(1);

#[test]
fn each_condition_has_a_runbook() {
    let runbooks = include_str!("../../../docs/runbooks.md");
    for name in ConditionName::ALL.iter().map(|name| name.as_str()) {
        let anchors = [format!("\n### {name}\n"), format!("<a id=\"{name}\">")];
        assert!(anchors.iter().any(|anchor| runbooks.contains(anchor)), "{name} has no runbook");
    }
}

fn record(id: u64) -> Member {
    Member {
        id,
        name: format!("m{id}"),
        peer_ur_ls: vec![format!("https://10.0.0.{id}:2380")],
        client_ur_ls: vec![format!("https://10.0.0.{id}:2379")],
        ..Member::default()
    }
}

/// Returns the members m1 to m3, led by m2. `play` fills each member's history of the last minute, given the
/// member's ID and the minute's start, and returns its current stall.
fn cluster(play: impl Fn(u64, &mut History, Instant) -> Option<Duration>) -> ClusterView {
    let members = (1..=3).map(|id| {
        let start = Instant::now();
        let mut history = History::new(start);
        let stall = play(id, &mut history, start);
        let member = record(id);
        let peers = Vec::from_iter((1..=3).filter(|peer| *peer != id).map(record));
        let (conditions, observations) =
            history.judge(start + 60 * SECOND, &member.name, &peers, SECOND, stall);
        let inspection = Inspection {
            status: Some(StatusResponse { leader: 2, ..StatusResponse::default() }),
            conditions,
            observations: Some(observations),
            ..Inspection::default()
        };
        MemberView { member, ..MemberView::answering("", inspection) }
    });
    ClusterView { members: members.collect(), has_quorum: true, ..ClusterView::default() }
}

fn observations(member: &mut MemberView) -> &mut Observations {
    member.inspection.observations.get_or_insert_default()
}

fn lose_leader(member: &mut MemberView) {
    let cause = format!("member {} has no leader", member.name());
    member.presence = Presence::Answers(Box::default());
    member.inspection.conditions.push(Condition::bad(
        ConditionName::Leader,
        cause,
        "Check the network.",
    ));
}

/// Lets m1 and m2 fail to connect to m3, which is the member that doctor asks.
fn cut_off_m3(view: &mut ClusterView, reason: &str) {
    view.has_quorum = false;
    lose_leader(&mut view.members[2]);
    for peer in &mut view.members[..2] {
        peer.inspection.unreached_ids = vec![3];
        observations(peer).connection_failures.insert(3, reason.to_owned());
    }
}

#[track_caller]
fn expect(name: &str, view: &ClusterView) {
    let judgement = judge(view);
    let lines = judgement.findings.iter().flat_map(Finding::lines).map(|(line, _)| line);
    let notes = judgement.notes.iter().map(|note| format!("(note) {note}"));
    let output: String = lines.chain(notes).map(|line| line + "\n").collect();
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("golden/{name}.txt"));
    if std::env::var_os("KVD_BLESS").is_some() {
        std::fs::write(&path, &output).unwrap();
    }
    assert_eq!(output, std::fs::read_to_string(&path).unwrap(), "{name}: see KVD_BLESS");
}

#[test]
fn recurring_stalls() {
    let view = cluster(|id, history, start| {
        for second in 1..60 {
            let took = if id != 2 && second % 15 == 0 { 6 * SECOND } else { SECOND / 500 };
            history.record_sync(start + second * SECOND, took);
        }
        None
    });
    expect("recurring-stalls", &view);
}

#[test]
fn a_stall_that_becomes_a_hang() {
    let mut view = cluster(|id, _, _| (id == 1).then_some(8 * SECOND));
    lose_leader(&mut view.members[0]);
    expect("current-stall", &view);
    view.has_quorum = false;
    expect("current-stall-at-the-member", &view);
    let hang = Condition::bad(ConditionName::DiskHang, "the disk of m1 hangs", "Check that disk.");
    view.members[0].inspection.conditions.push(hang);
    expect("hang", &view);
}

#[test]
fn a_stall_in_a_report_that_omits_the_kind_of_fault() {
    let mut view = cluster(|id, _, _| (id == 1).then_some(8 * SECOND));
    lose_leader(&mut view.members[0]);
    for condition in &mut view.members[0].inspection.conditions {
        condition.set_fault(Fault::Unspecified);
    }
    expect("current-stall", &view);
}

#[test]
fn a_name_cannot_add_lines_to_a_finding() {
    let mut finding = Finding::new("the disk of a\nb is slow".to_owned(), "Replace it.");
    finding.add_symptom("member a\nb has no leader");
    let lines = Vec::from_iter(finding.lines().into_iter().map(|(line, _)| line));
    assert_eq!(
        lines,
        [r"the disk of a\nb is slow", r"- member a\nb has no leader", "  Replace it."]
    );
}

#[test]
fn a_changed_peer_address() {
    let mut view = cluster(|_, _, _| None);
    observations(&mut view.members[2]).unrecorded_peer_urls =
        vec!["https://10.0.0.33:2380".to_owned()];
    assert!(judge(&view).findings.is_empty(), "a stale setting is harmless");
    cut_off_m3(&mut view, "Connection refused");
    expect("changed-address", &view);
}

#[test]
fn failing_tls_is_recognised_by_its_fields_or_by_the_released_text() {
    let url = "https://10.0.0.3:2380";
    let judge_failure = |failure: Condition| {
        let mut view = cluster(|_, _, _| None);
        cut_off_m3(&mut view, "the certificate has expired");
        view.has_quorum = true;
        for peer in &mut view.members[..2] {
            peer.inspection.conditions.push(failure.clone());
        }
        view
    };
    let cause = format!("new TLS connections to {url} fail: the certificate has expired");
    let released = Condition::bad(ConditionName::PeerCertificates, cause, PEER_TLS_REMEDY);
    expect("peer-tls", &judge_failure(released));
    let reworded = Condition::bad(ConditionName::PeerCertificates, "no handshake", "Renew it.");
    let reworded =
        Condition { peer_urls: vec![url.to_owned()], ..reworded.with_fault(Fault::PeerTls) };
    expect("peer-tls-reworded", &judge_failure(reworded));
}

#[test]
fn dropped_large_packets() {
    let mut view = cluster(|_, _, _| None);
    observations(&mut view.members[0]).small_answer_ids = vec![3];
    view.members[2].inspection.small_answers_to = Some("m2".to_owned());
    expect("mtu", &view);
}

#[test]
fn outages_that_one_or_both_ends_notice() {
    for (name, is_suspended) in [("suspended-machine", true), ("flapping-link", false)] {
        let view = cluster(|id, history, start| {
            let peers: &[u64] = match id {
                3 if is_suspended => &[],
                3 => &[1, 2],
                _ => &[3],
            };
            for second in [10, 30, 50] {
                peers.iter().for_each(|peer| history.record_outage(start + second * SECOND, *peer));
            }
            None
        });
        expect(name, &view);
    }
}

#[test]
fn a_broken_link_to_the_leader() {
    let mut view = cluster(|_, _, _| None);
    view.has_quorum = false;
    lose_leader(&mut view.members[2]);
    view.members[1].presence = Presence::Down("the connection timed out".to_owned());
    view.members[2].inspection.unreached_ids = vec![2];
    observations(&mut view.members[2])
        .connection_failures
        .insert(2, "the connection timed out".to_owned());
    expect("broken-link", &view);
}

#[test]
fn two_freezes_of_each_member() {
    let view = cluster(|_, history, start| {
        history.record_pause(start, 2 * SECOND);
        history.record_pause(start + 30 * SECOND, 3 * SECOND);
        None
    });
    expect("two-freezes", &view);
}

#[test]
fn peer_names_that_do_not_resolve() {
    let mut view = cluster(|_, _, _| None);
    view.has_quorum = false;
    lose_leader(&mut view.members[1]);
    for index in [0, 2] {
        view.members[index].presence = Presence::Down("failed to look up its address".to_owned());
    }
    expect("quorum-loss", &view);
}
