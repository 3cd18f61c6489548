//! The downgrade job: the older version for which an operator prepares the cluster.
//!
//! | Table | Key | Value |
//! |---|---|---|
//! | [`Table::Cluster`] | `downgrade` | JSON, as etcd stores it: `{"target-version":"3.6.0","enabled":true}` |
//!
//! The job sets the cluster version at once. etcd's leader does that some seconds later. The format
//! of kvd's store does not depend on the version, but backups carry it, and an older etcd checks it
//! there.
//!
//! Source: etcd `server/etcdserver/version`.

use bytes::Bytes;
use kvd_api::pb::kvdcommandpb::DowngradeInfoSet;
use kvd_mvcc::{Store, Table, Writer};
use serde::{Deserialize, Serialize};

use super::cluster::{self, STORAGE_VERSION};
use super::outcome::Applied;
use crate::error::{Error, Result};

const KEY: &[u8] = b"downgrade";

/// A downgrade job.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Downgrade {
    /// The target version as `major.minor.0`. Empty if there is no job.
    #[serde(rename = "target-version")]
    pub target_version: String,
    /// True while there is a job.
    pub enabled: bool,
}

/// Returns the stored job. It is disabled if there never was one.
///
/// Errors: [`Error::Internal`] if the stored job cannot be decoded.
pub fn downgrade(store: &Store) -> Result<Downgrade> {
    let Some(stored) = store.table_get(Table::Cluster, KEY) else {
        return Ok(Downgrade::default());
    };
    serde_json::from_slice(&stored)
        .map_err(|error| Error::Internal(format!("the stored downgrade is damaged: {error}")))
}

/// Starts or ends a job.
pub(super) fn set(writer: &mut Writer, request: DowngradeInfoSet) -> Result<Applied> {
    let DowngradeInfoSet { enabled, version } = request;
    let job = Downgrade { target_version: if enabled { version } else { String::new() }, enabled };
    let stored = serde_json::to_vec(&job)
        .map_err(|error| Error::Internal(format!("a downgrade cannot be stored: {error}")))?;
    writer.table_put(Table::Cluster, Bytes::from_static(KEY), stored.into());
    let version = if enabled { job.target_version } else { STORAGE_VERSION.to_owned() };
    cluster::set_version(writer, version);
    Ok(Applied::DowngradeSet)
}
