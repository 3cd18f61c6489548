//! Destinations that fail, lose or damage what they have.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use kvd_api::pb::etcdserverpb::CompactionRequest;
use kvd_tests::cluster::Cluster;
use kvd_tests::member::Member;
use kvd_tests::require;
use kvd_tests::wait::{self, DEADLINE};

use super::bucket::{Behavior, Bucket, SECRET};
use super::{URL, kvutl, open, read, refused, restore, status, wait_fresh, wait_verification};

/// Waits until the member reports a failure that contains `text`.
pub async fn wait_failure(member: &Member, text: &str) -> Result<()> {
    wait::closely_until("a failure", DEADLINE, || async {
        let status = status(member)?;
        let error = status["failure"]["error"].as_str().unwrap_or_default();
        require!(!status.to_string().contains(SECRET), "{status}");
        ensure!(error.contains(text), "{status}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bucket_that_fails_for_a_while_loses_nothing() -> Result<()> {
    let bucket = Bucket::start().await?;
    let mut cluster = Cluster::prepare(1, &["--backup-to", URL, "--backup-interval", "300ms"])?;
    bucket.give_to(&mut cluster.members[0]);
    cluster.start_all().await?;
    let member = &cluster.members[0];
    member.put("a", "0").await?;
    wait_fresh(member).await?;
    let mut revisions = Vec::new();
    for (status, code) in [(403, "InvalidAccessKeyId"), (503, "SlowDown"), (507, "QuotaExceeded")] {
        bucket.set(Behavior::Fails(status, code));
        for _ in 0..20 {
            let begin = Instant::now();
            revisions.push(member.put("a", code).await?);
            ensure!(begin.elapsed() < Duration::from_secs(5), "a put waited for the backup");
        }
        wait_failure(member, code).await?;
        ensure!(member.metric("kvd_backup_failures_total")? > 0.0);
        wait::until("an age", DEADLINE, || async {
            ensure!(member.metric("kvd_backup_age_seconds")? > 0.0);
            Ok(())
        })
        .await?;
        bucket.set(Behavior::Works);
        wait_fresh(member).await?;
    }
    bucket.set(Behavior::Slow(Duration::from_millis(300)));
    let begin = Instant::now();
    revisions.push(member.put("a", "slow").await?);
    ensure!(begin.elapsed() < Duration::from_secs(5), "a put waited for the backup");
    wait_fresh(member).await?;
    bucket.set(Behavior::Works);
    ensure!(!member.log().contains(SECRET), "the log has the secret");
    let hash = member.hash_kv(revisions[30]).await?;
    cluster.members[0].kill()?;
    let dir = cluster.folder().join("restored");
    let point = revisions[30].to_string();
    restore(URL, &["--revision", &point], &dir, &bucket.variables())?;
    let store = open(&dir)?;
    ensure!(store.hash_history(0)?.hash == hash.hash);
    store.close();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_missing_delta_is_told_and_what_is_there_comes_back() -> Result<()> {
    let bucket = Bucket::start().await?;
    let mut cluster = Cluster::prepare(1, &["--backup-to", URL, "--backup-interval", "100ms"])?;
    bucket.give_to(&mut cluster.members[0]);
    cluster.start_all().await?;
    let mut revisions = Vec::new();
    for number in 0..5 {
        revisions.push(cluster.members[0].put("a", number.to_string()).await?);
        wait_fresh(&cluster.members[0]).await?;
    }
    cluster.members[0].kill()?;
    let variables = bucket.variables();
    let dir = cluster.folder().join("restored");
    // The delta with the fourth put.
    let lost = format!("-{:016}-{:016}-", revisions[3], revisions[2]);
    let (name, delta) = bucket.change(|objects| {
        let name = objects.keys().find(|name| name.contains(&lost)).cloned();
        let name = name.context("no delta of its own")?;
        let delta = objects.remove(&name).context("it is there")?;
        anyhow::Ok((name, delta))
    })?;
    let error = refused(URL, &[], &dir, &variables)?;
    let last = format!("to {}", revisions[2]);
    ensure!(error.contains("missing") && error.contains(&last), "{error}");
    let point = revisions[2].to_string();
    restore(URL, &["--revision", &point], &dir, &variables)?;
    ensure!(read(&dir, "a")?.1.as_deref() == Some("2"));

    // The same delta, damaged.
    let mut damaged = delta.to_vec();
    let middle = damaged.len() / 2;
    damaged[middle] ^= 1;
    bucket.change(|objects| objects.insert(name, damaged.into()));
    let dir = cluster.folder().join("again");
    let error = refused(URL, &[], &dir, &variables)?;
    ensure!(error.contains("damaged") && error.contains(&lost), "{error}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_verification_finds_planted_damage_and_a_new_full_backup_heals_it() -> Result<()> {
    let destination = tempfile::tempdir()?;
    let url = format!("file://{}", destination.path().display());
    let mut cluster = Cluster::start(
        1,
        &["--backup-to", &url, "--backup-interval", "200ms", "--backup-verify-interval", "1s"],
    )
    .await?;
    cluster.members[0].put("a", "1").await?;
    wait_verification(&cluster.members[0], true).await?;
    ensure!(cluster.members[0].metric("kvd_backup_last_proof_ok")? == 1.0);
    let copy = newest(destination.path(), "full")?;
    let mut object = fs::read(&copy)?;
    let middle = object.len() / 2;
    object[middle] ^= 1;
    fs::write(&copy, object)?;
    super::wait_damage_found(&cluster.members[0]).await?;
    wait::until("a new full backup", DEADLINE, || async {
        ensure!(newest(destination.path(), "full")? != copy);
        Ok(())
    })
    .await?;
    wait_fresh(&cluster.members[0]).await?;
    cluster.members[0].kill()?;
    let dir = cluster.folder().join("restored");
    restore(&url, &[], &dir, &[])?;
    ensure!(read(&dir, "a")?.1.as_deref() == Some("1"));
    Ok(())
}

/// Returns the newest object of a folder of the only history.
fn newest(destination: &Path, folder: &str) -> Result<PathBuf> {
    let history = fs::read_dir(destination)?.next().context("a history")??;
    let entries = fs::read_dir(history.path().join(folder))?;
    let paths: Result<Vec<PathBuf>, _> =
        entries.map(|entry| entry.map(|entry| entry.path())).collect();
    paths?.into_iter().max().context("an object")
}

#[tokio::test(flavor = "multi_thread")]
async fn an_encrypted_backup_needs_its_key() -> Result<()> {
    let destination = tempfile::tempdir()?;
    let url = format!("file://{}", destination.path().display());
    let keys = tempfile::tempdir()?;
    let file = |name: &str, digit: &str| {
        let path = keys.path().join(name);
        fs::write(&path, digit.repeat(64))?;
        anyhow::Ok(path.display().to_string())
    };
    let key = file("key", "a")?;
    let other = file("other", "b")?;
    let arguments = ["--backup-to", &url, "--backup-interval", "200ms", "--backup-key-file", &key];
    let mut cluster = Cluster::start(1, &arguments).await?;
    cluster.members[0].put("a", "visible").await?;
    wait_fresh(&cluster.members[0]).await?;
    cluster.members[0].kill()?;
    let dir = cluster.folder().join("restored");
    for point in [&[][..], &["--backup-key-file", &other]] {
        let error = refused(&url, point, &dir, &[])?;
        ensure!(error.contains("--backup-key-file"), "{error}");
        ensure!(!error.contains("be restored") && !error.contains("--revision"), "{error}");
    }
    restore(&url, &["--backup-key-file", &key], &dir, &[])?;
    ensure!(read(&dir, "a")?.1.as_deref() == Some("visible"));

    // As a file for the snapshot tools.
    let snapshot = cluster.folder().join("snapshot.db").display().to_string();
    let arguments = ["restore", &url, "--backup-key-file", &key, "--to-file", &snapshot];
    let output = kvutl(&arguments, &[])?;
    ensure!(output.status.success(), "{output:?}");
    let output = kvutl(&["snapshot", "status", &snapshot], &[])?;
    ensure!(output.status.success(), "{output:?}");
    Ok(())
}

/// While the destination does not answer, a compaction waits for half a minute, and then removes what is not
/// in the backup.
#[tokio::test(flavor = "multi_thread")]
async fn a_compaction_that_overtakes_the_upload_leaves_a_gap_with_a_name() -> Result<()> {
    let bucket = Bucket::start().await?;
    let mut cluster = Cluster::prepare(1, &["--backup-to", URL, "--backup-interval", "200ms"])?;
    bucket.give_to(&mut cluster.members[0]);
    cluster.start_all().await?;
    let member = &cluster.members[0];
    let before = member.put("a", "before").await?;
    wait_fresh(member).await?;
    bucket.set(Behavior::Fails(503, "SlowDown"));
    let lost = member.put("a", "lost").await?;
    let kept = member.put("a", "kept").await?;
    let request = CompactionRequest { revision: kept, physical: true };
    member.kv().await?.compact(request).await?;
    member.wait_log("finished compaction", DEADLINE).await?;
    // Until then, a delta that was read before the compaction could close the gap.
    member.wait_log("cannot be restored", DEADLINE).await?;
    bucket.set(Behavior::Works);
    wait_fresh(member).await?;
    cluster.members[0].kill()?;
    let variables = bucket.variables();
    let dir = cluster.folder().join("restored");
    let error = refused(URL, &["--revision", &lost.to_string()], &dir, &variables)?;
    ensure!(error.contains(&format!("to {before}, {kept} to")), "{error}");
    restore(URL, &["--revision", &before.to_string()], &dir, &variables)?;
    ensure!(read(&dir, "a")?.1.as_deref() == Some("before"));
    let dir = cluster.folder().join("newest");
    restore(URL, &[], &dir, &variables)?;
    ensure!(read(&dir, "a")?.1.as_deref() == Some("kept"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn backups_restored_files_and_the_log_are_closed_to_other_accounts() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let [destination, wal, restored] =
        ["backup", "wal", "restored"].map(|name| folder.path().join(name));
    for dir in [&destination, &wal, &restored] {
        fs::create_dir(dir)?;
    }
    let url = format!("file://{}", destination.display());
    let wal_flag = format!("--wal-dir={}", wal.display());
    let arguments = ["--backup-to", &url, "--backup-interval=200ms", &wal_flag];
    let cluster = Cluster::start(1, &arguments).await?;
    wait_fresh(&cluster.members[0]).await?;
    cluster.members[0].put("a", "secret").await?;
    wait_fresh(&cluster.members[0]).await?;
    // An interrupted run has left this one.
    fs::write(restored.join("file.db.part"), "")?;
    let file = restored.join("file.db").display().to_string();
    let output = kvutl(&["restore", &url, "--to-file", &file], &[])?;
    ensure!(output.status.success(), "{output:?}");
    restore(&url, &[], &restored.join("data"), &[])?;
    for dir in [&destination, &wal, &restored] {
        ensure!(count_private_files(dir)? > 0, "{} is empty", dir.display());
    }
    Ok(())
}

/// Counts the files with content below `dir`. Fails if one of them, or a folder, is open to other accounts.
fn count_private_files(dir: &Path) -> Result<usize> {
    let mut count = 0;
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        let metadata = path.metadata()?;
        let mode = metadata.permissions().mode() & 0o777;
        ensure!(mode & 0o077 == 0 || metadata.len() == 0, "{} has mode {mode:o}", path.display());
        count += if metadata.is_dir() {
            count_private_files(&path)?
        } else {
            usize::from(metadata.len() > 0)
        };
    }
    Ok(count)
}
