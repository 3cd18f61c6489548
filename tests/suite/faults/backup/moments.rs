//! Random moments under kills.

use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use kvd_api::error::WireError;
use kvd_api::pb::etcdserverpb::auth_client::AuthClient;
use kvd_api::pb::etcdserverpb::lease_client::LeaseClient;
use kvd_api::pb::etcdserverpb::{
    AuthUserAddRequest, AuthUserListRequest, CompactionRequest, DeleteRangeRequest,
    LeaseGrantRequest, LeaseLeasesRequest, LeaseRevokeRequest,
};
use kvd_mvcc::{RangeOptions, Table};
use kvd_tests::cluster::Cluster;
use kvd_tests::member::Member;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use tonic::{Code, Status};

use super::{names, open, restore, wait_fresh};

/// Number of random changes in the workload.
const STEPS: usize = 150;

/// The state that a client saw when nothing else was going on.
#[derive(Clone, Debug)]
struct Moment {
    revision: i64,
    hash: u32,
    compacted: i64,
    leases: Vec<Bytes>,
    users: Vec<Bytes>,
    /// The time of the last write, if the next one came later than a second after it.
    time: Option<SystemTime>,
}

async fn look(member: &Member) -> Result<Moment> {
    let hash = member.hash_kv(0).await?;
    let mut leases = LeaseClient::new(member.channel().await?);
    let leases = leases.lease_leases(LeaseLeasesRequest {}).await?.into_inner().leases;
    let mut leases: Vec<Bytes> =
        leases.iter().map(|lease| Bytes::copy_from_slice(&lease.id.to_be_bytes())).collect();
    leases.sort();
    let mut auth = AuthClient::new(member.channel().await?);
    let users = auth.user_list(AuthUserListRequest {}).await?.into_inner().users;
    let mut users: Vec<Bytes> = users.into_iter().map(Bytes::from).collect();
    users.sort();
    Ok(Moment {
        revision: hash.hash_revision,
        hash: hash.hash,
        compacted: hash.compact_revision,
        leases,
        users,
        time: None,
    })
}

/// Returns true if a request succeeded, and false if it got the `expected` refusal. Fails on any other error.
fn succeeded<T>(outcome: Result<T, impl Into<anyhow::Error>>, expected: WireError) -> Result<bool> {
    let Err(error) = outcome else {
        return Ok(true);
    };
    let error: anyhow::Error = error.into();
    if error.downcast_ref::<Status>().and_then(WireError::of) == Some(expected) {
        return Ok(false);
    }
    Err(error)
}

/// Returns true if a killed leader or a busy machine explains the error.
fn is_transient(error: &anyhow::Error) -> bool {
    let Some(status) = error.downcast_ref::<Status>() else {
        return error.is::<tonic::transport::Error>();
    };
    matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded)
        || matches!(
            WireError::of(status),
            Some(WireError::NotLeader | WireError::TooManyRequests | WireError::NoMemory)
        )
}

/// Makes a random change. Returns false if the member refused it because it does not fit the current state,
/// such as the revocation of a lease that does not exist.
async fn change(member: &Member, random: &mut StdRng, step: usize) -> Result<bool> {
    let key = format!("k{}", random.random_range(0..20));
    let id = random.random_range(1..8);
    let mut leases = LeaseClient::new(member.channel().await?);
    match random.random_range(0..12) {
        0 => {
            let request = LeaseGrantRequest { id, ttl: 3600 };
            return succeeded(leases.lease_grant(request).await, WireError::LeaseAlreadyExists);
        }
        5 => {
            let outcome = member.put_with_lease(&key, "leased", id).await;
            return succeeded(outcome, WireError::RequestedLeaseNotFound);
        }
        1 => {
            let outcome = leases.lease_revoke(LeaseRevokeRequest { id }).await;
            return succeeded(outcome, WireError::RequestedLeaseNotFound);
        }
        2 => {
            let request = AuthUserAddRequest {
                name: format!("user{step}"),
                password: "p".to_owned(),
                ..AuthUserAddRequest::default()
            };
            let mut auth = AuthClient::new(member.channel().await?);
            auth.user_add(request).await?;
        }
        3 => {
            let request = DeleteRangeRequest { key: key.into(), ..DeleteRangeRequest::default() };
            member.kv().await?.delete_range(request).await?;
        }
        4 if step > 30 => {
            let revision = member.hash_kv(0).await?.hash_revision - random.random_range(0..10);
            let request = CompactionRequest { revision, physical: false };
            return succeeded(member.kv().await?.compact(request).await, WireError::Compacted);
        }
        _ => {
            member.put(&key, format!("value {step}")).await?;
        }
    }
    Ok(true)
}

/// Looks at the same revision may differ in leases and users, and the last one counts.
fn last_at(moments: &[Moment], revision: i64) -> Result<&Moment> {
    let mut newest_first = moments.iter().rev();
    let last = newest_first.find(|other| other.revision == revision);
    last.context("it is one of them")
}

/// Restores a moment and compares everything. Returns false if the tool says that leases and users are those
/// of another moment: a restarted member does not know when they changed.
fn compare(moment: &Moment, url: &str, point: &[&str], cluster: &Cluster) -> Result<bool> {
    let dir = tempfile::tempdir_in(cluster.folder())?;
    let said = restore(url, point, &dir.path().join("data"), &[])?;
    let store = open(&dir.path().join("data"))?;
    let hash = store.hash_history(0)?;
    ensure!(
        hash.revision == moment.revision,
        "revision {} instead of {moment:?}: {said}",
        hash.revision
    );
    // HashKV after a compaction at the same revision is that of the compaction.
    if moment.compacted == hash.compact_revision {
        ensure!(hash.hash == moment.hash, "{hash:?} instead of {moment:?}");
    }
    let is_exact = !said.contains("Note: leases");
    if !is_exact {
        store.close();
        return Ok(false);
    }
    let leases = names(&store, Table::Lease);
    let users = names(&store, Table::AuthUsers);
    ensure!(leases == moment.leases, "{leases:?} instead of {moment:?}");
    ensure!(users == moment.users, "{users:?} instead of {moment:?}");
    store.close();
    Ok(true)
}

#[tokio::test(flavor = "multi_thread")]
async fn any_moment_comes_back_although_members_are_killed() -> Result<()> {
    let seed = kvd_base::seed::seed();
    let mut random = StdRng::seed_from_u64(seed);
    let destination = tempfile::tempdir()?;
    let url = format!("file://{}", destination.path().display());
    let arguments = ["--backup-to", &url, "--backup-interval", "300ms"];
    let mut cluster = Cluster::start(3, &arguments).await?;
    wait_fresh(&cluster.members[0]).await?;
    let mut moments = Vec::new();
    let mut changes = 0;
    for step in 0..STEPS {
        match change(&cluster.members[0], &mut random, step).await {
            Ok(is_applied) => changes += usize::from(is_applied),
            // The outcome of the write is unknown. The next `look` shows whether it was applied.
            Err(error) if is_transient(&error) => {}
            Err(error) => return Err(error.context(format!("step {step}, seed {seed}"))),
        }
        // Leases and users change without a new revision, so each state must be seen.
        moments.push(look(&cluster.members[0]).await?);
        if step % 50 == 20
            && let Some(moment) = moments.last_mut()
        {
            *moment = look(&cluster.members[0]).await?;
            tokio::time::sleep(Duration::from_millis(1_100)).await;
            let time = SystemTime::now();
            tokio::time::sleep(Duration::from_millis(1_100)).await;
            // A write whose answer was lost may come late.
            let later = look(&cluster.members[0]).await?;
            if later.revision == moment.revision {
                moment.time = Some(time);
            }
        }
        if step % 40 == 30 {
            let index = random.random_range(1..3);
            cluster.members[index].kill()?;
            tokio::time::sleep(Duration::from_millis(random.random_range(0..500))).await;
            cluster.restart(index).await?;
        }
    }
    // About one change in seven is refused as expected, so half leaves a wide margin for transient errors.
    ensure!(changes >= STEPS / 2, "only {changes} of {STEPS} changes succeeded");
    let last = look(&cluster.members[0]).await?;
    wait_fresh(&cluster.members[0]).await?;
    for member in &mut cluster.members {
        member.kill()?;
    }
    let newest = compare(&last, &url, &[], &cluster).context("the newest state")?;
    ensure!(newest, "the newest state has leases of another moment");
    let chosen: Vec<Moment> = moments.sample(&mut random, 20).cloned().collect();
    let mut exact = 0;
    for moment in &chosen {
        let moment = last_at(&moments, moment.revision)?;
        let revision = moment.revision.to_string();
        exact += usize::from(compare(moment, &url, &["--revision", &revision], &cluster)?);
    }
    ensure!(exact >= chosen.len() / 2, "only {exact} moments are exact");
    let timed = moments.iter().filter_map(|moment| Some((moment, moment.time?)));
    for (moment, time) in timed {
        let seconds = time.duration_since(SystemTime::UNIX_EPOCH)?.as_secs();
        let text = format!("@{seconds}");
        let moment = last_at(&moments, moment.revision)?;
        compare(moment, &url, &["--at", &text], &cluster)?;
    }
    Ok(())
}

/// A restored cluster serves, and its backup goes to a history of its own.
#[tokio::test(flavor = "multi_thread")]
async fn a_restored_cluster_begins_a_history_of_its_own() -> Result<()> {
    let destination = tempfile::tempdir()?;
    let url = format!("file://{}", destination.path().display());
    let arguments = ["--backup-to", &url, "--backup-interval", "300ms"];
    let mut old = Cluster::start(1, &arguments).await?;
    old.members[0].put("a", "1").await?;
    let status = wait_fresh(&old.members[0]).await?;
    let history = status["history"].as_str().context("a history")?;
    old.members[0].kill()?;

    let mut new = Cluster::prepare(1, &arguments)?;
    super::restore_member(&new, 0, &url, &["--bump-revision=1000", "--mark-compacted"], &[])?;
    new.start_all().await?;
    let read = new.members[0].kvctl(&["get", "a", "--print-value-only"])?;
    ensure!(read.stdout == b"1\n", "{read:?}");
    ensure!(new.members[0].put("a", "2").await? > 1000, "the revision was not raised");
    let status = wait_fresh(&new.members[0]).await?;
    ensure!(status["history"] != history, "{status}");
    let own = new.members[0].kvctl(&["history", "a", "--from-backup", &url])?;
    ensure!(String::from_utf8_lossy(&own.stdout).contains("version 2"), "{own:?}");
    let revert = ["revert", "a", "--to=2", "--from-backup", &url, "--backup-history", history];
    let question = String::from_utf8(new.members[0].kvctl(&revert)?.stderr)?;
    ensure!(question.contains("from another cluster"), "{question}");
    for command in [["diff", "a", "--from=2"], ["get", "a", "--rev=2"]] {
        let output = new.members[0].kvctl(&[&command, &revert[3..]].concat())?;
        let warns = String::from_utf8_lossy(&output.stderr).contains("from another cluster");
        ensure!(output.status.success() && warns, "{output:?}");
    }
    new.members[0].kill()?;

    let dir = new.folder().join("restored");
    let error = super::refused(&url, &[], &dir, &[])?;
    ensure!(error.contains("--history") && error.contains(history), "{error}");
    restore(&url, &["--history", history], &dir, &[])?;
    let arguments = ["history", "a", "--from-backup", &url, "--backup-history", history];
    let output = new.members[0].kvctl(&arguments)?;
    let text = String::from_utf8(output.stdout)?;
    ensure!(text.contains("version 1") && !text.contains("version 2"), "{text}");
    let store = open(&dir)?;
    let range = store.range(b"a", b"", &RangeOptions::default())?;
    ensure!(range.kvs.len() == 1 && range.revision < 1000, "{range:?}");
    store.close();
    Ok(())
}
