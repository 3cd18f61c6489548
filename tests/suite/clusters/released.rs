//! Data directories that earlier releases wrote, in `tests/released/VERSION-COMMIT/ENGINE-HOW.tar.gz`. The
//! `.txt` beside each says what its member answered when it was written.

use std::fs;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use kvd_client::{Client, GetOptions, WatchOptions};
use kvd_tests::cluster::Cluster;
use kvd_tests::kvctl::Kvctl;
use kvd_tests::member::Member;
use kvd_tests::wait::{self, DEADLINE, SHORT_DEADLINE};
use kvd_tests::{http, shim};
use rustix::process::Signal;

fn releases() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("released")
}

/// Returns all archives.
fn archives() -> Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    for release in fs::read_dir(releases())? {
        for file in fs::read_dir(release?.path())? {
            let path = file?.path();
            if path.to_string_lossy().ends_with(".tar.gz") {
                paths.push(path);
            }
        }
    }
    ensure!(paths.len() >= 10, "only {paths:?}");
    Ok(paths)
}

/// Unpacks an archive in `folder`, and prepares a member that uses its data.
fn unpack(archive: &Path, folder: &Path) -> Result<Member> {
    let status = Command::new("tar").arg("-xzf").arg(archive).arg("-C").arg(folder).status()?;
    ensure!(status.success(), "{}", archive.display());
    let mut member = Member::new("m1", folder)?;
    let engine = if archive.to_string_lossy().contains("/sled-") { "sled" } else { "redb" };
    member.add_arguments(&["--storage-engine", engine]);
    member.add_arguments(&["--initial-cluster-token", "released"]);
    Ok(member)
}

async fn start(member: &mut Member) -> Result<()> {
    member.start(&format!("m1={}", member.peer_url()))?;
    member.wait_ready(SHORT_DEADLINE).await
}

/// Returns what the member answers to the question that a line of facts begins with.
fn answer(member: &Member, question: &str) -> Result<String> {
    let ctl = |arguments: &[&str]| -> Result<String> {
        let (_, text) = Kvctl::of(member).code_and_text(arguments)?;
        Ok(text.trim_end().to_owned())
    };
    let root = |arguments: &[&str]| ctl(&[&["--user", "root:secret"], arguments].concat());
    Ok(match question {
        "hashkv" => {
            let all = root(&["endpoint", "hashkv"])?;
            let (_, hash) = all.split_once(", ").context(all.clone())?;
            hash.to_owned()
        }
        "users" => root(&["user", "list"])?.replace('\n', " "),
        "alice reads" => ctl(&["--user", "alice:wonder", "get", "key/120", "--print-value-only"])?,
        "alice is refused" => {
            let error = ctl(&["--user", "alice:wonder", "get", "first"])?;
            error.lines().last().context("an error")?.to_owned()
        }
        "lease" => {
            let all = root(&["lease", "list"])?;
            let lease = all.lines().last().context("a lease")?;
            let details = root(&["lease", "timetolive", lease, "--keys"])?;
            let (before, after) = details.split_once("remaining(").context(details.clone())?;
            let (_, after) = after.split_once(')').context(details.clone())?;
            format!("{before}remaining{after}")
        }
        "v2" => {
            let authorization = "Authorization: Basic cm9vdDpzZWNyZXQ=\r\n";
            let path = "/v2/keys/dir/message";
            http::request_with(&member.client_address(), "GET", path, authorization, "")?.body
        }
        other => anyhow::bail!("unknown question {other:?}"),
    })
}

/// Compares the member's answers with those that were recorded beside `archive`.
fn check_facts(member: &Member, archive: &Path) -> Result<()> {
    let name = archive.display().to_string();
    for line in fs::read_to_string(name.replace(".tar.gz", ".txt"))?.lines() {
        let (question, expected) = line.split_once(": ").context(line.to_owned())?;
        let actual = answer(member, question).with_context(|| name.clone())?;
        assert_eq!(actual.trim(), expected.trim(), "{question} in {name}");
    }
    Ok(())
}

async fn check_archives(archives: Vec<PathBuf>) -> Result<()> {
    for archive in archives {
        let folder = tempfile::tempdir()?;
        let mut member = unpack(&archive, folder.path())?;
        // The second start opens what the first one has converted.
        for _ in 0..2 {
            start(&mut member).await?;
            check_facts(&member, &archive)?;
            member.kill()?;
        }
    }
    Ok(())
}

/// This test starts late, so it checks two archives at a time. Otherwise the suite would end on one core.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_of_every_release_opens_whole() -> Result<()> {
    let mut first_half = archives()?;
    let second_half = first_half.split_off(first_half.len() / 2);
    let (first, second) = tokio::join!(
        tokio::spawn(check_archives(first_half)),
        tokio::spawn(check_archives(second_half))
    );
    first?.and(second?)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_conversion_from_format_2_survives_a_kill() -> Result<()> {
    let archive = releases().join("0.1.0-6ceb49b/redb-stopped.tar.gz");
    let folder = tempfile::tempdir()?;
    let mut member = unpack(&archive, folder.path())?;
    // This store is small, so the first write to a segment must end the process.
    let source = include_str!("../faults/kill_in_flush.c").replace("1 << 20", "1");
    member.set_variable("LD_PRELOAD", shim::compile(folder.path(), "kill", &source)?.display());
    member.start(&format!("m1={}", member.peer_url()))?;
    let status = member.wait_exit(DEADLINE).await?;
    ensure!(status.signal() == Some(Signal::KILL.as_raw()), "{status}");
    let store = member.data_dir().join("member/store");
    ensure!(kvd_mvcc::needs_conversion(&store)?, "the kill came after the conversion");
    member.set_variable("LD_PRELOAD", "");
    start(&mut member).await?;
    check_facts(&member, &archive)?;
    ensure!(!store.join("db/1").exists());
    wait::until("the last release's level", DEADLINE, || async {
        let level = member.metric("kvd_protocol_level")?;
        ensure!(level == f64::from(kvd_api::PREVIOUS_PROTOCOL_LEVEL), "level {level}");
        Ok(())
    })
    .await
}

/// A cluster keeps the tokens of the first releases until its third founder starts.
#[tokio::test(flavor = "multi_thread")]
async fn a_token_from_a_low_protocol_level_is_stored_once_the_level_has_risen() -> Result<()> {
    // The lifetime sets how often a member reports the tokens in use.
    let mut cluster = Cluster::prepare(3, &["--auth-token-ttl=30", "--bcrypt-cost=4"])?;
    cluster.spawn(1)?;
    cluster.restart(0).await?;
    let member = &cluster.members[0];
    for command in ["user add root:secret", "user grant-role root root", "auth enable"] {
        Kvctl::patient(member).succeed(command)?;
    }
    let client = Client::builder([member.client_url()]).request_timeout(SHORT_DEADLINE).build()?;
    let before = client.authenticate("root", "secret").await?.token;
    let root = client.with_token(Some(&before));
    let _stream = root.watch("key", WatchOptions::new()).await?;
    let logins = "etcd_server_apply_duration_seconds_count{op=\"Authenticate\"";
    let login_count = member.metric(logins)?;
    cluster.restart(2).await?;
    wait::until("the token's entry", DEADLINE, || async {
        ensure!(cluster.members[0].metric(logins)? > login_count);
        Ok(())
    })
    .await?;
    let after = client.authenticate("root", "secret").await?.token;
    ensure!(before.contains('.') && !after.contains('.'), "{before} {after}");
    cluster.members[0].kill()?;
    cluster.restart(0).await?;
    for token in [before, after] {
        client.with_token(Some(&token)).get("key", GetOptions::new()).await?;
    }
    Ok(())
}
