//! Begins a cluster exactly once, or finds the existing one.
//!
//! # The protocol
//!
//! A *disk* is an empty data directory. It has a random *nonce*, so a disk that was lost and
//! replaced counts as another disk. A *configuration* `C` is the sorted list of all N founders:
//! name, peer URLs and nonce. A disk keeps at most one *promise* `(epoch, C)`, and stores it
//! durably before any other member hears of it. Members ask one another in rounds. Each round's
//! responses are used once, in [`decide`]:
//!
//! - The founder with the lowest name proposes. When all founders and all other listed addresses
//!   have answered, it promises `(e, C)`, with an epoch above all that it has heard of.
//! - A disk that hears of a promise that lists it, with an epoch above its own, promises the same.
//! - A disk that has promised `(e, C)`, and hears in one round that all founders of `C` have,
//!   starts `C`.
//! - A disk that has started makes no further promise. It tells others the configuration that it
//!   started with.
//! - A disk whose nonce is in a configuration that another disk has started may start it, too.
//! - A disk that hears of a started cluster without itself asks to join it.
//!
//! # Why there is one cluster
//!
//! *No two disks, neither of them lost, start different configurations.*
//!
//! Suppose that `m` starts `C` of epoch `e` by unanimity, `k` starts `D` of epoch `f`, and `e ≤ f`.
//! The founders' names are the same in both (with ordinals they are given, otherwise see below). So
//! `D` has an entry for `m`'s name.
//!
//! - The entry is `m` itself. Then `m` has promised `(f, D)`. A disk's epochs only grow, and it
//!   promises nothing after it has started. Because `m` started with `(e, C)`, it promised `D`
//!   earlier, so `f < e`. This contradicts `e ≤ f`, unless both are one promise and `C = D`.
//! - The entry is another disk with `m`'s name, and `m` existed before it. Then `m` is lost.
//! - The entry is another disk with `m`'s name, and `m` came after it. Then all of `D` had promised
//!   while that disk existed, before `C` was made. `k` is in `D`. If `k` is also in `C`, it has
//!   promised `C` later, so `f < e`. If it is not, another disk has `k`'s name, and `k` is lost.
//!
//! A disk may also start a configuration because another disk has started it. That configuration
//! was first started by unanimity. ∎
//!
//! *With ordinals*, N is at most the wanted number of members, which may change between two rounds.
//! Then the names of one configuration contain those of the other. A disk exchanges a promise only
//! for one with all of its names, so the larger one has the higher epoch on all shared disks, and
//! the proof applies. It requires that the shared disks are not all lost while fewer members are
//! wanted than have begun: the first members would then begin again without the others.
//!
//! A slow name server shows some addresses and hides others. It can delay the beginning by hiding a
//! founder. But a founder counts only if it has answered itself.
//!
//! *Without ordinals* the founders are N hosts that find one another. N must be more than half of
//! the hosts that are started in auto mode, so that two configurations share a host. A promise is
//! only exchanged for one with the same names. So the shared host's two promises have the same
//! names, and the proof above applies. It requires that this host does not lose its disk between
//! its two promises. To rule that out, list the hosts by name.

mod join;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

pub use self::join::{JoinReply, JoinRequest};
use crate::name;
use crate::status::Seen;

/// One of the disks that begin a cluster.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Founder {
    /// The member's name.
    pub name: String,
    /// Its URLs for peers, sorted.
    pub peer_urls: Vec<String>,
    /// Random number that identifies its disk.
    pub nonce: String,
}

/// A disk's promise to begin with certain founders.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Promise {
    /// Grows with each new promise.
    pub epoch: u64,
    /// All founders, ascending by name.
    pub founders: Vec<Founder>,
}

impl Promise {
    fn has(&self, name: &str) -> bool {
        self.founders.iter().any(|founder| founder.name == name)
    }

    fn names(&self) -> String {
        let names: Vec<&str> = self.founders.iter().map(|f| f.name.as_str()).collect();
        names.join(", ")
    }
}

/// A member of a running cluster, as reported by one of its members.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct KnownMember {
    /// Its ID, in hexadecimal.
    pub id: String,
    /// Its name. Empty until it has been started.
    pub name: String,
    /// Its URLs for peers.
    pub peer_urls: Vec<String>,
}

/// The report of a member with data about its cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Started {
    /// The cluster's ID, in hexadecimal.
    pub cluster_id: String,
    /// The reporting member's own ID, in hexadecimal.
    pub member_id: String,
    /// The leader's ID, in hexadecimal. Empty if the member knows no leader.
    pub leader: String,
    /// True if auth is enabled in the cluster.
    pub auth_enabled: bool,
    /// The members. Empty until the process has read its data.
    pub members: Vec<KnownMember>,
}

/// The response of a process on its peer port to `GET /autopilot/identity`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PeerIdentity {
    /// `--initial-cluster-token`.
    pub token: String,
    /// `--name`.
    pub name: String,
    /// Its URLs for peers, sorted.
    pub peer_urls: Vec<String>,
    /// Random number that identifies its disk. Empty for members that were never in auto mode.
    pub nonce: String,
    /// Its promise. After the start, the promise that it began with.
    pub promise: Option<Promise>,
    /// Present if it has data.
    pub started: Option<Started>,
}

/// The member that decides.
#[derive(Clone, Debug)]
pub struct ThisMember {
    /// Its name, peer URLs and nonce.
    pub founder: Founder,
    /// `--initial-cluster-token`.
    pub token: String,
    /// The number of founders, N. With ordinals, a lower wanted number of members replaces it.
    pub expect: u32,
    /// The lowest number of names with ordinals.
    pub first_ordinal: u32,
    /// The promise on its disk.
    pub promise: Option<Promise>,
}

/// The wanted number of members.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Desired {
    /// No source is configured.
    #[default]
    Unasked,
    /// The source has not answered the last request.
    Unknown,
    /// The number.
    Count(u32),
}

/// The results of one round of questions.
#[derive(Clone, Debug, Default)]
pub struct Round {
    /// All responses with their addresses. This member's own response may be among them.
    pub answers: Vec<(String, PeerIdentity)>,
    /// Addresses that did not answer, and sources that could not be looked up, with the reason.
    pub silent: Vec<(String, String)>,
    /// The wanted number of members.
    pub desired: Desired,
}

/// The next step after a round.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Ask again. The text has the reason.
    Wait(String),
    /// Store this promise, then ask again.
    Promise(Promise),
    /// Begin the cluster with these founders. This member is one of them.
    Start(Promise),
    /// Ask the leader of the cluster `cluster_id`, at these peer URLs, to be added.
    Join {
        /// The cluster's ID, in hexadecimal.
        cluster_id: String,
        /// The leader's peer URLs.
        leader: Vec<String>,
    },
    /// An operator must change something. The text says what. Ask again anyway.
    Refuse(String),
}

/// Decides the next step after a round. All responses must have been asked for after the last promise
/// was stored.
pub fn decide(this: &ThisMember, round: &Round) -> Step {
    let others: Vec<&PeerIdentity> = others(this, round).collect();
    if let Some(twin) = others.iter().find(|other| other.name == this.founder.name) {
        return Step::Refuse(format!(
            "another process with different data also uses the name {:?}, at {}: two members with \
             one name; stop one of them",
            twin.name,
            twin.peer_urls.join(", ")
        ));
    }
    let started: Vec<&PeerIdentity> =
        others.iter().filter(|other| other.started.is_some()).copied().collect();
    if started.is_empty() {
        return begin(this, round, &others);
    }
    let begun = started.iter().filter_map(|other| other.promise.as_ref());
    if let Some(promise) =
        begun.into_iter().find(|promise| promise.founders.contains(&this.founder))
    {
        return Step::Start(promise.clone());
    }
    join(&started)
}

/// Lists the processes that were seen, for the status.
pub fn seen(this: &ThisMember, round: &Round) -> Vec<Seen> {
    let mut all: Vec<Seen> = round
        .answers
        .iter()
        .filter(|(_, identity)| identity.nonce != this.founder.nonce)
        .map(|(address, identity)| Seen {
            address: address.clone(),
            name: identity.name.clone(),
            state: match (&identity.started, &identity.promise) {
                _ if identity.token != this.token => format!(
                    "stranger: its --initial-cluster-token is {:?}, but this member's is {:?}",
                    identity.token, this.token
                ),
                (Some(started), _) => format!("started: cluster {}", started.cluster_id),
                (None, Some(promise)) => format!("promised: {}", promise.names()),
                (None, None) => "empty".to_owned(),
            },
        })
        .collect();
    all.extend(round.silent.iter().map(|(address, why)| Seen {
        address: address.clone(),
        name: String::new(),
        state: why.clone(),
    }));
    all.sort_by(|a, b| (&a.name, &a.address).cmp(&(&b.name, &b.address)));
    all
}

/// Returns the responses with this cluster's token, each process once, without this member itself.
fn others<'a>(this: &'a ThisMember, round: &'a Round) -> impl Iterator<Item = &'a PeerIdentity> {
    let mut by_process: BTreeMap<(&str, &str), &PeerIdentity> = BTreeMap::new();
    for (_, identity) in &round.answers {
        if identity.token == this.token && identity.nonce != this.founder.nonce {
            by_process.insert((&identity.name, &identity.nonce), identity);
        }
    }
    by_process.into_values()
}

fn join(started: &[&PeerIdentity]) -> Step {
    let mut clusters: BTreeMap<&str, Option<Vec<String>>> = BTreeMap::new();
    let mut names: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for identity in started {
        let Some(cluster) = &identity.started else {
            continue;
        };
        let leader = cluster
            .members
            .iter()
            .find(|member| !cluster.leader.is_empty() && member.id == cluster.leader);
        let entry = clusters.entry(&cluster.cluster_id).or_default();
        if let Some(leader) = leader {
            *entry = Some(leader.peer_urls.clone());
        }
        names.entry(&cluster.cluster_id).or_default().push(&identity.name);
    }
    let listed = names
        .iter()
        .map(|(id, names)| format!("{id} ({})", names.join(", ")))
        .collect::<Vec<_>>()
        .join(" and ");
    let mut with_leader = clusters.iter().filter_map(|(id, leader)| Some((id, leader.as_ref()?)));
    match (with_leader.next(), with_leader.next()) {
        (Some((id, leader)), None) => {
            Step::Join { cluster_id: (*id).to_owned(), leader: leader.clone() }
        }
        (None, _) => Step::Wait(format!(
            "the cluster {listed} has no leader: no member can be added while a majority \
             of its members is missing"
        )),
        (Some(_), Some(_)) => Step::Refuse(format!(
            "found several clusters with the same token, {listed}: give each its own \
             --initial-cluster-token and --discovery-dns"
        )),
    }
}

/// Decides if no process has started.
fn begin(this: &ThisMember, round: &Round, others: &[&PeerIdentity]) -> Step {
    if let Some(promise) = &this.promise {
        let agrees = |founder: &Founder| {
            *founder == this.founder
                || others.iter().any(|other| {
                    other.nonce == founder.nonce && other.promise.as_ref() == Some(promise)
                })
        };
        if promise.founders.contains(&this.founder) && promise.founders.iter().all(agrees) {
            return Step::Start(promise.clone());
        }
    }
    let universe = match universe(this, expected(this, round), others) {
        Ok(universe) => universe,
        Err(step) => return step,
    };
    if let Some(promise) = newer(this, others, &universe) {
        return match kept(this, &promise.founders) {
            Ok(()) => Step::Promise(promise.clone()),
            Err(why) => Step::Refuse(why),
        };
    }
    propose(this, round, others, &universe)
}

/// Returns the number of founders. With ordinals, it is at most the wanted number of members.
fn expected(this: &ThisMember, round: &Round) -> u32 {
    match round.desired {
        Desired::Count(desired) if desired > 0 && name::ordinal(&this.founder.name).is_some() => {
            this.expect.min(desired)
        }
        _ => this.expect,
    }
}

/// Returns the names of the `expect` founders, ascending.
fn universe(this: &ThisMember, expect: u32, others: &[&PeerIdentity]) -> Result<Vec<String>, Step> {
    let has_answered =
        |name: &str| name == this.founder.name || others.iter().any(|other| other.name == name);
    let missing = |names: Vec<String>| {
        Step::Wait(format!(
            "waiting for {} (of {expect} initial members) to answer",
            names.join(", ")
        ))
    };
    let Some((set, number)) = name::ordinal(&this.founder.name) else {
        let mut names: Vec<String> = others.iter().map(|other| other.name.clone()).collect();
        names.push(this.founder.name.clone());
        names.sort();
        let expect = expect as usize;
        if names.len() < expect {
            let there = names.join(", ");
            return Err(Step::Wait(format!(
                "waiting for {} more of {expect} members; {there} have answered",
                expect - names.len()
            )));
        }
        // A host that has promised keeps to the names in its promise.
        let newest_promise = this
            .promise
            .iter()
            .chain(others.iter().filter_map(|o| o.promise.as_ref()))
            .max_by_key(|promise| promise.epoch);
        if let Some(promise) = newest_promise.filter(|promise| promise.has(&this.founder.name)) {
            let (there, gone): (Vec<_>, Vec<_>) = promise
                .founders
                .iter()
                .map(|f| f.name.clone())
                .partition(|name| has_answered(name));
            return if gone.is_empty() { Ok(there) } else { Err(missing(gone)) };
        }
        names.truncate(expect);
        if !names.contains(&this.founder.name) {
            return Err(Step::Wait(format!(
                "waiting for {} to create the cluster before joining it",
                names.join(", ")
            )));
        }
        return Ok(names);
    };
    let last = this.first_ordinal.saturating_add(expect.saturating_sub(1));
    let names: Vec<String> = (this.first_ordinal..=last).map(|n| format!("{set}-{n}")).collect();
    if !(this.first_ordinal..=last).contains(&number) {
        return Err(Step::Wait(format!(
            "{} is not one of the first {expect} members: waiting for {set}-{} to {set}-{last} to \
             create the cluster before joining it",
            this.founder.name, this.first_ordinal
        )));
    }
    let gone: Vec<String> = names.iter().filter(|name| !has_answered(name)).cloned().collect();
    if gone.is_empty() {
        // Ascending as texts, in the order of the founders.
        let mut names = names;
        names.sort();
        Ok(names)
    } else {
        Err(missing(gone))
    }
}

/// Returns another member's promise that this member must adopt: its epoch is higher, and it lists
/// this member and the right names.
fn newer<'a>(
    this: &ThisMember,
    others: &[&'a PeerIdentity],
    universe: &[String],
) -> Option<&'a Promise> {
    others
        .iter()
        .filter_map(|other| other.promise.as_ref())
        .filter(|promise| {
            promise.epoch > epoch(&this.promise)
                && promise.founders.contains(&this.founder)
                && promise.founders.iter().map(|f| &f.name).eq(universe)
        })
        .max()
}

/// Checks that a new promise has all names of the old one. Otherwise it must not replace it.
fn kept(this: &ThisMember, founders: &[Founder]) -> Result<(), String> {
    let Some(old) = &this.promise else {
        return Ok(());
    };
    let lacks: Vec<&str> = old
        .founders
        .iter()
        .map(|founder| founder.name.as_str())
        .filter(|name| !founders.iter().any(|founder| founder.name == *name))
        .collect();
    if lacks.is_empty() {
        Ok(())
    } else {
        Err(format!(
            "this member has already agreed to form a cluster of {}, which may be running, so it \
             cannot form one without {}; start the missing members or, if that cluster was never \
             used, remove this data directory",
            old.names(),
            lacks.join(", ")
        ))
    }
}

fn propose(
    this: &ThisMember,
    round: &Round,
    others: &[&PeerIdentity],
    universe: &[String],
) -> Step {
    let leads = universe.first() == Some(&this.founder.name);
    if !leads {
        let first = universe.first().map_or("", String::as_str);
        return Step::Wait(match &this.promise {
            Some(promise) => {
                format!("waiting for {} to agree on the initial members", promise.names())
            }
            None => format!("waiting for {first} to propose the initial members"),
        });
    }
    if let Some(why) = held_back(this, round, others) {
        return Step::Wait(why);
    }
    let mut founders = vec![this.founder.clone()];
    for other in others.iter().filter(|other| universe.contains(&other.name)) {
        founders.push(Founder {
            name: other.name.clone(),
            peer_urls: other.peer_urls.clone(),
            nonce: other.nonce.clone(),
        });
    }
    founders.sort();
    if founders.len() != universe.len() {
        let twins: Vec<&str> = founders
            .windows(2)
            .filter(|pair| pair[0].name == pair[1].name)
            .map(|pair| pair[0].name.as_str())
            .collect();
        return Step::Refuse(format!(
            "two processes with different data use the name {}: stop one of them",
            twins.join(", ")
        ));
    }
    if let Err(why) = kept(this, &founders) {
        return Step::Refuse(why);
    }
    let highest = others.iter().map(|other| epoch(&other.promise)).max().unwrap_or(0);
    match &this.promise {
        Some(promise) if promise.founders == founders && promise.epoch >= highest => {
            let agrees = |other: &&&PeerIdentity| other.promise.as_ref() == Some(promise);
            let rival = others
                .iter()
                .any(|other| epoch(&other.promise) == promise.epoch && !agrees(&other));
            if !rival {
                let names: Vec<&str> = others
                    .iter()
                    .filter(|other| universe.contains(&other.name) && !agrees(other))
                    .map(|other| other.name.as_str())
                    .collect();
                return Step::Wait(format!(
                    "waiting for {} to agree on the initial members",
                    names.join(", ")
                ));
            }
        }
        _ => {}
    }
    Step::Promise(Promise { epoch: epoch(&this.promise).max(highest).saturating_add(1), founders })
}

fn epoch(promise: &Option<Promise>) -> u64 {
    promise.as_ref().map_or(0, |promise| promise.epoch)
}

/// Returns the reason to propose nothing although all founders have answered.
fn held_back(this: &ThisMember, round: &Round, others: &[&PeerIdentity]) -> Option<String> {
    if let Some((address, why)) = round.silent.first() {
        return Some(format!(
            "{address} was discovered but does not answer ({why}): it may belong to an existing \
             cluster, so no cluster is created until it answers or is no longer listed"
        ));
    }
    let answering = others.len() + 1;
    match round.desired {
        Desired::Unasked => None,
        Desired::Unknown => Some(
            "the desired number of members is unknown: no cluster is created until the replica count \
             can be read"
                .to_owned(),
        ),
        Desired::Count(desired) if answering * 2 > desired as usize => None,
        Desired::Count(desired) => Some(format!(
            "{answering} of {desired} desired members are reachable, including {}: no cluster is \
             created until more than half are",
            this.founder.name
        )),
    }
}

#[cfg(test)]
mod tests;
