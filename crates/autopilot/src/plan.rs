//! The leader's decisions about members, with reasons.
//!
//! The leader makes one change at a time. It removes a voter only if the remaining voters that
//! answer are a majority of the remaining voters. So autopilot's own changes never cost the quorum.

use std::time::Duration;

use kvd_base::ids::MemberId;

use crate::name;

/// A member, as the leader sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Member {
    /// Its ID.
    pub id: MemberId,
    /// Its name. Empty until it has been started.
    pub name: String,
    /// Its URLs for peers.
    pub peer_urls: Vec<String>,
    /// True if it was added without a vote.
    pub learner: bool,
    /// True if it votes. A vote that raises the quorum waits until its member has caught up.
    pub votes: bool,
    /// True for the leader itself.
    pub local: bool,
    /// Time for which it has been reachable, or `None` if it is not.
    pub reachable_for: Option<Duration>,
    /// Time for which it has been unreachable, as far as this leader knows.
    pub unreachable_for: Duration,
    /// Time for which it has lacked at most the latest entries.
    pub caught_up_for: Option<Duration>,
    /// Number of entries of the leader's log that it lacks.
    pub lag: Option<u64>,
    /// True if it is reachable, but reports that a write or sync does not return.
    pub disk_hangs: bool,
}

impl Member {
    /// Returns its name, or one from its peer URL if it has not published its name.
    pub fn called(&self) -> &str {
        match name::called(&self.name, &self.peer_urls) {
            "" => self.peer_urls.first().map_or("", String::as_str),
            called => called,
        }
    }

    /// Returns true if it is reachable.
    pub fn answers(&self) -> bool {
        self.local || self.reachable_for.is_some()
    }

    /// Returns true if it can store entries, and so help to form a quorum.
    fn is_working(&self) -> bool {
        self.answers() && !self.disk_hangs
    }

    /// Returns true if it has started, works, and lacks few entries.
    pub fn is_healthy(&self) -> bool {
        self.is_working() && (self.local || !self.name.is_empty() && self.caught_up_for.is_some())
    }

    /// Returns the time for which it has been healthy. For the leader that is forever.
    pub fn stable_for(&self) -> Duration {
        match (self.local, self.reachable_for, self.caught_up_for) {
            (true, ..) => Duration::MAX,
            (false, Some(reachable), Some(caught_up)) if !self.name.is_empty() => {
                reachable.min(caught_up)
            }
            _ => Duration::ZERO,
        }
    }

    /// Returns true if its number is too high for `desired` members. Returns `None` if `desired` is
    /// unknown or its name has no number. If `desired` is 0, all members stop but none leaves.
    pub fn is_surplus(&self, desired: Option<u32>, first_ordinal: u32) -> Option<bool> {
        is_surplus(self.called(), desired?, first_ordinal)
    }
}

/// Returns true if the number of the member `name` is too high for `desired` members counted from
/// `first_ordinal`. Returns `None` if its name has no number.
pub fn is_surplus(name: &str, desired: u32, first_ordinal: u32) -> Option<bool> {
    let (_, number) = name::ordinal(name)?;
    Some(desired > 0 && number.saturating_sub(first_ordinal) >= desired)
}

/// Returns true if no member's name ends in a number. Then names do not tell which members are
/// wanted, so members are counted.
fn is_counted(view: &View) -> bool {
    view.members.iter().all(|member| name::ordinal(member.called()).is_none())
}

fn answering(view: &View) -> usize {
    view.members.iter().filter(|member| member.answers()).count()
}

/// Returns true if the member `name`, which was told to stop, leaves for good. Its number decides.
/// Without numbers it leaves if more members answer than are wanted. If `desired` is 0, all members
/// stop but none leaves.
pub fn goes_for_good(view: &View, name: &str, desired: u32, first_ordinal: u32) -> bool {
    is_surplus(name, desired, first_ordinal)
        .unwrap_or_else(|| desired > 0 && is_counted(view) && answering(view) > desired as usize)
}

/// Rules for removing dead members that may come back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Cleanup {
    /// Time without a response after which a member counts as dead.
    pub threshold: Duration,
    /// Minimum number of voters that must remain.
    pub min_quorum: u32,
}

/// The leader's settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Policy {
    /// Time for which a learner must have been healthy before it is promoted.
    pub stabilization: Duration,
    /// Time for which an unwanted member must have been silent before it is removed. A running
    /// member leaves by itself.
    pub leave_after: Duration,
    /// Time after which a learner that was added and never started is removed.
    pub abandon_after: Duration,
    /// Rules for removing dead members, or `None` to keep them.
    pub cleanup: Option<Cleanup>,
    /// The lowest number of names with ordinals.
    pub first_ordinal: u32,
}

/// Everything that the leader sees.
#[derive(Clone, Debug, Default)]
pub struct View {
    /// All members.
    pub members: Vec<Member>,
    /// The wanted number of members, if known.
    pub desired: Option<u32>,
}

/// Kinds of actions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// Gives a learner a vote.
    Promote,
    /// Removes an unwanted member.
    Leave,
    /// Removes a dead member by the policy.
    Cleanup,
    /// Removes a learner that never started.
    Abandoned,
    /// Removes a member whose disk was lost, so that it can be added again.
    Replace,
    /// Adds a learner.
    Join,
}

impl Kind {
    /// All kinds.
    pub const ALL: [Kind; 6] =
        [Kind::Promote, Kind::Leave, Kind::Cleanup, Kind::Abandoned, Kind::Replace, Kind::Join];

    /// The name in JSON, logs and metrics.
    pub fn name(self) -> &'static str {
        match self {
            Kind::Promote => "promote",
            Kind::Leave => "leave",
            Kind::Cleanup => "cleanup",
            Kind::Abandoned => "abandoned",
            Kind::Replace => "replace",
            Kind::Join => "join",
        }
    }
}

/// A change that concerns one member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Action {
    /// The type of change.
    pub kind: Kind,
    /// The member's ID.
    pub id: MemberId,
    /// The reason.
    pub why: String,
}

/// The next action, and the changes that must wait.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// The next action, if any.
    pub next: Option<Action>,
    /// Members that are skipped, with the reason.
    pub held: Vec<(MemberId, String)>,
}

/// Decides what the leader does next.
pub fn plan(view: &View, policy: &Policy) -> Plan {
    let mut plan = Plan::default();
    for member in view.members.iter().filter(|member| !member.local) {
        let Some(wish) = wish(view, policy, member) else {
            continue;
        };
        let under_way = change_under_way(view, member.id);
        let refused = match (&wish, &under_way) {
            (Err(why), _) => Some(why.clone()),
            (Ok(_), Some(why)) => Some(why.clone()),
            (Ok(action), None) => refusal(view, policy, member, action.kind).err(),
        };
        match (wish, refused) {
            (Ok(action), None) if plan.next.is_none() => plan.next = Some(action),
            (Ok(action), None) => {
                let why =
                    format!("{}; waiting for another membership change to finish", action.why);
                plan.held.push((member.id, why));
            }
            (_, Some(why)) => plan.held.push((member.id, why)),
            // A wish that is only a reason to wait always results in `refused`.
            (Err(_), None) => {}
        }
    }
    plan
}

/// Returns the change that a member needs, or the reason why that has to wait. Returns `None` if it
/// needs none.
fn wish(view: &View, policy: &Policy, member: &Member) -> Option<Result<Action, String>> {
    let silent = member.unreachable_for;
    if member.is_surplus(view.desired, policy.first_ordinal) == Some(true) {
        let desired = view.desired.unwrap_or(0);
        if member.answers() {
            let why = format!(
                "the desired cluster size is {desired}, which excludes this member: it will be removed \
                 once its process is stopped"
            );
            return Some(Err(why));
        }
        if silent < policy.leave_after {
            let why = format!(
                "the desired cluster size is {desired}, and this extra member is unreachable: it will \
                 be removed after {} s",
                policy.leave_after.as_secs()
            );
            return Some(Err(why));
        }
        let why = format!(
            "the desired cluster size is {desired}, and this extra member has not answered for {} s",
            silent.as_secs()
        );
        return Some(Ok(act_on(member, Kind::Leave, why)));
    }
    if let Some(wish) = one_too_many(view, policy, member) {
        return Some(wish);
    }
    if member.learner {
        return learner(policy, member);
    }
    if !member.answers() && !member.votes {
        return Some(Err("it has not caught up and does not answer".to_owned()));
    }
    let cleanup = policy.cleanup?;
    if member.answers() {
        return None;
    }
    if silent < cleanup.threshold {
        let why = format!(
            "it has not answered for {} s; dead members are removed after {} s",
            silent.as_secs(),
            cleanup.threshold.as_secs()
        );
        return Some(Err(why));
    }
    let why = format!("it has not answered for {} s", silent.as_secs());
    Some(Ok(act_on(member, Kind::Cleanup, why)))
}

fn act_on(member: &Member, kind: Kind, why: String) -> Action {
    Action { kind, id: member.id, why }
}

/// Handles members without numbers, if there are more than wanted. The member that has been silent
/// for longest is removed, because the others have taken its place.
fn one_too_many(view: &View, policy: &Policy, member: &Member) -> Option<Result<Action, String>> {
    let desired = view.desired.filter(|desired| *desired > 0)?;
    let all = view.members.len();
    if member.answers() || all <= desired as usize || !is_counted(view) {
        return None;
    }
    let silent = view.members.iter().filter(|other| !other.answers());
    let longest = silent.max_by_key(|other| (other.unreachable_for, other.id))?;
    let seconds = member.unreachable_for.as_secs();
    if longest.id != member.id {
        let why = format!(
            "the desired cluster size is {desired}, not {all}, but {} is first in line for removal: it \
             has been unreachable for longer",
            longest.called()
        );
        return Some(Err(why));
    }
    if member.unreachable_for < policy.leave_after {
        let why = format!(
            "the desired cluster size is {desired}, not {all}, and this member is unreachable: it will \
             be removed after {} s",
            policy.leave_after.as_secs()
        );
        return Some(Err(why));
    }
    Some(Ok(Action {
        kind: Kind::Leave,
        id: member.id,
        why: format!(
            "the desired cluster size is {desired}, not {all}, and this member has not answered for \
             {seconds} s"
        ),
    }))
}

fn learner(policy: &Policy, member: &Member) -> Option<Result<Action, String>> {
    if member.name.is_empty() {
        let silent = member.unreachable_for;
        if !member.answers() && silent >= policy.abandon_after {
            let why = format!("it was added {} s ago and never started", silent.as_secs());
            return Some(Ok(act_on(member, Kind::Abandoned, why)));
        }
        return Some(Err("it was added but has not been started".to_owned()));
    }
    if !member.answers() {
        return Some(Err("it does not answer".to_owned()));
    }
    if member.disk_hangs {
        return Some(Err("its disk hangs".to_owned()));
    }
    if member.caught_up_for.is_none() {
        return Some(Err(match member.lag {
            Some(lag) => format!("it is {lag} log entries behind"),
            None => "its replication progress is unknown".to_owned(),
        }));
    }
    let stable = member.stable_for();
    if stable < policy.stabilization {
        let why = format!(
            "it has been healthy for {:.1} s; it will be promoted after {:.1} s",
            stable.as_secs_f64(),
            policy.stabilization.as_secs_f64()
        );
        return Some(Err(why));
    }
    let why = format!("it has caught up and been healthy for {} s", stable.as_secs());
    Some(Ok(act_on(member, Kind::Promote, why)))
}

/// Returns a reason to wait if another member than `id` waits for its vote. `id` itself does not
/// count: if it died before it got its vote, it is in no quorum and may be removed.
fn change_under_way(view: &View, id: MemberId) -> Option<String> {
    let mut others = view.members.iter().filter(|member| member.id != id);
    let joining = others.find(|member| !member.learner && !member.votes)?;
    Some(format!("{} must become a voter first", joining.called()))
}

fn quorum(voters: usize) -> usize {
    voters / 2 + 1
}

/// Checks that an action keeps the cluster safe.
///
/// Fails with the reason if it does not.
fn refusal(view: &View, policy: &Policy, member: &Member, kind: Kind) -> Result<(), String> {
    match kind {
        Kind::Promote | Kind::Abandoned | Kind::Join => Ok(()),
        Kind::Leave | Kind::Replace => check_removal(view, member, 1),
        Kind::Cleanup => {
            let least = policy.cleanup.map_or(0, |cleanup| cleanup.min_quorum);
            check_removal(view, member, usize::try_from(least).unwrap_or(usize::MAX))
        }
    }
}

/// Refuses to remove a voter if the remaining voters that answer are not a majority, or if fewer
/// than `least` voters remain.
fn check_removal(view: &View, member: &Member, least: usize) -> Result<(), String> {
    if member.learner {
        return Ok(());
    }
    let stay = view.members.iter().filter(|other| other.id != member.id && other.votes);
    let mut voters = 0;
    let mut healthy = 0;
    for other in stay {
        voters += 1;
        healthy += usize::from(other.is_working());
    }
    if voters < least.max(1) {
        return Err(format!(
            "{voters} voters would remain, but at least {} are required",
            least.max(1)
        ));
    }
    if healthy < quorum(voters) {
        return Err(format!(
            "without this member, {healthy} of {voters} voters would be working, but a quorum needs {}",
            quorum(voters)
        ));
    }
    Ok(())
}

/// A process that asks to be added.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Applicant {
    /// The ID that it would get. It is derived from its disk.
    pub id: MemberId,
    /// Its name.
    pub name: String,
    /// Its URLs for peers.
    pub peer_urls: Vec<String>,
}

/// The decision about a request to be added.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Admission {
    /// It is already a member, with this disk.
    Known,
    /// Add it as a learner.
    Add,
    /// First remove this member, whose place it takes.
    Replace(Action),
    /// Ask again later. The text has the reason.
    Wait(String),
    /// Refused until an operator changes something. The text has the reason.
    Refuse(String),
}

/// Decides about a request to be added, on the leader.
pub fn admit(view: &View, policy: &Policy, who: &Applicant, learners_max: usize) -> Admission {
    if view.members.iter().any(|member| member.id == who.id) {
        return Admission::Known;
    }
    if view.desired.and_then(|desired| is_surplus(&who.name, desired, policy.first_ordinal))
        == Some(true)
    {
        return Admission::Wait(format!(
            "the desired cluster size is {}, which does not include {}: scale up to let it join",
            view.desired.unwrap_or(0),
            who.name
        ));
    }
    if let Some(old) = view.members.iter().find(|member| shares_url_or_name(member, who)) {
        return replace(view, policy, who, old);
    }
    if let Some(desired) = view.desired.filter(|desired| *desired > 0)
        && places_taken(view, policy, who, desired) >= desired as usize
    {
        return Admission::Wait(format!(
            "the desired cluster size is {desired}, and the cluster already has that many members: scale up \
             to let {} join",
            who.name
        ));
    }
    if let Some(why) = change_under_way(view, who.id) {
        return Admission::Wait(why);
    }
    let learners: Vec<&str> =
        view.members.iter().filter(|member| member.learner).map(Member::called).collect();
    if learners.len() >= learners_max {
        return Admission::Wait(format!(
            "{} must be promoted first: the cluster allows at most {learners_max} learners at a time",
            learners.join(", ")
        ));
    }
    let voters = voters(view);
    let healthy = voters.iter().filter(|voter| voter.answers()).count();
    if healthy >= quorum(voters.len()) {
        Admission::Add
    } else {
        Admission::Wait(format!("no quorum: {healthy} of {} voters are reachable", voters.len()))
    }
}

/// Counts the members that compete with `who` for the `desired` places. A member with a wanted number keeps
/// its place while it is down, whereas one without a number has it only while it answers.
///
/// Within a set such as `etcd-N`, only that set competes. Otherwise a member that was added by hand would
/// keep a pod from returning after the loss of its disk.
fn places_taken(view: &View, policy: &Policy, who: &Applicant, desired: u32) -> usize {
    let set = name::ordinal(&who.name).map(|(set, _)| set);
    let is_sibling = |member: &Member| {
        name::ordinal(member.called()).is_some_and(|(other_set, _)| Some(other_set) == set)
    };
    let has_siblings = view.members.iter().any(is_sibling);
    let rivals = view.members.iter().filter(|member| !has_siblings || is_sibling(member));
    rivals
        .filter(|member| match member.is_surplus(Some(desired), policy.first_ordinal) {
            Some(is_surplus) => !is_surplus,
            None => member.answers(),
        })
        .count()
}

fn shares_url_or_name(member: &Member, who: &Applicant) -> bool {
    member.peer_urls.iter().any(|url| who.peer_urls.contains(url))
        || (!member.name.is_empty() && member.name == who.name)
}

fn replace(view: &View, policy: &Policy, who: &Applicant, old: &Member) -> Admission {
    let called = old.called();
    if old.local {
        return Admission::Refuse(format!(
            "the leader is also named {called}: two members with one name; give the new member another --name"
        ));
    }
    if old.answers() {
        return Admission::Refuse(format!(
            "{called} (member {:x}) is still running with its own disk, so it cannot be replaced. If it \
             has only just exited, try again. Otherwise there are two members with one name: rename the \
             new one",
            old.id
        ));
    }
    if let Some(why) = change_under_way(view, old.id) {
        return Admission::Wait(why);
    }
    match refusal(view, policy, old, Kind::Replace) {
        Ok(()) => Admission::Replace(Action {
            kind: Kind::Replace,
            id: old.id,
            why: format!("{} has restarted without the data of {called} ({:x})", who.name, old.id),
        }),
        Err(why) => Admission::Wait(format!("the old {called} cannot be removed: {why}")),
    }
}

/// Returns the members that count for the quorum.
fn voters(view: &View) -> Vec<&Member> {
    view.members.iter().filter(|member| member.votes).collect()
}

/// Returns the number of voters that may fail before the quorum is lost.
pub fn failure_tolerance(view: &View) -> usize {
    let voters = voters(view);
    let healthy = voters.iter().filter(|voter| voter.is_healthy()).count();
    healthy.saturating_sub(quorum(voters.len()))
}

/// Returns true if all members are healthy and all voters have their vote.
pub fn is_healthy(view: &View) -> bool {
    !view.members.is_empty() && view.members.iter().all(is_whole)
}

fn is_whole(member: &Member) -> bool {
    member.is_healthy() && (member.learner || member.votes)
}

#[cfg(test)]
mod tests;
