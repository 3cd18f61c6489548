//! snapshot restore: makes a data directory of kvd from a snapshot of kvd or etcd.
//!
//! Source: etcd `etcdutl/etcdutl/snapshot_command.go`, `pkg/types/urlsmap.go`,
//! `server/config/config.go`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use kvd_base::clock::unix_seconds;
use kvd_base::escape::shell_word;
use kvd_base::urls;
use kvd_state::datadir::snapshot;

use crate::args::{Bump, NewMember, Restore};
use crate::failure::{BAD_ARGS, Failure, Outcome};

type Cluster = BTreeMap<String, Vec<String>>;

pub(crate) fn run(file: &Path, args: &Restore) -> Outcome {
    let restore = snapshot::Restore {
        skip_hash_check: args.skip_hash_check,
        bump_revision: bump(&args.bump)?,
        ..new_member(file, &args.member)?
    };
    restore.run()?;
    tracing::info!(data_dir = %restore.data_dir.display(), "restored snapshot");
    // A single member gets a random incarnation, so its token does not matter.
    if restore.initial_cluster.len() == 1 {
        return Ok(());
    }
    // The restore does not need the member list, so damage in it must not fail the command.
    let reuses_ids = restore.reuses_member_ids().unwrap_or_else(|error| {
        tracing::warn!(%error, "cannot read the snapshot's member list");
        true
    });
    if reuses_ids || may_have_old_token(&args.member) {
        warn_of_old_ids(&args.member);
    }
    Ok(())
}

/// Returns true if the token has no suffix that marks it as made for this restore.
pub(super) fn may_have_old_token(member: &NewMember) -> bool {
    // A member's advice prints the placeholder SUFFIX, which may have been pasted unchanged.
    let suffix = member.initial_cluster_token.split_once('#').map(|(_, suffix)| suffix);
    matches!(suffix, None | Some("" | "SUFFIX"))
}

/// Warns that the members of an earlier restore may be able to reach this one, and suggests a token.
pub(super) fn warn_of_old_ids(member: &NewMember) {
    let token = format!("{}#{}", member.initial_cluster_token, unix_seconds());
    tracing::warn!(
        "the restored cluster may have the IDs of the old one. That is safe, unless you have restored \
         the same data with this token before: a member of that attempt could overwrite this one. In that \
         case, delete the restored data, and restore every member with one new token, such as \
         --initial-cluster-token={}",
        shell_word(token)
    );
}

/// Returns the number by which the revision is raised.
pub(super) fn bump(args: &Bump) -> Outcome<u64> {
    if (args.bump_revision > 0) != args.mark_compacted {
        let message = "--mark-compacted required if --revision-bump > 0";
        return Err(Failure::with_code(BAD_ARGS, message));
    }
    Ok(args.bump_revision)
}

/// The data directory to make.
pub(crate) fn data_dir(member: &NewMember) -> PathBuf {
    member.data_dir.clone().unwrap_or_else(|| PathBuf::from(format!("{}.etcd", member.name)))
}

/// Returns the data directory, followed by the log's directory if that is separate.
pub(crate) fn directories(member: &NewMember) -> Vec<PathBuf> {
    [data_dir(member)].into_iter().chain(member.wal_dir.clone()).collect()
}

/// Refuses directories that are in use. Without a config file, the rules and messages are etcdutl's.
fn check_unused(member: &NewMember) -> Outcome {
    let used_dir = directories(member).into_iter().find(|dir| !snapshot::is_empty(dir));
    match (&member.config_file, used_dir, &member.wal_dir) {
        (Some(_), Some(dir), _) => Err(Failure::new(format!(
            "{dir:?} is not empty or cannot be read: stop the member, move the directory's contents aside, \
             and run kvutl as its owner or as root"
        ))),
        (None, None, Some(dir)) if dir.exists() => {
            Err(Failure::new(format!("wal-dir {dir:?} exists")))
        }
        _ => Ok(()),
    }
}

/// Returns the restore of `database` to the data directory of `member`.
///
/// Fails if the member's name, URLs and cluster contradict one another, or if a directory is in use.
pub(super) fn new_member(database: &Path, member: &NewMember) -> Outcome<snapshot::Restore> {
    let advertised_urls = peer_urls(&member.initial_advertise_peer_urls)?;
    let initial_cluster = cluster(&member.initial_cluster)?;
    verify(&member.name, &advertised_urls, &initial_cluster)?;
    check_unused(member)?;
    let data_dir = data_dir(member);
    let wal_dir = member.wal_dir.clone().unwrap_or_else(|| data_dir.join("member").join("wal"));
    tracing::info!(
        path = %database.display(),
        wal_dir = %wal_dir.display(),
        data_dir = %data_dir.display(),
        "restoring snapshot"
    );
    Ok(snapshot::Restore {
        snapshot: database.to_owned(),
        skip_hash_check: false,
        data_dir,
        wal_dir: member.wal_dir.clone(),
        name: member.name.clone(),
        initial_cluster,
        token: member.initial_cluster_token.clone(),
        bump_revision: 0,
        engine: member.storage_engine,
    })
}

/// Splits a list of URLs and checks each. As in etcd, they are sorted by their text.
pub(super) fn peer_urls(text: &str) -> Outcome<Vec<String>> {
    let texts: Vec<String> = text.split(',').map(str::to_owned).collect();
    Ok(urls::canonical(&texts)?)
}

/// Reads `name=url,name=url`. A name may be repeated with another URL.
pub(super) fn cluster(text: &str) -> Outcome<Cluster> {
    let mut cluster = Cluster::new();
    for entry in text.split(',').filter(|entry| !entry.is_empty()) {
        let Some((name, url)) = entry.split_once('=').filter(|(name, _)| !name.is_empty()) else {
            return Err(Failure::new(format!(
                "empty URL given for {entry:?}: members are written as name=URL"
            )));
        };
        cluster.entry(name.trim().to_owned()).or_default().extend(peer_urls(url)?);
    }
    cluster.values_mut().for_each(|urls| urls.sort());
    Ok(cluster)
}

/// Checks that the cluster has this member with the URLs that it advertises, and no URL twice.
/// Names are not resolved: two names of one address count as two members.
fn verify(name: &str, urls: &[String], cluster: &Cluster) -> Outcome {
    let Some(listed_urls) = cluster.get(name) else {
        return Err(Failure::new(format!(
            "couldn't find local name {name:?} in the initial cluster configuration"
        )));
    };
    let missing: Vec<&String> = listed_urls.iter().filter(|url| !urls.contains(url)).collect();
    if !missing.is_empty() {
        return Err(Failure::new(format!(
            "--initial-cluster has {} but missing from --initial-advertise-peer-urls={}",
            join_entries(name, missing),
            urls.join(",")
        )));
    }
    let missing: Vec<&str> =
        urls.iter().filter(|url| !listed_urls.contains(url)).map(String::as_str).collect();
    if !missing.is_empty() {
        return Err(Failure::new(format!(
            "--initial-advertise-peer-urls has {} but missing from --initial-cluster={}",
            missing.join(","),
            join_entries(name, urls.iter().collect())
        )));
    }
    let mut all: Vec<&String> = cluster.values().flatten().collect();
    all.sort();
    if all.windows(2).any(|pair| pair[0] == pair[1]) {
        let entries: Vec<String> = cluster
            .iter()
            .flat_map(|(name, urls)| urls.iter().map(move |url| format!("{name}={url}")))
            .collect();
        return Err(Failure::new(format!(
            "initial cluster {} has duplicate url",
            entries.join(",")
        )));
    }
    Ok(())
}

fn join_entries(name: &str, urls: Vec<&String>) -> String {
    let entries: Vec<String> = urls.iter().map(|url| format!("{name}={url}")).collect();
    entries.join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_must_be_in_the_cluster_under_its_own_urls() {
        let cluster = cluster("a=http://h1:2380,b=http://h2:2380,a=http://h0:2380").unwrap();
        let urls = |text| peer_urls(text).unwrap();
        assert!(verify("a", &urls("http://h1:2380,http://h0:2380"), &cluster).is_ok());
        let refused = |name, text| verify(name, &urls(text), &cluster).unwrap_err().to_string();
        assert_eq!(
            refused("c", "http://h1:2380"),
            "couldn't find local name \"c\" in the initial cluster configuration"
        );
        assert_eq!(
            refused("a", "http://h1:2380"),
            "--initial-cluster has a=http://h0:2380 but missing from \
             --initial-advertise-peer-urls=http://h1:2380"
        );
        assert_eq!(
            refused("b", "http://h2:2380,http://h3:2380"),
            "--initial-advertise-peer-urls has http://h3:2380 but missing from \
             --initial-cluster=b=http://h2:2380,b=http://h3:2380"
        );
        let twice = super::cluster("a=http://h1:2380,b=http://h1:2380").unwrap();
        assert!(verify("a", &urls("http://h1:2380"), &twice).is_err());
        assert!(super::cluster("http://h1:2380").is_err());
        assert!(super::cluster("a=ftp://h1:2380").is_err());
        assert_eq!(
            peer_urls("http://h1").unwrap_err().to_string(),
            "URL address does not have the form \"host:port\": http://h1"
        );
    }
}
