//! `--config-file`: takes a new member's own settings from the file that it will start with.
//!
//! The member list and the token are never taken from it. The members' files differ after a `member add`, so
//! they would restore clusters that refuse each other.

use std::path::PathBuf;

use kvd_config::top_level_text;
use kvd_mvcc::EngineKind;

use super::restore::{cluster, peer_urls};
use crate::args::NewMember;
use crate::failure::{Failure, Outcome};

/// Explains which flags `--config-file` requires, and which it excludes.
pub(crate) const FLAGS_ADVICE: &str = "The config file supplies the member's name, peer URLs, directories \
    and engine: to change them, edit the file. The member list and the token may differ between the \
    members' files, so pass the same --initial-cluster and --initial-cluster-token on every member.";

/// Fills in `member` from its config file, if it has one.
///
/// Fails if the file is invalid, or if `--initial-cluster` does not list the member that it describes.
pub(crate) fn fill_in(member: &mut NewMember) -> Outcome {
    let Some(path) = &member.config_file else {
        return Ok(());
    };
    let file = path.display();
    let document = kvd_config::read(path)?;
    if !document.is_mapping() {
        return Err(Failure::new(format!("{file} contains no settings: check --config-file")));
    }
    if let Some(name) = top_level_text(&document, "name")? {
        member.name = name.to_owned();
    }
    member.data_dir = top_level_text(&document, "data-dir")?.map(PathBuf::from);
    member.wal_dir = top_level_text(&document, "wal-dir")?.map(PathBuf::from);
    member.is_forced = top_level_text(&document, "force-new-cluster")?
        .is_some_and(|value| kvd_config::parse_bool(&value.into()) != Some(false));
    if let Some(engine) = top_level_text(&document, "storage-engine")? {
        member.storage_engine = engine
            .parse()
            .map_err(|error| Failure::new(format!("{file}: storage-engine: {error}")))?;
    }
    if member.storage_engine == EngineKind::Memory {
        return Err(Failure::new(format!(
            "{file}: storage-engine memory keeps no restored data: use redb or sled"
        )));
    }
    let name = &member.name;
    let Some(listed_urls) = cluster(&member.initial_cluster)?.remove(name) else {
        return Err(Failure::new(format!(
            "{file} describes the member {name:?}, which is not in --initial-cluster: list every member there"
        )));
    };
    member.initial_advertise_peer_urls = listed_urls.join(",");
    match top_level_text(&document, "initial-advertise-peer-urls")? {
        Some(urls) if peer_urls(urls)? != listed_urls => Err(Failure::new(format!(
            "{file} has initial-advertise-peer-urls {urls:?}, but --initial-cluster has {:?} for {name:?}: \
             correct one of them",
            member.initial_advertise_peer_urls
        ))),
        _ => Ok(()),
    }
}
