//! The facts that all members of a cluster have shown together.

use std::collections::HashMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use kvd_api::pb::etcdserverpb::Member;
use kvd_base::ids::{LogIndex, MemberId, Term};
use kvd_member::replica::context::MemberContext;
use kvd_raft::{Role, Status};
use kvd_state::apply;

use crate::dialer::peer_url;
use crate::logs::Committed;
use crate::net::{Place, lock};

/// Leaders and committed entries of all members, and the violations of Raft among them.
#[derive(Default)]
pub struct Ledger {
    leaders: Mutex<HashMap<Term, MemberId>>,
    /// The highest applied index, and the list of members at it.
    members: Mutex<(LogIndex, Vec<Member>)>,
    pub faults: Mutex<Vec<String>>,
    pub committed: Mutex<Committed>,
    has_amnesia: AtomicBool,
}

impl Ledger {
    /// Stops comparing the members' leaders and entries, because some will forget their votes and logs.
    pub fn allow_amnesia(&self) {
        self.has_amnesia.store(true, Ordering::Relaxed);
    }

    pub fn has_amnesia(&self) -> bool {
        self.has_amnesia.load(Ordering::Relaxed)
    }

    fn leads(&self, term: Term, member: MemberId) {
        let first = *lock(&self.leaders).entry(term).or_insert(member);
        if first != member {
            let fault = format!("term {term} has two leaders: {first:x} and {member:x}");
            lock(&self.faults).push(fault);
        }
    }

    /// Notes the status of a member.
    pub fn observe(&self, member: &MemberContext, status: &Status) {
        if self.has_amnesia() {
            return;
        }
        if status.role == Role::Leader {
            self.leads(status.term, member.member_id);
        }
        if status.applied_index > lock(&self.members).0
            && let Ok(members) = apply::members(&member.store)
        {
            let mut newest = lock(&self.members);
            if status.applied_index > newest.0 {
                *newest = (status.applied_index, members);
            }
        }
    }

    /// Returns the highest index that any member has applied.
    pub fn applied_index(&self) -> LogIndex {
        lock(&self.members).0
    }

    /// Returns the member at `place`, if the newest list of members has one.
    pub fn listed(&self, place: Place) -> Option<Member> {
        let urls = [peer_url(place)];
        lock(&self.members).1.iter().find(|it| it.peer_ur_ls == urls).cloned()
    }

    /// Returns the ID of the newest leader.
    pub fn leader(&self) -> Option<MemberId> {
        let leaders = lock(&self.leaders);
        leaders.iter().max().map(|(_, member)| *member)
    }

    /// Returns the number of terms that had a leader.
    pub fn terms(&self) -> usize {
        lock(&self.leaders).len()
    }
}
