//! Several members as one cluster, and the data that they must agree on.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use kvd_api::pb::etcdserverpb::{HashKvResponse, StatusResponse};
use tempfile::TempDir;

use crate::member::Member;
use crate::require;
use crate::wait;

/// Longest time until a cluster serves.
pub const READY_DEADLINE: Duration = Duration::from_secs(30);

/// The flag for tests that an election would fail, so that a pause of two seconds causes none. It delays the
/// start of a cluster by a few seconds, and raises the shortest TTL of a lease to five seconds.
pub const LONG_ELECTION_TIMEOUT: &str = "--election-timeout=3000";

/// A cluster of `kvd` processes in one temporary folder.
#[derive(Debug)]
pub struct Cluster {
    /// The members, in order of their names.
    pub members: Vec<Member>,
    initial_cluster: String,
    folder: TempDir,
}

impl Cluster {
    /// Prepares `size` members `m0`, `m1`, … with the same extra arguments. Does not start them.
    pub fn prepare(size: usize, arguments: &[&str]) -> Result<Cluster> {
        Cluster::prepare_with_tls(size, arguments, (false, false))
    }

    /// As [`Cluster::prepare`], with `https` URLs where `tls` is true: `(clients, peers)`. The
    /// arguments must include the settings for TLS.
    pub fn prepare_with_tls(size: usize, arguments: &[&str], tls: (bool, bool)) -> Result<Cluster> {
        let folder = tempfile::Builder::new().prefix("kvd-test-").tempdir()?;
        let mut members = Vec::with_capacity(size);
        for number in 0..size {
            let name = format!("m{number}");
            let mut member = Member::new(&name, &folder.path().join(&name))?;
            member.use_tls(tls.0, tls.1);
            member.add_arguments(arguments);
            members.push(member);
        }
        let entries: Vec<String> =
            members.iter().map(|m| format!("{}={}", m.name(), m.peer_url())).collect();
        Ok(Cluster { members, initial_cluster: entries.join(","), folder })
    }

    /// Prepares and starts the members, and waits until every one serves.
    pub async fn start(size: usize, arguments: &[&str]) -> Result<Cluster> {
        Cluster::start_program(None, size, arguments).await
    }

    /// As [`Cluster::start`], with [another program](Member::set_program).
    pub async fn start_program(
        program: Option<&Path>,
        size: usize,
        arguments: &[&str],
    ) -> Result<Cluster> {
        let mut cluster = Cluster::prepare(size, arguments)?;
        for member in &mut cluster.members {
            member.set_program(program);
        }
        cluster.start_all().await?;
        Ok(cluster)
    }

    /// Returns the members' URLs for clients.
    pub fn client_urls(&self) -> Vec<String> {
        self.members.iter().map(Member::client_url).collect()
    }

    /// Returns the value of `--initial-cluster`.
    pub fn initial_cluster(&self) -> &str {
        &self.initial_cluster
    }

    /// Returns the folder that holds all files of the cluster.
    pub fn folder(&self) -> &Path {
        self.folder.path()
    }

    /// Starts every member that does not run, and waits until they serve.
    pub async fn start_all(&mut self) -> Result<()> {
        for index in 0..self.members.len() {
            if self.members[index].pid().is_none() {
                self.spawn(index)?;
            }
        }
        for member in &mut self.members {
            member.wait_ready(READY_DEADLINE).await?;
        }
        Ok(())
    }

    /// Starts a member without waiting until it serves.
    pub fn spawn(&mut self, index: usize) -> Result<()> {
        self.members[index].start(&self.initial_cluster)
    }

    /// Starts a member again and waits until it serves.
    pub async fn restart(&mut self, index: usize) -> Result<()> {
        self.spawn(index)?;
        self.members[index].wait_ready(READY_DEADLINE).await
    }

    /// Returns the index of the leader, as a majority of the running members see it.
    pub async fn leader(&self) -> Result<usize> {
        wait::closely_until("one leader", READY_DEADLINE, || async {
            let mut leads = None;
            let mut running = 0;
            let mut agree = 0;
            for (index, member) in self.members.iter().enumerate() {
                if member.pid().is_none() {
                    continue;
                }
                running += 1;
                let Some(status) = quick_status(member).await else {
                    continue;
                };
                let own_id = status.header.context("a status has a header")?.member_id;
                if status.leader == own_id {
                    leads = Some((index, own_id));
                }
            }
            let (index, id) = leads.context("nobody leads")?;
            for member in &self.members {
                if member.pid().is_some()
                    && quick_status(member).await.is_some_and(|s| s.leader == id)
                {
                    agree += 1;
                }
            }
            ensure!(agree * 2 > running, "only {agree} of {running} follow it");
            Ok(index)
        })
        .await
    }

    /// Makes a member the leader.
    pub async fn move_leader(&self, index: usize) -> Result<()> {
        wait::until("the new leader", READY_DEADLINE, || async {
            let header = self.members[index].status().await?.header;
            let id = format!("{:x}", header.context("a header")?.member_id);
            let moved = self.members[self.leader().await?].kvctl(&["move-leader", &id])?;
            ensure!(self.leader().await? == index, "{moved:?}");
            Ok(())
        })
        .await
    }

    /// Waits until all running members have applied the same revision and have the same hash there.
    /// Returns that hash.
    ///
    /// Fails at once if two hashes of the same revisions differ, because a repair could hide that.
    pub async fn equal_hashes(&self, deadline: Duration) -> Result<HashKvResponse> {
        wait::until("equal hashes", deadline, || async {
            let mut revision = 0;
            for member in self.members.iter().filter(|member| member.pid().is_some()) {
                let header = member.status().await?.header.context("a header")?;
                revision = revision.max(header.revision);
            }
            let mut first: Option<HashKvResponse> = None;
            for member in self.members.iter().filter(|member| member.pid().is_some()) {
                let hash = member.hash_kv(revision).await?;
                let expected = first.get_or_insert(hash);
                let difference = format!("{} has {hash:?}, another {expected:?}", member.name());
                ensure!(
                    hash.hash_revision == expected.hash_revision
                        && hash.compact_revision == expected.compact_revision,
                    "{difference}"
                );
                require!(hash.hash == expected.hash, "{difference}");
            }
            first.context("no member runs")
        })
        .await
    }
}

/// Returns `None` unless the member answers within two seconds, because the test may have paused it.
async fn quick_status(member: &Member) -> Option<StatusResponse> {
    tokio::time::timeout(Duration::from_secs(2), member.status()).await.ok()?.ok()
}
