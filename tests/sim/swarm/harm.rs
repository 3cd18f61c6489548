//! Damage to files. It always leaves a good copy, so the members must repair all of it by themselves.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result};
use kvd_api::pb::etcdserverpb::kv_client::KvClient;
use kvd_api::pb::etcdserverpb::request_op::Request;
use kvd_tests::damage;
use kvd_tests::requests::put;
use rand::RngExt;
use rand::seq::IndexedRandom;
use tokio::time::sleep;

use super::actions::{LARGE, LAST_KEY, commit};
use super::plan::Event;
use super::run::{MACHINES, Run, place};
use crate::checks::connect;
use crate::control::StoreFault;
use crate::damage::Damage;
use crate::faults::{Effect, Kind, Lasting};
use crate::logs::{TORN_BYTE, Tear};
use crate::{paths, users};

/// A value that is overwritten and compacted at the start.
const GARBAGE: &str = "a compacted value";

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Harm {
    /// The power fails during the sync of an entry of several pages.
    TornWrite,
    /// A bit flips in a compacted value on every member.
    FlippedGarbage,
    /// A bit flips in a different value on every member.
    FlippedValues,
    DamagedLog,
    DamagedStore,
    LostLogAndStore,
    /// A store must be replaced, and its disk has a fault during the repair.
    Repair(StoreFault),
}

impl Harm {
    pub const ALL: [Harm; 8] = [
        Harm::TornWrite,
        Harm::FlippedGarbage,
        Harm::FlippedValues,
        Harm::DamagedLog,
        Harm::DamagedStore,
        Harm::LostLogAndStore,
        Harm::Repair(StoreFault::Hung),
        Harm::Repair(StoreFault::Full),
    ];

    /// Returns the number of voters that bear it together with any other harm.
    pub fn voters_min(self) -> usize {
        match self {
            Harm::TornWrite | Harm::FlippedGarbage => 1,
            _ => 3,
        }
    }
}

/// Returns the key and the value that only the machine `one` gets damaged. They never change.
pub fn kept(one: usize) -> (String, String) {
    (format!("kept/{one}"), format!("the kept value {one}"))
}

/// Returns a value with one other bit.
fn flipped(value: &str) -> String {
    value.replace("value", "Value")
}

impl Run {
    /// Writes the values that are damaged later, and waits until they are in the files.
    pub async fn write_first_values(&mut self) -> Result<()> {
        let channel = connect(&self.ways[0]).await?;
        let mut kv = KvClient::new(channel.clone());
        let puts = (0..MACHINES).map(kept).map(|(key, value)| put(&key, value));
        commit(&mut kv, puts.chain([put(LAST_KEY, GARBAGE)]).map(Request::RequestPut).collect())
            .await?;
        for number in 0..self.plan.ballast / LARGE {
            kv.put(put(&format!("ballast/{number}"), vec![b'b'; LARGE])).await?;
        }
        let header = kv.put(put(LAST_KEY, "")).await?.into_inner().header.context("a header")?;
        self.cluster_id = header.cluster_id;
        self.history.compact(&channel, header.revision, true).await?;
        if self.plan.has_auth {
            users::enable(connect(&self.ways[0]).await?).await?;
        }
        // The ledger follows the status of the members, which lags behind their answers.
        self.until("the list of members", async |run| {
            Ok(run.voters().pop().context("it is empty"))
        })
        .await?;
        self.grow().await?;
        // Also, the membership cannot change until all have been connected for so long.
        self.during(sleep(Duration::from_secs(5))).await
    }

    /// Reports whether good copies of all data remain without the member of the machine `one`.
    pub fn can_spare(&self, one: usize) -> bool {
        let others = Vec::from_iter(self.sure_voters().into_iter().filter(|it| *it != one));
        let is_whole = |one: &usize| {
            !(self.has_lost_data && *one == self.plan.bad_machine)
                && self.stores(*one, &kept(*one).1)
        };
        others.iter().any(is_whole)
    }

    /// Reports whether the machine `one` has the damage of [`Harm::FlippedValues`].
    pub fn has_flipped_value(&self, one: usize) -> bool {
        self.cluster.machines[one].may_find_damage && self.stores(one, &flipped(&kept(one).1))
    }

    fn stores(&self, one: usize, text: &str) -> bool {
        !self.segments_with(one, text).is_empty()
    }

    /// Returns the segments on the machine `one` that have `text`, which is among the first values.
    fn segments_with(&self, one: usize, text: &str) -> Vec<(PathBuf, usize)> {
        // A machine may have no store.
        let files = damage::files(&self.cluster.machines[one].store_dir()).unwrap_or_default();
        let segments = files
            .into_iter()
            .filter(|path| path.parent().is_some_and(|it| it.ends_with("segments")));
        Vec::from_iter(segments.filter_map(|path| {
            let bytes = std::fs::read(&path).ok()?;
            let at = bytes
                .windows(text.len())
                .take(damage::PAGE)
                .position(|it| it == text.as_bytes())?;
            Some((path, at))
        }))
    }

    /// Returns false if the harm is impossible at the moment.
    pub async fn harm(&mut self, harm: Harm, victim: usize, time: Duration) -> Result<bool> {
        // A new member counts once it has received the values.
        let mut holders = self.sure_voters();
        holders.retain(|one| *one == self.plan.bad_machine || self.stores(*one, "the kept value"));
        if holders.len() < harm.voters_min() {
            return Ok(false);
        }
        let is_done = match harm {
            Harm::TornWrite => self.tear_write(victim, time).await.map(|()| true)?,
            Harm::FlippedGarbage => self.flip(|_| GARBAGE.into())?,
            Harm::FlippedValues => self.flip(|one| kept(one).1)?,
            _ => self.destroy(harm, time)?,
        };
        if is_done {
            paths::reach(&Event::Harm(harm).name());
        }
        Ok(is_done)
    }

    async fn tear_write(&mut self, victim: usize, time: Duration) -> Result<()> {
        let way = self.ways[victim].clone();
        let request = put("torn", vec![TORN_BYTE; 5 * damage::PAGE]);
        // The client most likely gets no answer.
        tokio::spawn(async move { anyhow::Ok(KvClient::new(way().await?).put(request).await?) });
        let sync = 2 * (self.plan.latency + self.plan.sync_time) + Duration::from_millis(20);
        Lasting::begin(&mut self.cluster, victim, Effect::SlowLog(sync), sync)?;
        self.during(sleep(sync)).await?;
        self.fault(Kind::PowerCut, victim, time)
    }

    fn flip(&mut self, value_of: fn(usize) -> String) -> Result<bool> {
        let mut is_done = false;
        for one in self.members() {
            let value = value_of(one);
            for (path, at) in self.segments_with(one, &value) {
                eprintln!("a bit flips in {value:?} of m{}", place(one));
                File::options()
                    .write(true)
                    .open(path)?
                    .write_all_at(flipped(&value).as_bytes(), at as u64)?;
                self.cluster.machines[one].may_find_damage = true;
                is_done = true;
            }
        }
        Ok(is_done)
    }

    /// Destroys data on the bad machine, if its member has started.
    fn destroy(&mut self, harm: Harm, time: Duration) -> Result<bool> {
        let one = self.plan.bad_machine;
        let machine = &mut self.cluster.machines[one];
        if machine.status().is_none() {
            return Ok(false);
        }
        eprintln!("{harm:?} of m{} for {time:?}", place(one));
        self.has_lost_data = true;
        self.cluster.world.net.break_transfer(place(one));
        machine.may_find_damage = true;
        if harm != Harm::DamagedStore || self.random.random() {
            machine.kill(&self.cluster.world)?;
        }
        let mut effect = Effect::Off;
        match harm {
            Harm::DamagedStore => {
                eprintln!("{}", damage::strike(&machine.store_dir().join("db"), &mut self.random)?);
            }
            Harm::Repair(fault) => {
                std::fs::write(machine.store_dir().join("CURRENT"), "damage")?;
                effect = Effect::InRepair(fault, self.random.random_range(0..20));
            }
            _ => {
                let mut damage = *Damage::ALL.choose(&mut self.random).context("a kind")?;
                if harm == Harm::LostLogAndStore {
                    damage = Damage::DeletedDirectory;
                    std::fs::remove_dir_all(machine.store_dir())?;
                }
                machine.is_damaged = true;
                machine.tear = Tear::Unknown;
                let path = damage.strike(&machine.disk, None, &mut self.random)?;
                eprintln!("{damage:?} in {}", path.display());
            }
        }
        Lasting::begin(&mut self.cluster, one, effect, time).map(|()| true)
    }
}
