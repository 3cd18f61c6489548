//! The identity of this member: its own ID, the ID of its cluster and the token.
//!
//! On the first start, the IDs are computed as in etcd, by hashing the URLs and the token, so the founding
//! members agree on them without communicating. They are saved in `member/identity`, and later changes to
//! flags or URLs do not affect them.
//!
//! ```text
//! kvd-identity 1
//! cluster_id=cdf818194e3a8c32
//! member_id=8e9e05c52164694d
//! token=etcd-cluster
//! peer=http://10.0.0.7:2380
//! ```
//!
//! A member that joined a running cluster has a `peer` line for each peer URL of the other members. Until it
//! has applied its first entry, it asks those peers whether it is still a member.
//!
//! Source: etcd `server/etcdserver/api/membership/{member,cluster}.go`.

use std::collections::BTreeMap;
use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use kvd_api::pb::etcdserverpb::Member as MemberRecord;
use kvd_autopilot::bootstrap::Founder;
use kvd_base::escape::shell_word;
use kvd_base::ids::MemberId;
use kvd_base::urls::Url;
use kvd_raft::Member;
use sha1::{Digest, Sha1};

use crate::config::Config;
use crate::error::{Error, Result, StartError};

const HEADER: &str = "kvd-identity 1";

/// The text of the `member/removed` file, which stops a removed member from starting again.
const REMOVED: &str = "This member has been permanently removed from its cluster.\n";

/// The text at the start of `member/removed` if the member was excluded for having lost acknowledged writes.
const OUTDATED: &str = "the data of this member is an older copy, or its disk lost what was synced";

/// The text at the start of `member/removed` if the member has applied writes that the cluster has lost.
const CONTRADICTED: &str = "the cluster has lost acknowledged writes that this member has applied";

/// The advice for a member that was stopped by a leftover of an earlier cluster with the same IDs.
const NEW_TOKEN_ADVICE: &str = "If you have founded or restored this cluster again with its old \
    settings, a member of the old cluster has reached it: do that once more, on all members, with a new \
    --initial-cluster-token of the form TOKEN#SUFFIX";

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    pub cluster_id: u64,
    pub member_id: MemberId,
    /// The `--initial-cluster-token` that the cluster was created with.
    pub token: String,
    /// The peer URLs of the other members when this one joined. Empty for a founding member.
    pub peers: Vec<String>,
}

impl Identity {
    /// Returns true if the cluster was created with the `--initial-cluster-token` value `token`. Ignores the
    /// `#` suffix that automatic cluster formation or a restore adds to the stored token.
    pub fn has_token(&self, token: &str) -> bool {
        let rest = self.token.strip_prefix(token);
        rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('#'))
    }
}

/// A starting member's member and cluster IDs, and the initial members if this start creates the cluster.
#[derive(Debug)]
pub struct Resolved {
    pub identity: Identity,
    /// The founding members of a new cluster. `None` if this member already belongs to a cluster or is
    /// joining one.
    pub bootstrap: Option<Vec<Member>>,
}

/// Computes a founding member's ID as etcd does: the first 8 bytes of the SHA-1 of its sorted peer URLs and
/// the token.
pub fn member_id(peer_urls: &[String], token: &str) -> MemberId {
    let mut urls: Vec<&str> = peer_urls.iter().map(String::as_str).collect();
    urls.sort_unstable();
    let mut hash = Sha1::new();
    for url in urls {
        hash.update(url);
    }
    hash.update(token);
    MemberId(first_8_bytes(&hash.finalize()))
}

/// Returns 16 random bytes. Fails if the system's random number generator does.
pub fn random() -> std::io::Result<[u8; 16]> {
    let mut bytes = [0; 16];
    let random = aws_lc_rs::rand::SystemRandom::new();
    aws_lc_rs::rand::SecureRandom::fill(&random, &mut bytes)
        .map_err(|_| std::io::Error::other("the system's random number generator failed"))?;
    Ok(bytes)
}

/// Returns the cluster token for automatic cluster formation: `token` plus a hash of each initial member's
/// name, URLs and random disk ID. Two clusters with the same names and URLs thus get different IDs.
pub fn founders_token(token: &str, founders: &[Founder]) -> String {
    let mut hash = Sha1::new();
    for founder in founders {
        // Prefix each string with its length, so that different lists cannot produce the same input.
        let urls = founder.peer_urls.iter();
        for text in [&founder.name, &founder.nonce].into_iter().chain(urls) {
            hash.update((text.len() as u64).to_be_bytes());
            hash.update(text);
        }
    }
    format!("{token}#{:016x}", first_8_bytes(&hash.finalize()))
}

/// Computes a cluster's ID as etcd does: the first 8 bytes of the SHA-1 of its founding members' sorted IDs.
pub fn cluster_id(members: &[Member]) -> u64 {
    let mut ids: Vec<u64> = members.iter().map(|member| member.id.0).collect();
    ids.sort_unstable();
    let mut hash = Sha1::new();
    for id in ids {
        hash.update(id.to_be_bytes());
    }
    first_8_bytes(&hash.finalize())
}

/// Computes the ID of a cluster founded by `cluster`, which maps member names to peer URLs. Returns `None` if
/// two members would have the same ID.
pub fn first_cluster_id(cluster: &BTreeMap<String, Vec<String>>, token: &str) -> Option<u64> {
    let members = first_members(cluster, token).ok()?;
    Some(cluster_id(&members))
}

pub(super) fn first_8_bytes(digest: &[u8]) -> u64 {
    digest.iter().take(8).fold(0, |id, byte| id << 8 | u64::from(*byte))
}

pub fn path(config: &Config) -> PathBuf {
    config.member_dir().join("identity")
}

/// Reads the member and cluster IDs from `member/identity`. Returns `None` if `data_dir` has no such file.
///
/// Fails with [`StartError::Identity`] if the file is damaged or from a newer release. Also fails on an I/O
/// error.
pub fn load(data_dir: &Path) -> Result<Option<Identity>> {
    read(&data_dir.join("member").join("identity"))
}

/// Reads the member and cluster IDs from `member/identity`, or computes and writes them at the first start.
///
/// `is_blank` means that the store has never applied an entry. The first start may then have crashed before
/// it wrote the log, so the founding members are returned again. Raft ignores them if the log is not empty.
///
/// Fails with [`StartError::Identity`] if the file is damaged or the member was removed, and with
/// [`StartError::Config`] if the first members are invalid.
pub fn resolve(config: &Config, is_blank: bool) -> Result<Resolved> {
    let path = path(config);
    refuse_removed(config)?;
    if let Some(identity) = read(&path)? {
        // An earlier start may have crashed before it synced the directory.
        sync_parent(&path)?;
        if config.token_is_explicit && !identity.has_token(&config.initial_cluster_token) {
            // As in etcd, `--initial-cluster-token` matters only at the first start, so a mismatch is no
            // error.
            tracing::warn!(
                started_with = identity.token,
                given = config.initial_cluster_token,
                cluster_id = format!("{:x}", identity.cluster_id),
                "--initial-cluster-token is ignored, because the data of this member belongs to a \
                 cluster with another token; if that is the wrong cluster, check --data-dir"
            );
        }
        let bootstrap = if is_blank { interrupted(config, &identity) } else { None };
        return Ok(Resolved { identity, bootstrap });
    }
    if let Some(join) = &config.join {
        let identity = Identity {
            cluster_id: join.cluster_id,
            member_id: join.member_id,
            token: config.initial_cluster_token.clone(),
            peers: join.peers.clone(),
        };
        write(&path, &identity)?;
        return Ok(Resolved { identity, bootstrap: None });
    }
    let members = first_members(&config.initial_cluster, &config.initial_cluster_token)?;
    let identity = of_name(&members, &config.name, &config.initial_cluster_token)?;
    write(&path, &identity)?;
    Ok(Resolved { identity, bootstrap: Some(members) })
}

/// Returns true if `data_dir` contains `member/removed`, the file that stops a member from starting with this
/// data.
pub fn is_removed(data_dir: &Path) -> bool {
    data_dir.join("member").join("removed").exists()
}

/// Returns the path of `member/removed`, the file that stops a member from starting with this data.
fn removed_path(config: &Config) -> PathBuf {
    config.member_dir().join("removed")
}

/// Marks the data directory as belonging to a removed member, so that later starts refuse to use it.
pub fn mark_removed(config: &Config) -> Result<()> {
    mark_unusable(config, REMOVED)
}

/// Deletes `member/removed`, if it exists. Call this only after `--force-new-cluster` has taken effect:
/// after a failed attempt, the file must still keep the member out of its old cluster.
pub fn clear_removed(config: &Config) -> Result<()> {
    let path = removed_path(config);
    match fs::remove_file(&path) {
        Ok(()) => sync_parent(&path),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        Err(source) => Err(Error::Io { path, source }),
    }
}

/// Writes `why` to `member/removed`, as after a removal from the cluster. Later starts then refuse this data,
/// or move it aside if the member is set to rejoin automatically.
pub fn mark_unusable(config: &Config, why: &str) -> Result<()> {
    write_durably(&removed_path(config), why.as_bytes())
}

/// Builds the error message for a member that has lost acknowledged writes, for example because its disk was
/// restored from an old image. `lost` describes what is missing. The message explains how to replace the
/// member.
pub fn outdated(config: &Config, member_id: MemberId, lost: &str) -> String {
    // A member that rejoins by itself has usually moved its data before anyone reads this.
    let revival = if config.rejoins_by_itself {
        "revert each of them again".to_owned()
    } else {
        format!("delete {} on each one that has this file", removed_path(config).display())
    };
    format!(
        "{OUTDATED}: {lost}. Its latest votes and acknowledgements are gone, so it must not \
         take part any more. If its volume was not mounted, mount it and start the member again. If this is \
         a clone of a member that runs elsewhere, only delete the clone; otherwise {}. \
         If you are reverting all members to images of the same moment, finish that instead: stop all \
         members, {revival}, and start them. This is safe only if no member keeps newer data, and it loses \
         all writes since the images were taken. {NEW_TOKEN_ADVICE}",
        replacement(config, member_id)
    )
}

/// Builds the error message for a member whose applied entries conflict with the leader's log. `conflict`
/// describes the entries. The message explains how to save the writes and replace the member.
pub fn contradicted(config: &Config, member_id: MemberId, conflict: &str) -> String {
    let replacement = replacement(config, member_id);
    // A member that rejoins by itself has usually restarted before anyone reads this.
    let remedy = if config.rejoins_by_itself {
        format!(", but {replacement}. {}", super::remedies::SAVE_SET_ASIDE)
    } else {
        format!(", so save it with {}. Then {replacement}", super::remedies::save_command(config))
    };
    format!(
        "{CONTRADICTED}: {conflict}. This happens if another member started with an emptied or older data \
         directory. This data may be the only copy of those writes{remedy}. {NEW_TOKEN_ADVICE}"
    )
}

fn replacement(config: &Config, member_id: MemberId) -> String {
    if config.rejoins_by_itself {
        "at its next start the member sets this data aside and joins the cluster again".to_owned()
    } else {
        let wal: String =
            config.wal_dir.iter().map(|dir| format!(" and {}", dir.display())).collect();
        format!(
            "replace the member: while all other members are up, run {}, move {}{wal} away, and start it \
             with the flags that the command prints. That needs a quorum: without one, run `kvctl doctor`",
            kvd_api::health::member_replace_command(&config.name, member_id.0),
            config.member_dir().display(),
        )
    }
}

/// Fails if `member/removed` forbids a start with this data. Changes nothing.
pub fn refuse_removed(config: &Config) -> Result<()> {
    if config.force_new_cluster {
        // `--force-new-cluster` creates a new cluster, so the removal from the old one no longer matters.
        return Ok(());
    }
    let path = removed_path(config);
    let what = match fs::read_to_string(&path) {
        Ok(text) if text.starts_with(OUTDATED) || text.starts_with(CONTRADICTED) => text,
        Ok(_) => format!(
            "the member has been permanently removed from the cluster, and member IDs are never reused. \
             {}. To join again, move the data directory away, add the member with `kvctl member add \
             --peer-urls={} -- {}` unless `kvctl member replace` has done that, and start it with the \
             settings that the command prints",
            super::remedies::save_removed(config),
            shell_word(config.peer_urls.join(",")),
            shell_word(&config.name)
        ),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(()),
        Err(source) => return Err(Error::Io { path, source }),
    };
    Err(StartError::Identity { path, what }.into())
}

/// Fails if the configured name and peer URLs belong to a different member than the data does, which suggests
/// a wrong `--data-dir`.
pub fn check_place(config: &Config, own_id: MemberId, members: &[MemberRecord]) -> Result<()> {
    let record = members.iter().find(|member| MemberId(member.id) == own_id);
    let here = members.iter().find(|member| {
        member.name == config.name && sorted(&member.peer_ur_ls) == sorted(&config.peer_urls)
    });
    let Some(other) = here else {
        return Ok(());
    };
    match record {
        Some(record) if record.id != other.id && record.name != config.name => {
            Err(StartError::Identity {
                path: path(config),
                what: format!(
                    "this is the data of member {:x} ({:?}), but --name and \
                 --initial-advertise-peer-urls are those of member {:x}: use the --data-dir of \
                 {:?}",
                    record.id, record.name, other.id, other.name
                ),
            }
            .into())
        }
        _ => Ok(()),
    }
}

/// Fails if this is the only member and has loopback peer URLs, while the settings give it another URL, and
/// list other members or leave them to autopilot. Each of those would serve a store of its own.
///
/// The result counts only once the log is applied, because after a crash `members` may be outdated.
///
/// Differs from etcd, which ignores the settings.
pub fn refuse_separate_cluster(
    config: &Config,
    own_id: MemberId,
    members: &[MemberRecord],
) -> Result<()> {
    let [only] = members else { return Ok(()) };
    let is_local = |urls: &[String]| urls.iter().all(|url| is_loopback(url));
    let recorded_urls = &only.peer_ur_ls;
    // The operator may have changed the list, but not --initial-advertise-peer-urls.
    let new_urls = match config.initial_cluster.get(&config.name) {
        Some(listed) if is_local(&config.peer_urls) && !is_local(listed) => listed,
        _ => &config.peer_urls,
    };
    if MemberId(only.id) != own_id
        || config.force_new_cluster
        || !is_local(recorded_urls)
        || new_urls.iter().all(|url| recorded_urls.contains(url))
    {
        return Ok(());
    }
    let is_own_url = |url: &String| recorded_urls.contains(url) || config.peer_urls.contains(url);
    let others: Vec<&str> = (config.initial_cluster.iter())
        .filter(|(name, urls)| **name != config.name && !urls.iter().any(is_own_url))
        .map(|(name, _)| name.as_str())
        .collect();
    let [recorded, new] = [recorded_urls, new_urls].map(|urls| urls.join(","));
    let update = format!("`kvctl member update {:x} --peer-urls={}`", only.id, shell_word(&new));
    let (cause, remedy) = if !others.is_empty() {
        (
            format!("--initial-cluster also lists {}", others.join(", ")),
            format!(
                "list only this member in --initial-cluster, start it, run {update}, and add the others \
                 with `kvctl member add`"
            ),
        )
    } else if config.expects_peers && !is_local(new_urls) {
        (
            format!("autopilot is to form a cluster at {new}"),
            format!(
                "start it with --initial-advertise-peer-urls={recorded}, run {update}, and restart it with \
                 the new URL"
            ),
        )
    } else {
        return Ok(());
    };
    let wal: String = config.wal_dir.iter().map(|dir| format!(" and {}", dir.display())).collect();
    let what = format!(
        "this is the data of a cluster of one at {recorded}, but {cause}, so the members would serve \
         separate stores. To start this member without its data, move {}{wal} away. To keep the data, \
         {remedy}. If several members have data that you need, see \
         docs/runbooks.md#the-members-form-separate-clusters",
        config.member_dir().display(),
    );
    Err(StartError::Identity { path: path(config), what }.into())
}

fn is_loopback(url: &str) -> bool {
    let Ok(url) = Url::parse(url) else { return false };
    url.host_and_port().is_some_and(|(host, _)| {
        host.eq_ignore_ascii_case("localhost")
            || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
    })
}

fn sorted(urls: &[String]) -> Vec<String> {
    let mut urls = urls.to_vec();
    urls.sort();
    urls
}

/// Returns the member and cluster IDs for the member called `name` in a new cluster made of `members`.
///
/// Fails with [`StartError::Config`] if the cluster has no such member.
pub(crate) fn of_name(members: &[Member], name: &str, token: &str) -> Result<Identity> {
    let Some(member) = members.iter().find(|member| member.name == name) else {
        return Err(StartError::Config(format!(
            "couldn't find local name {name:?} in the initial cluster configuration"
        ))
        .into());
    };
    Ok(Identity {
        cluster_id: cluster_id(members),
        member_id: member.id,
        token: token.to_owned(),
        peers: Vec::new(),
    })
}

/// Returns the members in `--initial-cluster` if the stored IDs in `identity` were computed from them, so
/// that an interrupted first start can be repeated. Returns `None` for a member that joined a running
/// cluster.
fn interrupted(config: &Config, identity: &Identity) -> Option<Vec<Member>> {
    let members = first_members(&config.initial_cluster, &identity.token).ok()?;
    let is_same = cluster_id(&members) == identity.cluster_id
        && members.iter().any(|member| member.id == identity.member_id);
    is_same.then_some(members)
}

/// Returns the members in `--initial-cluster` with their IDs.
///
/// Fails with [`StartError::Config`] if two have the same ID.
pub(crate) fn first_members(
    cluster: &BTreeMap<String, Vec<String>>,
    token: &str,
) -> Result<Vec<Member>> {
    let mut members: Vec<Member> = Vec::with_capacity(cluster.len());
    for (name, urls) in cluster {
        let id = member_id(urls, token);
        if let Some(other) = members.iter().find(|member| member.id == id) {
            return Err(StartError::Config(format!(
                "members {:?} and {name:?} of --initial-cluster have the same peer URLs",
                other.name
            ))
            .into());
        }
        members.push(Member { id, name: name.clone(), peer_urls: urls.clone(), voter: true });
    }
    Ok(members)
}

fn read(path: &Path) -> Result<Option<Identity>> {
    let text = match kvd_base::directory::read_text(path) {
        Ok(text) => text,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        Err(source) => {
            return Err(Error::Io { path: path.to_owned(), source });
        }
    };
    parse(&text).map(Some).ok_or_else(|| {
        StartError::Identity {
            path: path.to_owned(),
            what:
                "this version of kvd cannot read the file: run the release that wrote it. If the file is \
               damaged, keep the data directory, because it may be the only copy. Then replace the member \
               if the others are serving, or else restore a backup"
                    .to_owned(),
        }
        .into()
    })
}

fn parse(text: &str) -> Option<Identity> {
    let mut lines = text.lines();
    if lines.next()? != HEADER {
        return None;
    }
    let mut field = |name: &str| lines.next()?.strip_prefix(name)?.strip_prefix('=');
    let cluster_id = u64::from_str_radix(field("cluster_id")?, 16).ok()?;
    let member_id = MemberId(u64::from_str_radix(field("member_id")?, 16).ok()?);
    let token = field("token")?.to_owned();
    let peers = lines.map(|line| line.strip_prefix("peer=").map(str::to_owned));
    Some(Identity { cluster_id, member_id, token, peers: peers.collect::<Option<_>>()? })
}

/// Durably writes the member and cluster IDs to `path`, normally `member/identity`.
pub fn write(path: &Path, identity: &Identity) -> Result<()> {
    let mut text = format!(
        "{HEADER}\ncluster_id={:016x}\nmember_id={:016x}\ntoken={}\n",
        identity.cluster_id, identity.member_id, identity.token
    );
    for peer in &identity.peers {
        text.push_str(&format!("peer={peer}\n"));
    }
    write_durably(path, text.as_bytes())
}

/// Atomically replaces the file at `path`. The new contents are durable when this returns.
pub(crate) fn write_durably(path: &Path, bytes: &[u8]) -> Result<()> {
    kvd_base::directory::replace(path, 0o666, bytes)
        .map_err(|source| Error::Io { path: path.to_owned(), source })
}

/// Syncs the directory of a file, which makes its name durable.
pub(super) fn sync_parent(path: &Path) -> Result<()> {
    let Some(parent) = path.parent() else {
        return Ok(());
    };
    kvd_base::directory::sync(parent)
        .map_err(|source| Error::Io { path: parent.to_owned(), source })
}

#[cfg(test)]
pub(crate) mod tests {
    use std::time::Duration;

    use super::*;
    use crate::config::AutoCompaction;
    use crate::limits;

    // The three numbers below were printed by etcd 3.7.1 for the same flags.
    #[test]
    fn a_default_member_has_the_ids_that_etcd_computes() {
        let urls = ["http://localhost:2380".to_owned()];
        let id = member_id(&urls, "etcd-cluster");
        assert_eq!(format!("{id:x}"), "8e9e05c52164694d");
        let member = Member { id, name: "default".into(), peer_urls: urls.to_vec(), voter: true };
        assert_eq!(format!("{:x}", cluster_id(&[member])), "cdf818194e3a8c32");
    }

    #[test]
    fn an_identity_is_read_back_as_written() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = dir.path().join("identity");
        let identity = Identity {
            cluster_id: 7,
            member_id: MemberId(9),
            token: "a=b".into(),
            peers: vec!["http://a:1".into(), "http://b:1".into()],
        };
        write(&path, &identity).expect("written");
        assert_eq!(read(&path).expect("read"), Some(identity));
    }

    /// The settings of a member `a` in `data_dir`.
    pub fn config(data_dir: &Path) -> Config {
        let urls = vec!["http://localhost:2380".to_owned()];
        Config {
            name: "a".into(),
            data_dir: data_dir.to_owned(),
            wal_dir: None,
            peer_urls: urls.clone(),
            client_urls: Vec::new(),
            initial_cluster: BTreeMap::from([("a".into(), urls)]),
            initial_cluster_token: "token".into(),
            token_is_explicit: true,
            strict_reconfig_check: true,
            learners_max: limits::LEARNERS_MAX,
            join: None,
            rejoins_by_itself: false,
            expects_peers: false,
            force_new_cluster: false,
            force_bump_revision: 0,
            heartbeat_interval: Duration::from_millis(100),
            election_timeout: Duration::from_secs(1),
            pre_vote: true,
            snapshot_count: 10_000,
            catchup_entries: 5_000,
            quota_backend_bytes: 0,
            disarms_no_space: true,
            request_bytes_max: 1 << 20,
            txn_ops_max: 128,
            memory_limit: u64::MAX,
            memory_available: u64::MAX,
            auto_finalize_after: None,
            auto_compaction: AutoCompaction::Off,
            auth: crate::auth::Settings::default(),
            audit: kvd_telemetry::audit::Settings::Off,
            v2_keys_visible: false,
            watch_progress_interval: limits::WATCH_PROGRESS_INTERVAL,
            watchers_per_stream_max: limits::WATCHERS_PER_STREAM_MAX,
            leases_per_user_max: None,
            initial_corrupt_check: false,
            corrupt_check_interval: None,
            compact_hash_check_interval: None,
            scrub_interval: None,
            bootstrap_defrag_bytes: 0,
            wal_stall: kvd_raft::wal::StallLimits::default(),
            wal_disk: std::sync::Arc::new(kvd_raft::disk::RealDisk::default()),
            wal_segment_bytes: limits::WAL_SEGMENT_BYTES,
            dialer: std::sync::Arc::new(kvd_raft::PlainDialer),
            store: kvd_mvcc::Options::default(),
            version: "0",
        }
    }

    #[test]
    fn an_interrupted_first_start_returns_the_first_members_again() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let mut config = config(dir.path());
        fs::create_dir(config.member_dir()).expect("the directory");
        let first = resolve(&config, true).expect("the first start");
        let again = resolve(&config, true).expect("the second start");
        assert_eq!(again.identity, first.identity);
        assert_eq!(again.bootstrap, first.bootstrap);
        assert!(again.bootstrap.is_some());
        let later = resolve(&config, false).expect("a restart");
        assert_eq!(later.bootstrap, None);
        let other = vec!["http://localhost:2381".to_owned()];
        config.initial_cluster.insert("b".into(), other);
        let changed = resolve(&config, true).expect("other members");
        assert_eq!(changed.bootstrap, None);
    }

    #[test]
    fn markers_keep_the_first_sentence_that_other_releases_recognise() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let config = config(dir.path());
        fs::create_dir(config.member_dir()).expect("the directory");
        for (marker, sentence) in [
            (
                outdated(&config, MemberId(1), "details"),
                "the data of this member is an older copy, or its disk lost what was synced",
            ),
            (
                contradicted(&config, MemberId(1), "details"),
                "the cluster has lost acknowledged writes that this member has applied",
            ),
        ] {
            assert!(marker.starts_with(sentence), "{marker}");
            let released_marker = format!("{sentence}: the advice of another release");
            mark_unusable(&config, &released_marker).expect("written");
            let error = refuse_removed(&config).expect_err("refused").to_string();
            assert!(error.contains(&released_marker), "{error}");
        }
    }

    #[test]
    fn the_data_of_a_removed_member_is_refused() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let config = config(dir.path());
        fs::create_dir(config.member_dir()).expect("the directory");
        resolve(&config, true).expect("the first start");
        mark_removed(&config).expect("written");
        let refused = resolve(&config, false).expect_err("refused").to_string();
        assert!(refused.contains("permanently removed"), "{refused}");
    }

    #[test]
    fn a_joining_member_takes_its_id_from_the_cluster() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let mut config = config(dir.path());
        fs::create_dir(config.member_dir()).expect("the directory");
        config.join = Some(crate::config::Join {
            cluster_id: 7,
            member_id: MemberId(9),
            peers: vec!["http://other:2380".into()],
        });
        let joined = resolve(&config, true).expect("joined");
        assert_eq!((joined.identity.cluster_id, joined.identity.member_id), (7, MemberId(9)));
        assert_eq!(joined.bootstrap, None);
        config.join = None;
        let again = resolve(&config, true).expect("a restart before anything came");
        assert_eq!(again.identity, joined.identity);
        assert_eq!(again.bootstrap, None);
    }

    #[test]
    fn the_data_of_another_member_is_refused() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let mut config = config(dir.path());
        let record = |id, name: &str, url: &str| MemberRecord {
            id,
            name: name.into(),
            peer_ur_ls: vec![url.into()],
            ..MemberRecord::default()
        };
        let members =
            [record(1, "a", "http://localhost:2380"), record(2, "b", "http://other:2380")];
        assert!(check_place(&config, MemberId(1), &members).is_ok());
        let refused = check_place(&config, MemberId(2), &members).expect_err("refused");
        assert!(refused.to_string().contains("member 2 (\"b\")"), "{refused}");
        // Renaming a member is allowed.
        config.name = "c".into();
        assert!(check_place(&config, MemberId(2), &members).is_ok());
    }

    #[test]
    fn a_damaged_identity_is_refused_by_name() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = dir.path().join("identity");
        fs::write(&path, "kvd-identity 1\ncluster_id=zz\n").expect("written");
        let error = read(&path).expect_err("refused").to_string();
        assert!(error.contains("identity"), "{error}");
    }
}
