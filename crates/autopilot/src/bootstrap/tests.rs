//! Single cases, and a model: members ask, crash, and lose disks in any order, while the name
//! server shows random addresses.

use std::collections::BTreeMap;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::*;

fn founder(name: &str, nonce: &str) -> Founder {
    Founder {
        name: name.to_owned(),
        peer_urls: vec![format!("http://{name}.db:2380")],
        nonce: nonce.to_owned(),
    }
}

fn own(name: &str, nonce: &str) -> ThisMember {
    ThisMember {
        founder: founder(name, nonce),
        token: "t".to_owned(),
        expect: 3,
        first_ordinal: 0,
        promise: None,
    }
}

fn empty(name: &str, nonce: &str) -> PeerIdentity {
    PeerIdentity {
        token: "t".to_owned(),
        name: name.to_owned(),
        peer_urls: founder(name, nonce).peer_urls,
        nonce: nonce.to_owned(),
        ..PeerIdentity::default()
    }
}

fn started(name: &str, cluster: &str, leader: bool) -> PeerIdentity {
    let member = KnownMember {
        id: "1".to_owned(),
        name: name.to_owned(),
        peer_urls: vec![format!("http://{name}.db:2380")],
    };
    PeerIdentity {
        started: Some(Started {
            cluster_id: cluster.to_owned(),
            member_id: "1".to_owned(),
            leader: if leader { "1" } else { "" }.to_owned(),
            members: vec![member],
            ..Started::default()
        }),
        ..empty(name, &format!("disk of {name}"))
    }
}

fn round(answers: Vec<PeerIdentity>) -> Round {
    Round {
        answers: answers.into_iter().map(|a| (a.name.clone(), a)).collect(),
        ..Round::default()
    }
}

fn text(step: Step) -> String {
    match step {
        Step::Wait(why) | Step::Refuse(why) => why,
        other => panic!("{other:?}"),
    }
}

#[test]
fn the_lowest_name_proposes_when_all_have_answered() {
    let all = || vec![empty("db-1", "b"), empty("db-2", "c")];
    let Step::Promise(promise) = decide(&own("db-0", "a"), &round(all())) else {
        panic!("it proposes");
    };
    assert_eq!((promise.epoch, promise.founders.len()), (1, 3));
    let waits = text(decide(&own("db-0", "a"), &round(vec![empty("db-2", "c")])));
    assert!(waits.contains("db-1"), "{waits}");
    let higher = own("db-1", "b");
    let waits = text(decide(&higher, &round(vec![empty("db-0", "a"), empty("db-2", "c")])));
    assert!(waits.contains("db-0 to propose"), "{waits}");
    // It promises the same when it hears of the promise, and starts when all founders have
    // promised.
    let with = |name, nonce| PeerIdentity { promise: Some(promise.clone()), ..empty(name, nonce) };
    let with_proposal = round(vec![with("db-0", "a"), empty("db-2", "c")]);
    assert_eq!(decide(&higher, &with_proposal), Step::Promise(promise.clone()));
    let agreed = ThisMember { promise: Some(promise.clone()), ..higher };
    assert!(matches!(decide(&agreed, &with_proposal), Step::Wait(_)));
    let all = round(vec![with("db-0", "a"), with("db-2", "c")]);
    assert_eq!(decide(&agreed, &all), Step::Start(promise.clone()));
    // A new disk in place of a lost one has promised nothing.
    let lost = round(vec![with("db-0", "a"), empty("db-2", "new")]);
    assert!(matches!(decide(&agreed, &lost), Step::Wait(_)));
}

/// A member exchanges its promise only for one of a higher epoch.
#[test]
fn a_proposal_is_above_every_promise_that_was_heard_or_made() {
    let old =
        |epoch| Promise { epoch, founders: vec![founder("db-0", "lost"), founder("db-1", "b")] };
    let promised =
        |name, nonce, epoch| PeerIdentity { promise: Some(old(epoch)), ..empty(name, nonce) };
    let answers = round(vec![promised("db-1", "b", 4), promised("db-2", "c", 7)]);
    for (own_epoch, expected) in [(None, 8), (Some(3), 8), (Some(9), 10)] {
        let this = ThisMember { promise: own_epoch.map(old), ..own("db-0", "a") };
        let Step::Promise(promise) = decide(&this, &answers) else {
            panic!("it proposes");
        };
        assert_eq!(promise.epoch, expected, "after {own_epoch:?}");
    }
}

/// With one flag on all members, a set of one begins alone, and one that grows waits for the first.
#[test]
fn at_most_the_wanted_members_begin() {
    let round_for = |answers, desired| Round { desired: Desired::Count(desired), ..round(answers) };
    let first = own("db-0", "a");
    let Step::Promise(alone) = decide(&first, &round_for(vec![], 1)) else {
        panic!("it proposes itself");
    };
    assert_eq!(alone.names(), "db-0");
    for desired in [0, 3, 5] {
        let waits = text(decide(&first, &round_for(vec![], desired)));
        assert!(waits.contains("db-1, db-2 (of 3"), "{desired}: {waits}");
    }
    // The first one is restarting just now. The others do not begin without it.
    let waits = text(decide(&own("db-1", "b"), &round_for(vec![empty("db-2", "c")], 3)));
    assert!(waits.contains("waiting for db-0"), "{waits}");
    // Hosts that find one another have the same number each.
    let waits = text(decide(&own("host", "a"), &round_for(vec![], 1)));
    assert!(waits.contains("2 more of 3"), "{waits}");
}

/// The five may have begun while this member was away.
#[test]
fn fewer_founders_than_were_promised_are_refused() {
    let founders = |count: u32| {
        let founders = (0..count).map(|n| founder(&format!("db-{n}"), &format!("disk {n}")));
        founders.collect()
    };
    let promise = |epoch, count| Promise { epoch, founders: founders(count) };
    let others = |member: u32, promise: Option<&Promise>| {
        let others = (0..3).filter(|n| *n != member).map(|n| PeerIdentity {
            promise: promise.cloned(),
            ..empty(&format!("db-{n}"), &format!("disk {n}"))
        });
        round(others.collect())
    };
    // A member that proposes, and one that hears of a proposal.
    for (member, proposal) in [(0, None), (1, Some(promise(2, 3)))] {
        let this = ThisMember {
            promise: Some(promise(1, 5)),
            ..own(&format!("db-{member}"), &format!("disk {member}"))
        };
        let step = decide(&this, &others(member, proposal.as_ref()));
        let Step::Refuse(why) = step else { panic!("{step:?}") };
        assert!(why.contains("cannot form one without db-3, db-4"), "{why}");
    }
}

#[test]
fn a_silent_listed_address_delays_the_beginning() {
    let mut round = round(vec![empty("db-1", "b"), empty("db-2", "c")]);
    round.silent.push(("10.0.0.9:2380".to_owned(), "timeout".to_owned()));
    let waits = text(decide(&own("db-0", "a"), &round));
    assert!(waits.contains("10.0.0.9:2380"), "{waits}");
    round.silent.clear();
    round.desired = Desired::Unknown;
    assert!(matches!(decide(&own("db-0", "a"), &round), Step::Wait(_)));
    round.desired = Desired::Count(6);
    let waits = text(decide(&own("db-0", "a"), &round));
    assert!(waits.contains("3 of 6"), "{waits}");
    round.desired = Desired::Count(5);
    assert!(matches!(decide(&own("db-0", "a"), &round), Step::Promise(_)));
}

#[test]
fn an_existing_cluster_is_joined_and_strangers_do_not_count() {
    let me = own("db-3", "d");
    let joined = decide(&me, &round(vec![started("db-0", "c1", true)]));
    let expected =
        Step::Join { cluster_id: "c1".to_owned(), leader: vec!["http://db-0.db:2380".to_owned()] };
    assert_eq!(joined, expected);
    let waits = text(decide(&me, &round(vec![started("db-0", "c1", false)])));
    assert!(waits.contains("no leader"), "{waits}");
    let two = vec![started("db-0", "c1", true), started("db-1", "c2", true)];
    let refused = text(decide(&me, &round(two)));
    assert!(refused.contains("c1 (db-0) and c2 (db-1)"), "{refused}");
    let stranger = PeerIdentity { token: "other".to_owned(), ..started("x", "c9", true) };
    let round = round(vec![stranger, empty("db-0", "a"), empty("db-1", "b"), empty("db-2", "c")]);
    let waits = text(decide(&me, &round));
    assert!(waits.contains("not one of the first 3"), "{waits}");
    let listed = super::seen(&me, &round);
    assert!(listed.iter().any(|process| process.state.starts_with("stranger")), "{listed:?}");
}

#[test]
fn two_members_with_one_name_are_refused() {
    let twin = text(decide(&own("db-0", "a"), &round(vec![empty("db-0", "z")])));
    assert!(twin.contains("two members with one name"), "{twin}");
    let twins = vec![empty("db-1", "b"), empty("db-1", "y"), empty("db-2", "c")];
    let refused = text(decide(&own("db-0", "a"), &round(twins)));
    assert!(refused.contains("db-1"), "{refused}");
}

#[test]
fn hosts_without_numbers_keep_to_their_promise() {
    let names = |step| match step {
        Step::Promise(promise) => promise.names(),
        other => panic!("{other:?}"),
    };
    let all = vec![empty("b", "2"), empty("c", "3"), empty("d", "4")];
    assert_eq!(names(decide(&own("a", "1"), &round(all.clone()))), "a, b, c");
    let mut late = own("d", "4");
    let others = vec![empty("a", "1"), empty("b", "2"), empty("c", "3")];
    assert!(text(decide(&late, &round(others))).contains("a, b, c"));
    late.founder = founder("a", "1");
    late.promise = Some(Promise {
        epoch: 1,
        founders: vec![founder("a", "1"), founder("x", "7"), founder("y", "8")],
    });
    let waits = text(decide(&late, &round(all)));
    assert!(waits.contains("x, y"), "{waits}");
}

/// A member of the model: its disk, and its current round.
struct Member {
    name: String,
    nonce: String,
    promise: Option<Promise>,
    started: Option<Promise>,
    asking: Option<Asking>,
}

/// A round in progress: the members still to ask, and the answers so far.
struct Asking {
    to: Vec<usize>,
    round: Round,
}

struct Model {
    random: StdRng,
    members: Vec<Member>,
    expect: u32,
    nonces: u64,
    ordinals: bool,
    /// The wanted number of members, which changes if `scales`.
    desired: u32,
    scales: bool,
}

impl Model {
    fn new(seed: u64, ordinals: bool) -> Model {
        let mut random = StdRng::seed_from_u64(seed);
        let count = if ordinals { 4 } else { random.random_range(3..=5) };
        let mut model = Model {
            random,
            members: Vec::new(),
            expect: 3,
            nonces: 0,
            ordinals,
            desired: 3,
            scales: false,
        };
        for number in 0..count {
            let name = if ordinals { format!("db-{number}") } else { format!("host{number}") };
            let nonce = model.nonce();
            model.members.push(Member { name, nonce, promise: None, started: None, asking: None });
        }
        model
    }

    fn nonce(&mut self) -> String {
        self.nonces += 1;
        format!("n{}", self.nonces)
    }

    fn answer(&self, index: usize) -> PeerIdentity {
        let member = &self.members[index];
        let started = member.started.as_ref();
        PeerIdentity {
            token: "t".to_owned(),
            promise: started.or(member.promise.as_ref()).cloned(),
            started: started
                .map(|_| Started { cluster_id: format!("{started:?}"), ..Started::default() }),
            ..empty(&member.name, &member.nonce)
        }
    }

    /// Does one step: asks a question, delivers it, or ends a round. Rarely, a member crashes or
    /// loses its disk.
    fn step(&mut self) {
        let index = self.random.random_range(0..self.members.len());
        let chance = self.random.random_range(0..1000);
        if chance < 10 {
            // A crash: the round is lost, the disk stays.
            self.members[index].asking = None;
        } else if chance < 30 && self.scales {
            self.desired = self.random.random_range(1..=4);
        } else if chance < 14 && self.ordinals {
            let nonce = self.nonce();
            let member = &mut self.members[index];
            (member.nonce, member.promise, member.started) = (nonce, None, None);
            member.asking = None;
        } else if self.members[index].started.is_none() {
            match self.members[index].asking.take() {
                None => self.ask(index),
                Some(asking) if asking.to.is_empty() => self.end(index, &asking.round),
                Some(asking) => self.deliver(index, asking),
            }
        }
    }

    fn ask(&mut self, index: usize) {
        // The name server shows or hides each of the others. Often it shows all.
        let all = self.random.random_bool(0.5);
        let mut to = Vec::from_iter(0..self.members.len());
        if !all {
            to.retain(|_| self.random.random_bool(0.7));
        }
        let desired = if self.scales { Desired::Count(self.desired) } else { Desired::Unasked };
        let round = Round { desired, ..Round::default() };
        self.members[index].asking = Some(Asking { to, round });
    }

    fn deliver(&mut self, index: usize, mut asking: Asking) {
        let place = self.random.random_range(0..asking.to.len());
        let whom = asking.to.swap_remove(place);
        let name = self.members[whom].name.clone();
        if self.random.random_bool(0.05) {
            asking.round.silent.push((name, "lost".to_owned()));
        } else {
            asking.round.answers.push((name, self.answer(whom)));
        }
        self.members[index].asking = Some(asking);
    }

    fn end(&mut self, index: usize, round: &Round) {
        let member = &self.members[index];
        let this = ThisMember {
            founder: founder(&member.name, &member.nonce),
            token: "t".to_owned(),
            expect: self.expect,
            first_ordinal: 0,
            promise: member.promise.clone(),
        };
        let member = &mut self.members[index];
        match decide(&this, round) {
            Step::Promise(promise) => {
                let before = member.promise.as_ref().map_or(0, |promise| promise.epoch);
                assert!(promise.epoch > before, "epochs grow");
                member.promise = Some(promise);
            }
            Step::Start(promise) => {
                assert!(promise.founders.contains(&this.founder));
                member.started = Some(promise);
            }
            _ => {}
        }
    }

    /// Returns the configurations that were started by disks that are not lost.
    fn clusters(&self) -> BTreeMap<&Promise, Vec<&str>> {
        let mut clusters: BTreeMap<&Promise, Vec<&str>> = BTreeMap::new();
        for member in &self.members {
            if let Some(started) = &member.started {
                clusters.entry(started).or_default().push(&member.name);
            }
        }
        clusters
    }
}

fn never_two(ordinals: bool, scales: bool, runs: u64) {
    let first: u64 = kvd_base::seed::seed();
    let mut begun = 0;
    for seed in first..first.saturating_add(runs) {
        let mut model = Model::new(seed, ordinals);
        model.scales = scales;
        for _ in 0..1_500 {
            model.step();
            let clusters = model.clusters();
            assert!(clusters.len() <= 1, "seed {seed}: {clusters:#?}");
        }
        begun += u64::from(!model.clusters().is_empty());
    }
    assert!(begun > runs / 2, "only {begun} of {runs} runs began a cluster");
}

/// Members lose disks and crash while the name server shows random addresses.
#[test]
fn never_two_clusters_with_ordinals() {
    never_two(true, false, 500);
}

/// The wanted number changes while members crash and the name server shows random addresses. No disk
/// is lost.
#[test]
fn never_two_clusters_while_the_set_is_scaled() {
    never_two(true, true, 500);
}

/// Three to five hosts, three of which begin. No disk is lost.
#[test]
fn never_two_clusters_among_hosts_that_find_one_another() {
    never_two(false, false, 500);
}

/// Once all members see each other and no disk is lost any more, a cluster begins soon, no matter
/// which promises exist. It takes one round each for the proposal, the promises, and the start.
#[test]
fn a_name_server_that_recovers_lets_the_cluster_begin() {
    let mut random = StdRng::seed_from_u64(kvd_base::seed::seed());
    for _ in 0..300 {
        let mut model = Model::new(random.random(), true);
        for _ in 0..*[0, 50, 200, 400].choose(&mut random).expect("some") {
            model.step();
        }
        // A cluster that lost most of its disks does not come back, and no member begins another.
        let started = model.members.iter().any(|member| member.started.is_some());
        for member in &mut model.members {
            member.asking = None;
        }
        for _ in 0..6 {
            for index in 0..model.members.len() {
                if model.members[index].started.is_some() {
                    continue;
                }
                let answers = (0..model.members.len()).map(|whom| model.answer(whom));
                let all = round(answers.collect());
                model.end(index, &all);
            }
        }
        let begun = model.clusters().values().map(Vec::len).sum::<usize>();
        assert!(started || begun == 3, "{:#?}", model.clusters());
    }
}
