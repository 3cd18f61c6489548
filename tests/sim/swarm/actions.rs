//! The actions of an operator. They run beside the faults, so any of them may fail.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context, Result};
use kvd_api::pb::etcdserverpb::cluster_client::ClusterClient;
use kvd_api::pb::etcdserverpb::kv_client::KvClient;
use kvd_api::pb::etcdserverpb::maintenance_client::MaintenanceClient;
use kvd_api::pb::etcdserverpb::request_op::Request;
use kvd_api::pb::etcdserverpb::{
    DefragmentRequest, DeleteRangeRequest, MemberAddRequest, MemberPromoteRequest,
    MemberRemoveRequest, MoveLeaderRequest, RequestOp, SnapshotRequest, TxnRequest,
};
use kvd_tests::requests::put;
use kvd_tests::workload::Way;
use rand::RngExt;
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::plan::{Event, SMALL_QUOTA};
use super::run::{MACHINES, Run, place};
use crate::checks::{PROGRESS, connect, serves};
use crate::dialer::peer_url;
use crate::history::History;
use crate::ledger::Ledger;
use crate::net::lock;
use crate::{paths, users};

/// The last of all keys. It always exists.
pub const LAST_KEY: &str = "z";
/// The key whose history fills the store.
pub const FILLER: &str = "filler";
/// Size of a large value.
pub const LARGE: usize = 1 << 18;
const MEMBERS_MAX: usize = 5;

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Action {
    Add,
    AddLearner,
    /// Promotes the learner, or adds one first.
    Promote,
    Remove,
    /// Removes a member and adds another.
    Replace,
    MoveLeader,
    /// Deletes up to `\0` and puts a deleted key again in one transaction, then compacts at its revision.
    CompactLastWrite,
    Defragment,
    /// Downloads a snapshot slowly.
    Snapshot,
    /// Writes until the store is above its quota.
    Fill,
    /// Grants and revokes a permission, and tries to use it at another member.
    Revoke,
}

impl Action {
    /// The actions that need no authentication.
    pub const ALL: [Action; 10] = [
        Action::Add,
        Action::AddLearner,
        Action::Promote,
        Action::Remove,
        Action::Replace,
        Action::MoveLeader,
        Action::CompactLastWrite,
        Action::Defragment,
        Action::Snapshot,
        Action::Fill,
    ];
}

impl Run {
    fn operator(&mut self, way: Way) -> Operator {
        Operator {
            way,
            ways: self.ways.clone(),
            guest_key: format!("guest/{}", self.random.random::<u32>()),
            adds_pair: self.plan.adds_pairs && self.voters().len() + 2 <= MEMBERS_MAX,
            history: Arc::clone(&self.history),
            ledger: Arc::clone(&self.cluster.world.ledger),
            spares: Arc::clone(&self.spares),
            unsure: Arc::clone(&self.unsure),
        }
    }

    /// Adds the first voters that are not founders.
    pub async fn grow(&mut self) -> Result<()> {
        let operator = self.operator(self.way_to_voter(0));
        for one in self.plan.founders..self.plan.voters {
            self.until("a new member", async |run| run.during(operator.add(false)).await).await?;
            let way = self.ways[one].clone();
            self.until("its start", async |run| run.during(serves(&way)).await).await?;
        }
        Ok(())
    }

    /// Begins an action on the member of the machine `target`. Returns false if it is impossible.
    pub fn act(&mut self, action: Action, mut target: usize) -> bool {
        let members = self.members();
        let voters = self.voters();
        let number = self.random.random_range(0..MACHINES);
        let mut way = self.way_to_voter(number);
        match action {
            Action::Add | Action::AddLearner if voters.len() > MEMBERS_MAX => return false,
            Action::Remove | Action::Replace if !self.can_spare(target) => return false,
            Action::Promote => {
                let Some(learner) = members.into_iter().find(|it| !voters.contains(it)) else {
                    self.act(Action::AddLearner, target);
                    return false;
                };
                target = learner;
            }
            Action::MoveLeader => {
                way = Arc::clone(&self.ways[self.cluster.leader().unwrap_or(target)])
            }
            Action::Defragment | Action::Snapshot => way = Arc::clone(&self.ways[target]),
            _ => {}
        }
        let Some(member) = self.cluster.world.ledger.listed(place(target)) else {
            return false;
        };
        if matches!(action, Action::Promote | Action::Remove | Action::Replace) {
            if lock(&self.unsure).contains_key(&target) {
                return false;
            }
            lock(&self.unsure).insert(target, action == Action::Promote);
            self.leaving.extend((action != Action::Promote).then_some(target));
        }
        let operator = self.operator(way);
        eprintln!("{action:?} (m{}) begins", place(target));
        self.actions.spawn(async move {
            let outcome = timeout(PROGRESS, operator.carry_out(action, target, member.id)).await;
            match outcome.context("no answer").flatten() {
                Ok(()) => {
                    eprintln!("{action:?} (m{}) is done", place(target));
                    paths::reach(&Event::Action(action).name());
                }
                Err(error) => {
                    let cause = error
                        .downcast_ref::<Status>()
                        .map_or(error.to_string(), |it| it.message().into());
                    eprintln!("{action:?} (m{}) fails: {cause}", place(target));
                }
            }
        });
        true
    }
}

struct Operator {
    way: Way,
    ways: Vec<Way>,
    guest_key: String,
    adds_pair: bool,
    history: Arc<History>,
    ledger: Arc<Ledger>,
    spares: Arc<Mutex<Vec<usize>>>,
    unsure: Arc<Mutex<BTreeMap<usize, bool>>>,
}

impl Operator {
    async fn carry_out(&self, action: Action, target: usize, id: u64) -> Result<()> {
        let channel = connect(&self.way).await?;
        let mut cluster = ClusterClient::new(channel.clone());
        let mut maintenance = MaintenanceClient::new(channel.clone());
        let mut kv = KvClient::new(channel.clone());
        match action {
            Action::Add if self.adds_pair => {
                self.add(false).await?;
                self.add(false).await?;
            }
            Action::Add | Action::AddLearner => self.add(action == Action::AddLearner).await?,
            Action::Revoke => self.revoke(target).await?,
            Action::Promote => {
                let answer = cluster.member_promote(MemberPromoteRequest { id }).await;
                answer.inspect_err(|status| self.note_failure(target, status))?;
            }
            Action::Remove | Action::Replace => {
                let answer = cluster.member_remove(MemberRemoveRequest { id }).await;
                answer.inspect_err(|status| self.note_failure(target, status))?;
                if action == Action::Replace {
                    self.add(false).await?;
                }
            }
            Action::MoveLeader => {
                drop(maintenance.move_leader(MoveLeaderRequest { target_id: id }).await?)
            }
            Action::CompactLastWrite => {
                let revision = replace_last_key(&mut kv).await?;
                self.history.compact(&channel, revision, true).await?;
            }
            Action::Defragment => drop(maintenance.defragment(DefragmentRequest {}).await?),
            Action::Snapshot => {
                let mut parts = maintenance.snapshot(SnapshotRequest {}).await?.into_inner();
                while parts.message().await?.is_some() {
                    sleep(Duration::from_millis(50)).await;
                }
            }
            Action::Fill => {
                for _ in 0..=SMALL_QUOTA / LARGE {
                    match kv.put(put(FILLER, vec![b'f'; LARGE])).await {
                        Err(status) if status.code() == Code::ResourceExhausted => break,
                        answer => drop(answer?),
                    }
                }
            }
        }
        Ok(())
    }

    async fn revoke(&self, target: usize) -> Result<()> {
        let guest = connect(&self.ways[target]).await?;
        users::grant_and_revoke(connect(&self.way).await?, &self.guest_key).await?;
        if users::put_as_guest(guest, &self.guest_key).await? {
            lock(&self.ledger.faults)
                .push(format!("m{} accepts a revoked permission", place(target)));
        }
        Ok(())
    }

    async fn add(&self, is_learner: bool) -> Result<()> {
        let mut cluster = ClusterClient::new(connect(&self.way).await?);
        let machine = lock(&self.spares).pop().context("no machine is left")?;
        lock(&self.unsure).insert(machine, !is_learner);
        let request = MemberAddRequest { peer_ur_ls: vec![peer_url(place(machine))], is_learner };
        cluster.member_add(request).await.inspect_err(|status| {
            self.note_failure(machine, status);
            lock(&self.spares).extend(is_refusal(status).then_some(machine));
        })?;
        Ok(())
    }

    fn note_failure(&self, machine: usize, status: &Status) {
        if is_refusal(status) {
            lock(&self.unsure).remove(&machine);
        }
    }
}

/// Reports whether a change of the members has certainly not happened.
fn is_refusal(status: &Status) -> bool {
    status.code() == Code::FailedPrecondition || status.message().contains("unhealthy cluster")
}

pub fn delete(key: &'static str) -> DeleteRangeRequest {
    DeleteRangeRequest { key: key.into(), ..DeleteRangeRequest::default() }
}

/// Makes all `requests` in one transaction, and returns its revision.
pub async fn commit(kv: &mut KvClient<Channel>, requests: Vec<Request>) -> Result<i64> {
    let success = requests.into_iter().map(|it| RequestOp { request: Some(it) }).collect();
    let answer = kv.txn(TxnRequest { success, ..TxnRequest::default() }).await?;
    Ok(answer.into_inner().header.context("a header")?.revision)
}

async fn replace_last_key(kv: &mut KvClient<Channel>) -> Result<i64> {
    let rest = DeleteRangeRequest { range_end: "\0".into(), ..delete(LAST_KEY) };
    commit(kv, vec![Request::RequestDeleteRange(rest), Request::RequestPut(put(LAST_KEY, "again"))])
        .await
}
