//! The file `member/spare`: the facts that a member needs to repair itself.
//!
//! It lists the URLs of the other members, because a damaged store cannot supply them. It also holds copies
//! of the small files that have no checksum and that no peer could supply, and of the store's incarnation,
//! which tells the current members from those of the cluster before a recovery.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use kvd_raft::Incarnation;
use serde::{Deserialize, Serialize};

use super::{forced, identity, sealed};
use crate::config::Config;
use crate::error::Result;

const IDENTITY: &str = "identity";
/// The files in `member/` that are backed up in `member/spare`. Their contents never change.
const COPIED: [&str; 2] = [IDENTITY, "origin"];

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Peer {
    /// The member's ID, or 0 if only its URLs are known.
    pub id: u64,
    pub urls: Vec<String>,
}

#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Spare {
    files: BTreeMap<String, String>,
    peers: Vec<Peer>,
    /// `restored` and `forced`. 0.11.0 drops them when it rewrites the file.
    incarnation: Option<(u64, u64)>,
}

fn path(member_dir: &Path) -> PathBuf {
    member_dir.join("spare")
}

/// Writes `member/spare`, which holds what a member needs to repair itself: the URLs of its `peers`, and
/// copies of its `incarnation`, `member/identity` and `member/origin`. Does nothing if the file is up to
/// date.
pub fn update(member_dir: &Path, peers: Vec<Peer>, incarnation: Option<Incarnation>) -> Result<()> {
    let before: Option<Spare> = sealed::load(&path(member_dir));
    let files = COPIED
        .into_iter()
        .filter_map(|name| {
            // Never overwrite an existing copy, because the original may have been damaged since.
            let copy = before.as_ref().and_then(|spare| spare.files.get(name));
            let text = copy.cloned().or_else(|| fs::read_to_string(member_dir.join(name)).ok());
            Some((name.to_owned(), text?))
        })
        .collect();
    let incarnation = incarnation.map(|Incarnation { restored, forced }| (restored, forced));
    let spare = Spare { files, peers, incarnation };
    if before.as_ref() == Some(&spare) { Ok(()) } else { sealed::save(&path(member_dir), &spare) }
}

/// Returns the path of `member/spare` if it exists but cannot be read or fails its checksum. The next
/// successful start rewrites it.
pub fn unreadable(member_dir: &Path) -> Option<PathBuf> {
    Some(path(member_dir)).filter(|path| path.exists() && sealed::load::<Spare>(path).is_none())
}

/// Returns the path and correct contents of each file that differs from its backup copy in `member/spare`.
pub fn damaged_files(member_dir: &Path) -> Vec<(PathBuf, String)> {
    let spare: Spare = sealed::load(&path(member_dir)).unwrap_or_default();
    // Check twice, because a read error may be transient.
    spare
        .files
        .into_iter()
        .filter(|file| is_damaged(member_dir, file) && is_damaged(member_dir, file))
        .map(|(name, text)| (member_dir.join(name), text))
        .collect()
}

fn is_damaged(member_dir: &Path, (name, text): &(String, String)) -> bool {
    match fs::read(member_dir.join(name)) {
        Ok(bytes) => bytes != text.as_bytes(),
        // A missing file counts as damage only if it is `identity` and the store still exists. An operator
        // may deliberately remove `origin`, or `identity` together with the store.
        Err(_) => name == IDENTITY && member_dir.join("store").exists(),
    }
}

/// Returns the other members as this one last knew them, or `None` if `member/spare` cannot be read.
pub fn saved_peers(config: &Config) -> Option<Vec<Peer>> {
    sealed::load(&path(&config.member_dir())).map(|spare: Spare| spare.peers)
}

/// Returns the incarnation that this member's store last had, or `None` if `member/spare` has no copy of it.
pub fn incarnation(config: &Config) -> Option<Incarnation> {
    let (restored, forced) = sealed::load::<Spare>(&path(&config.member_dir()))?.incarnation?;
    Some(Incarnation { restored, forced })
}

/// Returns the other members, from which a damaged store could be fetched. Empty in a single-member cluster.
pub fn peers(config: &Config) -> Vec<Peer> {
    let saved = saved_peers(config);
    if forced::is_pending(config) || saved.as_ref().is_some_and(Vec::is_empty) {
        return Vec::new();
    }
    let mut peers = saved.unwrap_or_default();
    // The peer list in `member/spare` may be missing or out of date, so add the URLs from `--initial-cluster`
    // and `member/identity`.
    let identity = identity::load(&config.data_dir).ok().flatten();
    let joined = identity.into_iter().flat_map(|identity| identity.peers);
    let others = config.initial_cluster.iter().filter(|(name, _)| **name != config.name);
    for url in others.flat_map(|(_, urls)| urls.clone()).chain(joined) {
        let is_known = peers.iter().any(|peer| peer.urls.contains(&url));
        if !is_known && !config.peer_urls.contains(&url) {
            let urls = vec![url];
            peers.push(Peer { id: 0, urls });
        }
    }
    peers
}
