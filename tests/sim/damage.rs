//! Damage to the files of logs, and a run with more of it than a majority can bear: a bare majority
//! acknowledges a write, and loses it from all its logs.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use kvd_api::pb::etcdserverpb::kv_client::KvClient;
use kvd_api::pb::etcdserverpb::{PutRequest, RangeRequest};
use kvd_raft::disk::{Disk, SimDisk};
use kvd_tests::requests;
use kvd_tests::workload::Way;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use tokio::time::{sleep, timeout};

use crate::checks::{self, AGREEMENT, PROGRESS};
use crate::clients;
use crate::cluster::Cluster;
use crate::net::{Card, Net};

const PAGE: usize = 4096;
/// Time in which members that should not be a majority could elect a leader and serve.
const TEMPTATION: Duration = Duration::from_secs(10);

/// A kind of damage.
#[derive(Clone, Copy, Debug)]
pub enum Damage {
    Flip,
    ZeroedPage,
    MisplacedPage,
    Truncated,
    Deleted,
    DeletedDirectory,
    /// The log's directory and the vote's copy are deleted.
    DeletedAll,
}

impl Damage {
    pub const ALL: [Damage; 7] = [
        Damage::Flip,
        Damage::ZeroedPage,
        Damage::MisplacedPage,
        Damage::Truncated,
        Damage::Deleted,
        Damage::DeletedDirectory,
        Damage::DeletedAll,
    ];

    /// Damages the place of `target` on the disk, or a random one if there is none.
    pub fn strike(
        self,
        disk: &SimDisk,
        target: Option<&[u8]>,
        random: &mut StdRng,
    ) -> Result<PathBuf> {
        let files = Vec::from_iter(disk.files().into_iter().filter(|(path, bytes)| {
            !bytes.is_empty() && path.extension().is_none_or(|it| it == "wal")
        }));
        let aimed = files.iter().rev().find_map(|(path, bytes)| {
            let target = target?;
            Some((path, bytes, bytes.windows(target.len()).rposition(|it| it == target)?))
        });
        let (path, bytes) = files.choose(random).context("the log has files")?;
        let used = bytes.iter().rposition(|byte| *byte != 0).unwrap_or(0);
        let (path, bytes, at) = aimed.unwrap_or((path, bytes, random.random_range(0..=used)));
        let file = disk.open(path)?;
        let page = (at / PAGE * PAGE) as u64;
        match self {
            Damage::Flip => {
                file.write_at(&[bytes[at] ^ 1 << random.random_range(0..8)], at as u64)?
            }
            Damage::ZeroedPage => file.write_at(&[0; PAGE], page)?,
            Damage::MisplacedPage => {
                let pages = Vec::from_iter(files.iter().flat_map(|(_, bytes)| bytes.chunks(PAGE)));
                let written = Vec::from_iter(pages.into_iter().filter(|it| it[0] != 0));
                file.write_at(written.choose(random).context("a page")?, page)?;
            }
            Damage::Truncated => file.truncate(at as u64)?,
            Damage::Deleted => disk.remove(path)?,
            Damage::DeletedDirectory | Damage::DeletedAll => {
                let is_hit = |path: &&PathBuf| {
                    matches!(self, Damage::DeletedAll) || !path.ends_with("vote-copy")
                };
                for (path, _) in &files {
                    if is_hit(&path) {
                        disk.remove(path)?;
                    }
                }
            }
        }
        file.sync_data()?;
        for (path, _) in &files {
            disk.sync_dir(path.parent().context("a file has a directory")?)?;
        }
        Ok(path.clone())
    }
}

/// A cluster, and the keys that it must keep.
pub struct Run {
    pub random: StdRng,
    pub cluster: Cluster,
    pub ways: Vec<Way>,
    /// The keys whose writes were acknowledged.
    keys: Vec<Bytes>,
}

/// Plays a run to its end, and returns its summary.
pub async fn play(random: StdRng) -> Result<String> {
    let mut run = Run::start(random).await?;
    let outcome = run.damage_majority().await?;
    let faults = crate::net::lock(&run.cluster.world.ledger.faults).clone();
    ensure!(faults.is_empty(), "{faults:#?}");
    Ok(format!("a damaged majority {outcome}"))
}

impl Run {
    pub async fn start(mut random: StdRng) -> Result<Run> {
        let net = Net::new(random.random());
        let card = Card::start()?;
        let members = if random.random_ratio(1, 3) { 5 } else { 3 };
        let cluster = Cluster::start(&net, 1..=members, Vec::new())?;
        let ways = clients::ways(&net, &card, &cluster.places());
        let run = Run { random, cluster, ways, keys: Vec::new() };
        run.all_agree().await?;
        Ok(run)
    }

    /// Kills a minority, and writes a key. Returns the members that have it, and the others.
    pub async fn write_to_majority(&mut self) -> Result<(Vec<usize>, Vec<usize>)> {
        let mut majority = Vec::from_iter(0..self.ways.len());
        majority.shuffle(&mut self.random);
        let minority = majority.split_off(self.ways.len() / 2 + 1);
        for one in &minority {
            self.cluster.machines[*one].kill(&self.cluster.world)?;
        }
        let way = &self.ways[majority[0]];
        let key = Bytes::from(format!("damage/{}", self.keys.len()));
        let put = PutRequest { key: key.clone(), ..PutRequest::default() };
        let write = async || anyhow::Ok(KvClient::new(way().await?).put(put.clone()).await?);
        let writes = async {
            while !matches!(timeout(PROGRESS / 3, write()).await, Ok(Ok(_))) {
                sleep(Duration::from_millis(50)).await;
            }
        };
        timeout(AGREEMENT, writes).await.context("a bare majority takes no write")?;
        self.keys.push(key);
        Ok((majority, minority))
    }

    /// Damages the last write on all members that have it. The cluster may serve only if a store has it.
    async fn damage_majority(&mut self) -> Result<&'static str> {
        let (majority, _) = self.write_to_majority().await?;
        for one in &majority {
            self.cluster.machines[*one].kill(&self.cluster.world)?;
        }
        for one in majority {
            let damage = *Damage::ALL.choose(&mut self.random).context("a kind")?;
            let machine = &mut self.cluster.machines[one];
            let target = self.keys.last().map(|key| &key[..]);
            let path = damage.strike(&machine.disk, target, &mut self.random)?;
            eprintln!("m{}: {damage:?} in {}", machine.number, path.display());
            machine.is_damaged = true;
        }
        self.cluster.heal(&mut self.random)?;
        sleep(TEMPTATION).await;
        Ok(match self.count_readers().await? {
            0 => "refuses",
            _ => "still had the write",
        })
    }

    /// Waits until every member serves, and checks that it has all keys.
    pub async fn all_agree(&self) -> Result<()> {
        checks::writes_succeed(&self.ways, "after the damage").await?;
        let all_read = async {
            while self.count_readers().await? < self.ways.len() {
                sleep(Duration::from_millis(100)).await;
            }
            anyhow::Ok(())
        };
        timeout(AGREEMENT, all_read).await.context("a member does not come back")?
    }

    /// Returns the number of members that answer a linearizable read.
    ///
    /// Errors: an answer lacks an acknowledged key.
    pub async fn count_readers(&self) -> Result<usize> {
        let count = RangeRequest { count_only: true, ..requests::range("damage/", "damage0") };
        let mut readers = 0;
        for (way, machine) in self.ways.iter().zip(&self.cluster.machines) {
            let read =
                async { anyhow::Ok(KvClient::new(way().await?).range(count.clone()).await?) };
            let Ok(Ok(answer)) = timeout(Duration::from_secs(1), read).await else {
                continue;
            };
            let found = answer.into_inner().count;
            let written = self.keys.len() as i64;
            ensure!(
                found == written,
                "a write is lost: m{} has {found} of {written} keys",
                machine.number
            );
            readers += 1;
        }
        Ok(readers)
    }
}
