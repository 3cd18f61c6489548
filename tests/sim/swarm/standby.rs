//! A standby of one member. It follows the cluster through all faults, and must end with its data.

use std::time::Duration;

use anyhow::{Result, bail};
use kvd_api::pb::mvccpb::KeyValue;
use rand::RngExt;

use super::run::{Run, STANDBY, place};
use crate::cluster::Cluster;
use crate::member::Settings;
use crate::paths;

impl Run {
    /// Starts the standby, if the plan has one.
    pub fn start_standby(&mut self) -> Result<()> {
        if !self.plan.has_standby {
            return Ok(());
        }
        let settings =
            Settings { followed: self.cluster.places(), is_standby: true, ..Settings::default() };
        let place = place(STANDBY);
        let mut standby = Cluster::new(&self.cluster.world.net, place..=place, settings);
        standby.machines[0].start(&standby.world, &[place])?;
        self.standby = Some(standby);
        Ok(())
    }

    /// Sometimes restarts the standby, or pauses it for `time`.
    ///
    /// Errors: it has exited.
    pub fn disturb_standby(&mut self, time: Duration) -> Result<()> {
        let Some(standby) = &mut self.standby else {
            return Ok(());
        };
        let machine = &mut standby.machines[0];
        if let Some(reason) = machine.ended() {
            bail!("the standby has exited: {reason}");
        }
        match self.random.random_range(0..12) {
            0 => {
                eprintln!("the standby pauses for {time:?}");
                machine.pause(time)
            }
            1 => {
                eprintln!("the standby restarts");
                machine.kill(&standby.world)?;
                machine.start(&standby.world, &[place(STANDBY)])
            }
            _ => Ok(()),
        }
    }

    /// Stops the standby afterwards.
    ///
    /// Errors: it does not reach `revision`, or has other `pairs`.
    pub async fn check_standby(&mut self, revision: i64, pairs: &[KeyValue]) -> Result<()> {
        if let Some(standby) = self.standby.take() {
            self.expect_data(STANDBY, revision, pairs).await?;
            standby.check_logs()?;
            paths::reach(paths::STANDBY);
        }
        Ok(())
    }
}
