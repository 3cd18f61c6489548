//! The file `member/spare`: the facts that a member needs to repair itself.
//!
//! It has the URLs of the other members, because a damaged store cannot tell them. It also has copies of the
//! small files that no peer has, and that lack a checksum.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::{forced, identity, sealed};
use crate::config::Config;
use crate::error::Result;

const IDENTITY: &str = "identity";
/// The files that are copied. They never change.
const COPIED: [&str; 2] = [IDENTITY, "origin"];

/// Another member of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Peer {
    /// Its ID, or 0 if only its URLs are known.
    pub id: u64,
    /// Its peer URLs.
    pub urls: Vec<String>,
}

#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Spare {
    files: BTreeMap<String, String>,
    peers: Vec<Peer>,
}

fn path(member_dir: &Path) -> PathBuf {
    member_dir.join("spare")
}

/// Writes the file of a member that has started, unless it is up to date.
///
/// Errors: [`Error::Io`](crate::Error::Io).
pub fn update(member_dir: &Path, peers: Vec<Peer>) -> Result<()> {
    let before: Option<Spare> = sealed::load(&path(member_dir));
    let files = COPIED
        .into_iter()
        .filter_map(|name| {
            // The first copy stays, because the file may have been damaged since.
            let copy = before.as_ref().and_then(|spare| spare.files.get(name));
            let text = copy.cloned().or_else(|| fs::read_to_string(member_dir.join(name)).ok());
            Some((name.to_owned(), text?))
        })
        .collect();
    let spare = Spare { files, peers };
    if before.as_ref() == Some(&spare) { Ok(()) } else { sealed::save(&path(member_dir), &spare) }
}

/// Returns the path of the file if it exists and fails its checksum. A start writes it again.
pub fn unreadable(member_dir: &Path) -> Option<PathBuf> {
    Some(path(member_dir)).filter(|path| path.exists() && sealed::load::<Spare>(path).is_none())
}

/// Returns the files that differ from their copies, each with its right content.
pub fn damaged_files(member_dir: &Path) -> Vec<(PathBuf, String)> {
    let spare: Spare = sealed::load(&path(member_dir)).unwrap_or_default();
    // Twice, because a read may fail once.
    let damaged = spare
        .files
        .into_iter()
        .filter(|file| is_damaged(member_dir, file))
        .filter(|file| is_damaged(member_dir, file));
    damaged.map(|(name, text)| (member_dir.join(name), text)).collect()
}

fn is_damaged(member_dir: &Path, (name, text): &(String, String)) -> bool {
    match fs::read(member_dir.join(name)) {
        Ok(bytes) => bytes != text.as_bytes(),
        // An operator may remove the origin, or the identity together with the data.
        Err(_) => name == IDENTITY && member_dir.join("store").exists(),
    }
}

/// Returns the members that may have a copy of the store. It is empty for a member that is alone.
pub fn peers(config: &Config) -> Vec<Peer> {
    let spare: Option<Spare> = sealed::load(&path(&config.member_dir()));
    if forced::is_pending(config) || spare.as_ref().is_some_and(|it| it.peers.is_empty()) {
        return Vec::new();
    }
    let mut peers = spare.unwrap_or_default().peers;
    // The file may be missing, or older than the flags.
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
