//! The downgrade job, which records the older version that an operator is preparing the cluster for.
//!
//! | Table | Key | Value |
//! |---|---|---|
//! | [`Table::Cluster`] | `downgrade` | JSON, as etcd stores it: `{"target-version":"3.6.0","enabled":true}` |
//!
//! The job sets the cluster version immediately, whereas etcd's leader does so a few seconds later. kvd's
//! storage format does not depend on that version, but snapshots contain it, and an older etcd checks it.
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

/// An operator's request to prepare the cluster for an older version, in etcd's JSON format.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Downgrade {
    /// The version to downgrade to, as `major.minor.0`. Empty if no downgrade is in progress.
    #[serde(rename = "target-version")]
    pub target_version: String,
    pub enabled: bool,
}

/// Returns the stored downgrade request, or one that is disabled if no downgrade was ever started.
///
/// Fails with [`Error::Internal`] if the stored job cannot be decoded.
pub fn downgrade(store: &Store) -> Result<Downgrade> {
    let Some(stored) = store.table_get(Table::Cluster, KEY) else {
        return Ok(Downgrade::default());
    };
    serde_json::from_slice(&stored)
        .map_err(|error| Error::Internal(format!("the stored downgrade state is damaged: {error}")))
}

/// Starts or cancels a downgrade job, and sets the cluster version to match.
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
