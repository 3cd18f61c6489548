//! Checks that a member in kvd's container image stores its data on a volume.
//!
//! etcd's and Bitnami's images have other default data directories than kvd's. A service whose image was
//! replaced would therefore start empty beside its volume, and lose every write with its container.

use std::path::{Path, PathBuf};

use kvd_base::directory::{self, Mount};
use kvd_state::datadir::identity;

use super::Settings;

/// The variable that the image sets. On a host, the root file system is as durable as any other.
pub(crate) const VARIABLE: &str = "KVD_IN_IMAGE";

impl Settings {
    /// Returns true if the data is known to be in the container's own layer, and so is deleted with it.
    pub(super) fn stores_in_container_layer(&self) -> bool {
        self.is_in_image && matches!(volume_of(&self.member.member_dir()), Ok(None))
    }

    /// Fails if a first start without `--data-dir` would miss a volume that was mounted for etcd.
    pub fn check_volume(&self) -> anyhow::Result<()> {
        if !self.data_dir_is_default
            || !self.stores_in_container_layer()
            || identity::path(&self.member).exists()
        {
            return Ok(());
        }
        let default_dir = &self.member.data_dir;
        for etcd_dir in
            [PathBuf::from("/bitnami/etcd/data"), Path::new("/var/lib/etcd").join(default_dir)]
        {
            if let Ok(Some(volume)) = volume_of(&etcd_dir) {
                anyhow::bail!(
                    "a volume is mounted at {}, but no data directory is set, so kvd would start empty in \
                     {} and lose its data with the container. Set ETCD_DATA_DIR={}, or data-dir if you \
                     use a config file. If the volume contains etcd's data, first convert it with \
                     `kvutl migrate`: see docs/install.md#replace-etcds-image",
                    volume.point.display(),
                    std::path::absolute(default_dir)?.display(),
                    etcd_dir.display()
                );
            }
        }
        Ok(())
    }
}

fn volume_of(path: &Path) -> std::io::Result<Option<Mount>> {
    Ok(directory::mount_of(path)?.filter(|mount| mount.point != Path::new("/")))
}
