//! The continuous backup: any moment comes back, whatever happens to members and to the destination.

mod audits;
mod bucket;
mod clocks;
mod connections;
mod copies;
mod destinations;
mod drills;
mod forced;
mod handover;
mod hangs;
mod keys;
mod long_histories;
mod mixed_releases;
mod moments;
mod outages;
mod owners;
mod procedures;
mod recovery;
mod refusals;
mod released;
mod restores;
mod room;
mod servers;
mod update;
mod year;

use std::path::Path;
use std::process::{Command, Output};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use kvd_api::pb::mvccpb::KeyValue;
use kvd_mvcc::{Options, RangeOptions, Store, Table};
use kvd_tests::cluster::Cluster;
use kvd_tests::http;
use kvd_tests::member::{Member, binary};
use kvd_tests::panics::CheckedOutput;
use kvd_tests::wait::{self, DEADLINE};
use prost::Message;
use serde_json::Value;

/// The destination of the backup in a [`Bucket`](bucket::Bucket).
const URL: &str = "s3://bucket/some/path";

fn kvutl(arguments: &[&str], variables: &[(&str, String)]) -> Result<Output> {
    let mut command = Command::new(binary("kvutl")?);
    command.args(arguments);
    command.envs(variables.iter().map(|(name, value)| (name, value)));
    Ok(command.checked_output()?)
}

/// Restores a point into `dir`. Returns what kvutl printed.
fn restore(url: &str, point: &[&str], dir: &Path, variables: &[(&str, String)]) -> Result<String> {
    let dir = dir.display().to_string();
    let arguments = [&["restore", url, "--data-dir", &dir], point].concat();
    let output = kvutl(&arguments, variables)?;
    ensure!(output.status.success(), "{output:?}");
    Ok(String::from_utf8(output.stdout)?)
}

/// Restores a point into the data directory of a member that has not run.
fn restore_member(
    cluster: &Cluster,
    index: usize,
    url: &str,
    point: &[&str],
    variables: &[(&str, String)],
) -> Result<String> {
    let member = &cluster.members[index];
    let peer = format!("--initial-advertise-peer-urls={}", member.peer_url());
    let flags = [
        "--name",
        member.name(),
        &peer,
        "--initial-cluster",
        cluster.initial_cluster(),
        "--initial-cluster-token=test",
    ];
    restore(url, &[&flags, point].concat(), &member.data_dir(), variables)
}

/// Runs a restore that must fail. Returns the error.
fn refused(url: &str, point: &[&str], dir: &Path, variables: &[(&str, String)]) -> Result<String> {
    let dir = dir.display().to_string();
    let arguments = [&["restore", url, "--data-dir", &dir], point].concat();
    let output = kvutl(&arguments, variables)?;
    ensure!(!output.status.success(), "{output:?}");
    ensure!(!Path::new(&dir).join("member").exists(), "a part of the data is there");
    Ok(String::from_utf8(output.stderr)?)
}

fn open(data_dir: &Path) -> Result<Store> {
    Ok(kvd_mvcc::open(&data_dir.join("member/store"), Options::default())?.0)
}

/// Returns the revision of a restored directory, and the value of a key in it.
fn read(data_dir: &Path, key: &str) -> Result<(i64, Option<String>)> {
    let store = open(data_dir)?;
    let range = store.range(key.as_bytes(), b"", &RangeOptions::default())?;
    store.close();
    let kv = range.kvs.first().cloned().map(KeyValue::decode).transpose()?;
    let value = kv.map(|kv| String::from_utf8_lossy(&kv.value).into_owned());
    Ok((range.revision, value))
}

fn names(store: &Store, table: Table) -> Vec<Bytes> {
    let entries = store.table_scan(table).into_iter();
    entries.map(|(key, _)| key).collect()
}

fn status(member: &Member) -> Result<Value> {
    http::get(&member.client_address(), "/v1/backup")?.json()
}

async fn wait_status(member: &Member, is_wanted: impl Fn(&Value) -> bool) -> Result<Value> {
    wait::until("a status of the backup", DEADLINE, || async {
        let status = status(member)?;
        ensure!(is_wanted(&status), "{status}");
        Ok(status)
    })
    .await
}

/// Waits until the backup has everything.
async fn wait_fresh(member: &Member) -> Result<Value> {
    wait_status(member, |status| status["is_complete"] == true && !status["full_copy"].is_null())
        .await
}

/// Waits until the last verification has passed, or has failed.
async fn wait_verification(member: &Member, has_passed: bool) -> Result<Value> {
    wait_status(member, |status| status["proof"]["ok"] == has_passed).await
}

/// Waits until a verification has found damage, and returns its log line. The status shows that only briefly,
/// because a new full backup repairs the damage and the next verification passes.
async fn wait_damage_found(member: &Member) -> Result<String> {
    wait::until("a verification that finds damage", DEADLINE, || async {
        let log = member.log();
        let mut verifications = log.lines().filter(|line| line.contains("verified the backup"));
        let line = verifications.find(|line| line.contains("damaged"));
        line.map(str::to_owned).context(log)
    })
    .await
}

/// Waits for the first full backup. Returns the place of the member that uploads.
async fn uploader(cluster: &Cluster) -> Result<usize> {
    let status = wait_fresh(&cluster.members[0]).await?;
    for (index, member) in cluster.members.iter().enumerate() {
        let id = member.status().await?.header.context("a header")?.member_id;
        if status["newest"]["member"] == format!("{id:x}") {
            return Ok(index);
        }
    }
    anyhow::bail!("no member uploads: {status}")
}
