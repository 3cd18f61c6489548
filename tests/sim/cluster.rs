//! The machines of one cluster.

use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use rand::Rng;
use rand::rngs::StdRng;

use crate::member::{Machine, Settings, World};
use crate::net::{Net, Place, lock};

pub struct Cluster {
    pub world: World,
    pub machines: Vec<Machine>,
}

impl Cluster {
    /// Starts a member at each of `places`. They follow the members at `followed`, if there are any.
    ///
    /// Errors: the run has no folder, or no thread can be created.
    pub fn start(
        net: &Arc<Net>,
        places: RangeInclusive<Place>,
        followed: Vec<Place>,
    ) -> Result<Cluster> {
        // The parent process makes the folder. Making one here would differ from run to run.
        let folder = std::env::var_os("KVD_SIM_FOLDER")
            .map(PathBuf::from)
            .context("KVD_SIM_FOLDER is empty")?;
        let settings = Settings {
            heartbeat: Duration::from_millis(100),
            election: Duration::from_secs(1),
            snapshot_count: 100,
            catchup_entries: 20,
            progress_interval: Duration::from_secs(2),
            followed,
        };
        let mut cluster = Cluster {
            world: World {
                net: Arc::clone(net),
                ledger: Arc::default(),
                settings,
            },
            machines: places.map(|place| Machine::new(place, &folder)).collect(),
        };
        let founders = cluster.places();
        for machine in &mut cluster.machines {
            machine.start(&cluster.world, &founders)?;
        }
        Ok(cluster)
    }

    pub fn places(&self) -> Vec<Place> {
        self.machines.iter().map(|machine| machine.number).collect()
    }

    /// Returns the index of the leader, if there is one.
    pub fn leader(&self) -> Option<usize> {
        let leader = self.world.ledger.leader()?;
        self.machines.iter().position(|it| it.id() == Some(leader))
    }

    /// Ends all faults, and starts the members that are off.
    ///
    /// Errors: a member has ended without a reason.
    pub fn heal(&mut self, random: &mut StdRng) -> Result<()> {
        let places = self.places();
        self.world.net.heal(&places);
        for machine in &mut self.machines {
            machine.disk.heal();
            machine.disk.set_space_left(None);
            if let Some(reason) = machine.ended() {
                if !machine.may_end {
                    bail!("m{} ended by itself: {reason}", machine.number);
                }
                eprintln!("m{} had ended: {reason}", machine.number);
                machine.kill(&self.world)?;
                // Data that a failed sync did not write may be lost at once, or stay in the cache
                // until the next power cut.
                if random.random() {
                    machine.disk.drop_cache();
                }
            }
            machine.may_end = false;
            if !machine.is_on() {
                machine.start(&self.world, &places)?;
            }
        }
        Ok(())
    }

    /// Kills all members and compares their logs. Returns a summary.
    ///
    /// Errors: a violation of Raft.
    pub fn check_logs(mut self) -> Result<String> {
        for machine in &mut self.machines {
            machine.kill(&self.world)?;
        }
        let ledger = &self.world.ledger;
        let faults = lock(&ledger.faults).clone();
        ensure!(faults.is_empty(), "{faults:#?}");
        let entries = lock(&ledger.committed).len();
        Ok(format!("{} terms, {entries} entries", ledger.terms()))
    }
}
