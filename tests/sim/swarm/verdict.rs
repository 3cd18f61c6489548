//! The checks after all faults have ended.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use kvd_api::health::State;
use kvd_api::pb::etcdserverpb::RangeRequest;
use kvd_api::pb::etcdserverpb::kv_client::KvClient;
use kvd_api::pb::mvccpb::KeyValue;
use kvd_tests::requests;
use kvd_tests::workload::Way;
use rand::RngExt;
use tokio::time::{sleep, timeout};

use super::actions::{FILLER, LAST_KEY, delete};
use super::harm::kept;
use super::run::{FOR_GOOD, MACHINES, Run, TICK, place};
use crate::checks::{PROGRESS, serves};
use crate::faults::Kind;
use crate::history::History;
use crate::member::SCRUB_INTERVAL;
use crate::users;

/// Longest time until all is well. Repairs that have failed back off.
const RECOVERY: Duration = Duration::from_secs(90);

impl Run {
    /// Repeats `check` until it passes.
    pub async fn until<T>(
        &mut self,
        what: &str,
        mut check: impl AsyncFnMut(&mut Run) -> Result<Result<T>>,
    ) -> Result<T> {
        let end = Instant::now() + RECOVERY;
        loop {
            let outcome = check(self).await?;
            if outcome.is_ok() || Instant::now() > end {
                return outcome.with_context(|| format!("waited {RECOVERY:?} for {what}"));
            }
            self.during(sleep(10 * TICK)).await?;
        }
    }

    /// Errors: a voter does not serve again.
    pub async fn check_recovery(&mut self) -> Result<()> {
        if self.plan.settings.quota_bytes > 0 {
            self.until("a compaction", async |run| {
                run.during(free_space(run.way_to_voter(0), Arc::clone(&run.history))).await
            })
            .await?;
        }
        self.await_service().await?;
        if self.has_lost_data {
            // A scrub finds the rest of the damage.
            self.during(sleep(SCRUB_INTERVAL * 3 / 2)).await?;
            self.await_service().await?;
        }
        Ok(())
    }

    pub async fn await_service(&mut self) -> Result<()> {
        self.until("all voters to serve", async |run| {
            // Autopilot must promote the learners.
            let voters = if run.plan.settings.has_autopilot { run.members() } else { run.voters() };
            for one in voters {
                let way = run.ways[one].clone();
                if let Err(error) = run.during(serves(&way)).await? {
                    return Ok(Err(error.context(format!("m{}", place(one)))));
                }
            }
            Ok(Ok(()))
        })
        .await
    }

    /// Errors: damage stays, or a condition stays bad without a cause.
    pub async fn check_health(&mut self) -> Result<()> {
        self.until("good health", async |run| {
            Ok(run.members().into_iter().try_for_each(|one| run.expect_health(one)))
        })
        .await
    }

    fn expect_health(&self, one: usize) -> Result<()> {
        let machine = &self.cluster.machines[one];
        ensure!(!self.has_flipped_value(one), "m{} keeps a damaged value", place(one));
        let conditions =
            machine.conditions().with_context(|| format!("m{} does not serve", place(one)))?;
        for condition in conditions.iter().filter(|it| it.state() == State::Bad) {
            let has_cause = match condition.name.as_str() {
                "damage" => machine.may_find_damage,
                // These judge the last five minutes, and a run is too short to outlast them.
                "disk_latency" => self.plan.events.iter().any(|it| it.delays_syncs()),
                "network_latency" | "peer_contact" | "stability" => true,
                _ => false,
            };
            ensure!(has_cause, "m{} reports {}: {}", place(one), condition.name, condition.cause);
        }
        Ok(())
    }

    /// Restarts all members, so that they read their files.
    ///
    /// Errors: a member has other data than before.
    pub async fn check_restart(&mut self) -> Result<()> {
        let first = self.voters()[0];
        let (revision, before) = self.read_all(first, 0).await?;
        for (key, value) in (0..MACHINES).map(kept) {
            ensure!(before.iter().any(|it| it.key == key && it.value == value), "{key} is lost");
        }
        ensure!(before.last().is_some_and(|it| it.key == LAST_KEY), "the last key is lost");
        self.check_standby(revision, &before).await?;
        for one in self.members() {
            let kind = if self.random.random() { Kind::Kill } else { Kind::PowerCut };
            self.fault(kind, one, Duration::ZERO)?;
        }
        for one in self.members() {
            self.expect_data(one, revision, &before).await?;
        }
        for one in self.voters() {
            self.expect_auth(one).await?;
        }
        self.check_health().await?;
        self.check_restore(revision, &before).await?;
        if self.plan.forces_new_cluster {
            eprintln!("m{} forces a new cluster", place(first));
            self.fault(Kind::Blackout, first, FOR_GOOD)?;
            self.cluster.end_effects(|it| it.machine == first)?;
            self.cluster.machines[first].forces_new_cluster = true;
            // Its log may contradict those of the others from here on.
            self.cluster.machines[first].is_damaged = true;
            self.expect_data(first, revision, &before).await?;
            serves(&self.ways[first]).await?;
        }
        Ok(())
    }

    /// Errors: a member takes a write from a user without rights.
    pub async fn expect_auth(&mut self, one: usize) -> Result<()> {
        if self.plan.has_auth {
            let way = self.ways[one].clone();
            let put = async || users::put_as_guest(way().await?, "guest").await;
            let is_taken = self.until("a refusal", async |run| run.during(put()).await).await?;
            ensure!(!is_taken, "m{} has lost its users", place(one));
        }
        Ok(())
    }

    pub async fn expect_data(
        &mut self,
        one: usize,
        revision: i64,
        before: &[KeyValue],
    ) -> Result<()> {
        let (_, after) = self.read_all(one, revision).await?;
        let changed =
            before.iter().chain(&after).find(|it| !before.contains(it) || !after.contains(it));
        ensure!(
            before == after,
            "m{} has started with another {:?}",
            place(one),
            changed.map(|it| &it.key)
        );
        Ok(())
    }

    /// Returns the revision of a member, and all its pairs at `revision`.
    async fn read_all(&mut self, one: usize, revision: i64) -> Result<(i64, Vec<KeyValue>)> {
        let way = self.ways[one].clone();
        let read = async || {
            let request = RangeRequest {
                revision,
                // Learners serve no other reads.
                serializable: revision > 0,
                ..requests::all_keys()
            };
            let answer =
                timeout(PROGRESS, KvClient::new(way().await?).range(request)).await??.into_inner();
            Ok((answer.header.as_ref().context("a header")?.revision, answer.decode_kvs()?))
        };
        self.until(&format!("the keys of m{}", place(one)), async |run| run.during(read()).await)
            .await
    }
}

async fn free_space(way: Way, history: Arc<History>) -> Result<()> {
    let channel = way().await?;
    let mut kv = KvClient::new(channel.clone());
    let header = kv.delete_range(delete(FILLER)).await?.into_inner().header;
    match history.compact(&channel, header.context("a header")?.revision, true).await {
        Err(error) if error.to_string().contains("has been compacted") => Ok(()),
        outcome => outcome,
    }
}
