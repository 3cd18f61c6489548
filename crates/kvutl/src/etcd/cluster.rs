//! The members and versions of an etcd cluster. They are only printed, because the new cluster has
//! its own.
//!
//! The database holds them, and entries of the log change them. Up to version 3.5, etcd sets the
//! members' names and the cluster version with requests of API version 2, below `/0`.
//!
//! Source: etcd `server/etcdserver/api/membership/{member,storev2,store}.go`.

use std::collections::BTreeMap;

use bytes::Bytes;
use kvd_bbolt::Reader;
use prost::Message;
use serde::Deserialize;

use super::messages::{ConfChange, V2Request};
use crate::failure::{Failure, Outcome};

const REMOVE: i32 = 1;

/// The members and versions of an etcd cluster.
#[derive(Clone, Debug, Default)]
pub(crate) struct Cluster {
    /// The members, by ID.
    pub(crate) members: BTreeMap<u64, Member>,
    /// The version that all members support, such as `3.5.0`.
    pub(crate) version: Option<String>,
    /// The version of the database's layout. etcd stores it since version 3.6.
    pub(crate) storage_version: Option<String>,
    /// The target version of a downgrade in progress.
    pub(crate) downgrade: Option<String>,
}

/// A member, as etcd stores it in JSON.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Member {
    pub(crate) name: String,
    #[serde(rename = "peerURLs")]
    pub(crate) peer_urls: Option<Vec<String>>,
    #[serde(rename = "isLearner")]
    pub(crate) is_learner: bool,
}

/// The attributes that a member publishes about itself.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Attributes {
    name: String,
}

/// The part of a membership change that marks the promotion of a learner.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Change {
    #[serde(rename = "isPromote")]
    is_promote: bool,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Downgrade {
    #[serde(rename = "target-version")]
    target_version: String,
    enabled: bool,
}

impl Cluster {
    /// Reads the members and versions from a database.
    pub(super) fn load(database: &Reader) -> Outcome<Cluster> {
        let mut cluster = Cluster {
            version: database.get(b"cluster", b"clusterVersion")?.map(decode_text),
            storage_version: database.get(b"meta", b"storageVersion")?.map(decode_text),
            ..Cluster::default()
        };
        if let Some(job) = database.get(b"cluster", b"downgrade")? {
            let job: Downgrade = read(&job)?;
            cluster.set_downgrade(job.enabled, job.target_version);
        }
        if let Some(mut members) = database.bucket(b"members")? {
            while let Some((id, value)) = members.next_pair()? {
                let id = std::str::from_utf8(&id)
                    .ok()
                    .and_then(|id| u64::from_str_radix(id, 16).ok())
                    .ok_or_else(|| Failure::new("a member's ID is not hexadecimal"))?;
                cluster.members.insert(id, read(&value)?);
            }
        }
        Ok(cluster)
    }

    /// Applies a log entry that changes the members.
    pub(super) fn change(&mut self, change: Bytes) -> Outcome {
        let change = ConfChange::decode(change)?;
        if change.kind == REMOVE {
            self.members.remove(&change.member_id);
            return Ok(());
        }
        let is_promote = read::<Change>(&change.context)?.is_promote;
        let changed: Member = read(&change.context)?;
        let member = self.members.entry(change.member_id).or_insert_with(|| changed.clone());
        if is_promote {
            member.is_learner = false;
        } else {
            member.peer_urls = changed.peer_urls;
        }
        Ok(())
    }

    /// Sets the name that a member has published.
    pub(super) fn set_name(&mut self, id: u64, name: String) {
        // The member may have been removed since it published its name.
        if let Some(member) = self.members.get_mut(&id) {
            member.name = name;
        }
    }

    pub(super) fn set_downgrade(&mut self, enabled: bool, version: String) {
        self.downgrade = enabled.then_some(version);
    }

    /// Applies a request of API version 2 that sets the cluster version or a member's name. Ignores
    /// other requests.
    pub(super) fn change_v2(&mut self, request: &V2Request) -> Outcome {
        if request.path == "/0/version" {
            self.version = Some(request.value.clone());
        }
        let member = request
            .path
            .strip_prefix("/0/members/")
            .and_then(|path| path.strip_suffix("/attributes"));
        if let Some(id) = member.and_then(|id| u64::from_str_radix(id, 16).ok()) {
            self.set_name(id, read::<Attributes>(request.value.as_bytes())?.name);
        }
        Ok(())
    }
}

fn decode_text(value: Bytes) -> String {
    String::from_utf8_lossy(&value).into_owned()
}

fn read<'a, T: Deserialize<'a>>(json: &'a [u8]) -> Outcome<T> {
    serde_json::from_slice(json).map_err(|error| {
        Failure::new(format!("cannot parse etcd's member or version record: {error}"))
    })
}
