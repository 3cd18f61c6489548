//! The continuous backup of a run. Its folder has the disk faults of the member that uses it.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Result;
use kvd_api::pb::mvccpb::KeyValue;
use kvd_archiver::Recovery;
use kvd_backup::{Keyring, Location, Repository, Target};

use super::run::{RESTORED, Run, place};
use crate::cluster::{self, Cluster};
use crate::member::Settings;

pub fn backup_settings() -> Result<kvd_archiver::Settings> {
    let folder = Path::new(cluster::FOLDER).join("backup");
    std::fs::create_dir(&folder)?;
    let to = Location::parse(&format!("file://{}", folder.display()))?;
    Ok(kvd_archiver::Settings {
        repository: Repository::new(to.open()?, Keyring::read(None::<PathBuf>)?),
        to,
        owner: None,
        auto_restore: kvd_archiver::AutoRestore::Off,
        interval: Duration::from_secs(1),
        keep: None,
        verify_interval: Some(Duration::from_secs(20)),
        rate: 0,
    })
}

impl Run {
    /// Restores `revision` as another cluster, if the run has a backup.
    ///
    /// Errors: the backup does not reach it, or has other `pairs`.
    pub async fn check_restore(&mut self, revision: i64, pairs: &[KeyValue]) -> Result<()> {
        let Some(backup) = &self.cluster.world.settings.backup else {
            return Ok(());
        };
        let recovery = Recovery {
            from: backup.to.clone(),
            target: Target::Revision(revision),
            owner: None,
            key_file: None,
            allows_unencrypted: false,
            history: None,
            branch: None,
            choice: String::new(),
            backup_to: None,
            backup_owner: None,
            all_are_empty: false,
            follows: false,
            bump_revision: 0,
        };
        let net = self.cluster.world.net.clone();
        let place = place(RESTORED);
        let store = kvd_mvcc::Options { is_backed_up: false, ..self.plan.settings.store.clone() };
        let settings = Settings { store, ..Settings::default() };
        let mut restored = Cluster::new(&net, place..=place, settings);
        let machine = &mut restored.machines[0];
        self.until("a restore", async |_| {
            Ok(machine.recover(&restored.world, recovery.clone()).await)
        })
        .await?;
        machine.start(&restored.world, &[place])?;
        self.expect_data(RESTORED, revision, pairs).await?;
        self.expect_auth(RESTORED).await
    }
}
