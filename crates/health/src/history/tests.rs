//! Plays faults and healthy controls against a history, with a made-up clock.

use kvd_api::health::State;
use kvd_api::pb::kvdpb::Inspection;

use super::*;
use crate::{ClusterView, Finding, Judgement, MemberView, judge};

const fn ms(milliseconds: u64) -> Duration {
    Duration::from_millis(milliseconds)
}

/// The history of one of the members m1 to m3, and its clock.
struct Observer {
    id: u64,
    history: History,
    now: Instant,
}

impl Observer {
    fn new(id: u64) -> Observer {
        let now = Instant::now();
        Observer { id, history: History::new(now), now }
    }

    /// Makes `count` syncs, one every `interval` ms.
    fn sync(&mut self, count: u64, interval: u64, took: u64) {
        for _ in 0..count {
            self.now += ms(interval);
            self.history.record_sync(self.now, ms(took));
        }
    }

    /// Probes both peers twice per second. `took` gets the peer and the probe's number.
    fn probe(&mut self, seconds: u64, took: impl Fn(u64, u64) -> u64) {
        for number in 0..2 * seconds {
            self.now += ms(500);
            for peer in (1..=3).filter(|it| *it != self.id) {
                self.history.record_round_trip(self.now, peer, ms(took(peer, number)));
            }
        }
    }

    fn view(&self) -> MemberView {
        let member = |id| Member { id, name: format!("m{id}"), ..Member::default() };
        let peers = Vec::from_iter((1..=3).filter(|it| *it != self.id).map(member));
        let name = format!("m{}", self.id);
        let (conditions, observations) = self.history.judge(self.now, &name, &peers, ms(200), None);
        let inspection =
            Inspection { conditions, observations: Some(observations), ..Inspection::default() };
        MemberView { member: member(self.id), ..MemberView::answering(&name, inspection) }
    }

    fn states(&self, name: ConditionName) -> Vec<State> {
        let conditions = self.view().inspection.conditions;
        conditions.iter().filter(|it| it.is(name)).map(Condition::state).collect()
    }
}

/// Lets `play` fill the histories of three members, and judges the cluster.
fn judge_cluster(play: impl Fn(&mut Observer)) -> Judgement {
    let members = (1..=3).map(Observer::new).map(|mut observer| {
        play(&mut observer);
        observer.view()
    });
    judge(&ClusterView { members: members.collect(), has_quorum: true, ..ClusterView::default() })
}

#[test]
fn a_slow_disk_is_found_in_quiet_and_busy_clusters_until_it_recovers() {
    for (fast_syncs, interval) in [(0, 3000), (200_000, 500)] {
        let mut member = Observer::new(1);
        assert_eq!(member.states(ConditionName::DiskLatency), [State::Unknown]);
        member.sync(fast_syncs, 1, 1);
        member.sync(45_000 / interval, interval, 500);
        assert_eq!(member.states(ConditionName::DiskLatency), [State::Bad]);
        member.sync(31, 10_000, 1);
        assert_eq!(member.states(ConditionName::DiskLatency), [State::Good]);
    }
}

#[test]
fn a_burst_of_slow_syncs_or_a_few_outliers_are_no_fault() {
    let mut member = Observer::new(1);
    member.sync(50, 300, 300);
    assert_eq!(member.states(ConditionName::DiskLatency), [State::Good]);
    let mut member = Observer::new(1);
    member.sync(1, 300, 300);
    member.sync(100, 250, 1);
    member.sync(30, 200, 200);
    assert_eq!(member.states(ConditionName::DiskLatency), [State::Good]);
    let mut member = Observer::new(1);
    for _ in 0..50 {
        member.sync(24, 200, 1);
        member.sync(1, 200, 200);
    }
    assert_eq!(member.states(ConditionName::DiskLatency), [State::Good]);
}

#[test]
fn recurring_stalls_are_a_fault_among_any_number_of_fast_syncs() {
    // The lengths of the stalls, the time between them, and the verdict afterwards.
    for (stalls, gap, expected) in [
        (&[2000, 2000, 2000][..], 9_000, State::Bad),
        (&[6000; 8], 30_000, State::Bad),
        (&[2000, 2000], 30_000, State::Good),
        (&[2000, 2000, 2000], 5_000, State::Good),
        (&[1000, 1000, 1000], 40_000, State::Good),
        (&[150, 15_000, 150], 20_000, State::Good),
    ] {
        let mut member = Observer::new(1);
        for took in stalls {
            member.sync(gap / 10, 10, 1);
            member.sync(1, *took, *took);
        }
        assert_eq!(member.states(ConditionName::DiskLatency), [expected], "{stalls:?} {gap}");
        member.sync(301, 1000, 1);
        assert_eq!(member.states(ConditionName::DiskLatency), [State::Good]);
    }
}

#[test]
fn lossy_links_name_their_shared_member_and_get_no_advice_on_timers() {
    let play = |member: &mut Observer| {
        let id = member.id;
        member.probe(200, |_, _| 1);
        member.probe(50, |peer, n| if (id == 3 || peer == 3) && n % 4 == 0 { 205 } else { 1 });
    };
    let [finding] = &judge_cluster(play).findings[..] else { panic!("one finding") };
    assert!(finding.problem.starts_with("the network of m3 "), "{finding:?}");
    assert!(
        !finding.summary().contains("m1 to m2") && !finding.remedy.contains("--"),
        "{finding:?}"
    );
    let repaired = judge_cluster(|member| {
        play(member);
        member.probe(301, |_, _| 1);
    });
    assert!(repaired.findings.is_empty(), "{repaired:?}");
}

#[test]
fn loss_on_all_links_blames_no_member_although_one_link_is_not_bad_yet() {
    let judgement = judge_cluster(|member| {
        let id = member.id;
        let period = |peer| if id == 3 || peer == 3 { 8 } else { 25 };
        member.probe(50, |peer, n| if n % period(peer) == 5 { 205 } else { 1 });
    });
    assert!(judgement.findings[0].problem.starts_with("the link from"), "{judgement:?}");
}

#[test]
fn a_single_slow_link_blames_neither_end() {
    let judgement = judge_cluster(|member| {
        let id = member.id;
        member.probe(40, |peer, _| if id + peer == 4 { 600 } else { 1 });
    });
    let [finding] = &judgement.findings[..] else { panic!("one finding") };
    assert!(finding.problem.starts_with("the link from m1 to m3 is slow"), "{finding:?}");
    assert!(finding.remedy.contains("--election-timeout"), "{finding:?}");
}

#[test]
fn a_distance_that_the_timers_tolerate_and_a_burst_of_loss_are_no_fault() {
    let mut member = Observer::new(1);
    assert_eq!(member.states(ConditionName::NetworkLatency), [State::Unknown; 2]);
    for _ in 0..4 {
        member.probe(20, |_, _| 1);
        member.probe(20, |_, n| 180 + n % 3 * 40);
    }
    member.probe(15, |_, n| if n % 2 == 0 { 900 } else { 180 });
    member.probe(5, |_, _| 180);
    assert_eq!(member.states(ConditionName::NetworkLatency), [State::Good]);
}

#[test]
fn contact_that_is_lost_again_and_again_names_the_member() {
    let lose_contact = |times| {
        judge_cluster(|member| {
            for _ in 0..times {
                member.now += ms(8000);
                for peer in (1..=3).filter(|it| (*it == 3) != (member.id == 3)) {
                    member.history.record_outage(member.now, peer);
                }
            }
        })
    };
    assert!(lose_contact(2).findings.is_empty());
    assert!(lose_contact(3).findings[0].problem.starts_with("the network of m3 "));
}

#[test]
fn only_repeated_interruptions_are_a_fault_and_only_for_minutes() {
    for (crashes, minutes, named) in [
        ([1, 1, 1], 0, ""),
        ([0, 0, 2], 0, ""),
        ([1, 0, 3], 0, "m3"),
        ([2, 0, 2], 0, ""),
        ([0, 0, 9], 10, ""),
    ] {
        let judgement = judge_cluster(|member| {
            member.history.crashes = crashes[member.id as usize - 1];
            member.now += ms(minutes * 60_000);
        });
        let text = Vec::from_iter(judgement.findings.iter().map(Finding::summary)).join(" ");
        let words = text.split(' ');
        let names: String = words.filter(|it| ["m1", "m2", "m3"].contains(it)).collect();
        assert_eq!(names, named, "{crashes:?}");
    }
    let mut member = Observer::new(1);
    for _ in 0..3 {
        member.history.record_pause(member.now, ms(4000));
    }
    assert_eq!(member.states(ConditionName::Stability), [State::Bad]);
    member.now += ms(301_000);
    assert_eq!(member.states(ConditionName::Stability), [State::Good]);
}

#[test]
fn a_cpu_limit_is_a_fault_if_it_throttles_most_periods_of_a_minute() {
    // Each number is the share of throttled periods in five seconds, in percent.
    for (percents, expected) in [
        (&[90; 8][..], State::Bad),
        (&[40; 20], State::Good),
        (&[100; 3], State::Good),
        (&[100, 100, 100, 100, 100, 100, 0, 0, 0, 0, 0, 0, 0], State::Good),
    ] {
        let mut member = Observer::new(1);
        let mut reading =
            CpuLimit { quota: ms(20), period: ms(100), periods: 7000, throttled_periods: 6000 };
        for percent in percents {
            member.now += ms(5000);
            reading.periods += 50;
            reading.throttled_periods += percent / 2;
            member.history.record_pause(member.now, ms(1500));
            member.history.record_throttling(member.now, Some(reading));
        }
        assert_eq!(member.states(ConditionName::Cpu), [expected], "{percents:?}");
        if expected == State::Bad {
            assert_eq!(
                member.states(ConditionName::Stability),
                [State::Good],
                "the limit explains the pauses"
            );
        }
        member.history.record_throttling(member.now, None);
        assert_eq!(member.states(ConditionName::Cpu), []);
    }
}
