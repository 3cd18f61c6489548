//! A cluster that has lost all its data comes back by `--restore-from`.

use std::fs;

use anyhow::{Context, Result, ensure};
use kvd_tests::cluster::Cluster;
use kvd_tests::http;
use kvd_tests::kvctl::Kvctl;
use kvd_tests::member::Member;
use kvd_tests::printed;
use kvd_tests::wait::{self, DEADLINE};

use super::audits::start;
use super::bucket::Bucket;
use super::{URL, kvutl, wait_fresh};

/// Backs up `a`, and loses the cluster. Returns the name of its history.
async fn lose_cluster(bucket: &Bucket) -> Result<String> {
    let mut old = start(bucket, &[]).await?;
    old.members[0].put("a", "saved").await?;
    let status = wait_fresh(&old.members[0]).await?;
    old.members[0].kill()?;
    Ok(status["history"].as_str().context("a history")?.to_owned())
}

fn value(cluster: &Cluster, index: usize) -> Result<String> {
    Kvctl::of(&cluster.members[index]).succeed(&["get", "a", "--print-value-only"])
}

/// Starts a member that is alone in its `--initial-cluster`.
fn start_alone(member: &mut Member) -> Result<()> {
    member.start(&format!("{}={}", member.name(), member.peer_url()))
}

fn lose_disk(member: &mut Member) -> Result<()> {
    member.kill()?;
    Ok(fs::remove_dir_all(member.data_dir())?)
}

/// Starts a member, which must exit with `reason` and leave no data.
async fn fails_to_start(member: &mut Member, reason: &str) -> Result<()> {
    start_alone(member)?;
    ensure!(!member.wait_exit(DEADLINE).await?.success());
    ensure!(member.log().contains(reason), "{}", member.log());
    ensure!(!member.data_dir().join("member").exists());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_empty_cluster_names_the_flags_that_restore_the_lost_one() -> Result<()> {
    let bucket = Bucket::start().await?;
    let history = lose_cluster(&bucket).await?;
    let mut cluster = start(&bucket, &[]).await?;
    let flags = [format!("--restore-from={URL}"), format!("--restore-history={history}")];
    wait::until("the notice", DEADLINE, || async {
        let said = String::from_utf8(cluster.members[0].kvctl(&["doctor"])?.stdout)?;
        ensure!(flags.iter().all(|flag| said.contains(flag)), "{said}");
        ensure!(cluster.members[0].log().contains(&flags.join(" ")));
        Ok(())
    })
    .await?;
    cluster.members[0].put("a", "passed over").await?;
    wait_fresh(&cluster.members[0]).await?;
    cluster.members[0].kill()?;
    fs::remove_dir_all(cluster.members[0].data_dir())?;
    cluster.members[0].add_arguments(&[&flags[0], &flags[1]]);
    cluster.start_all().await?;
    ensure!(value(&cluster, 0)? == "saved\n");
    ensure!(cluster.members[0].put("a", "newer").await? > 1_000_000_000);
    // The flags have no effect on a member with data.
    cluster.members[0].terminate(DEADLINE).await?;
    cluster.start_all().await?;
    ensure!(value(&cluster, 0)? == "newer\n");
    wait_fresh(&cluster.members[0]).await?;
    let said = String::from_utf8(cluster.members[0].kvctl(&["doctor"])?.stdout)?;
    ensure!(!said.contains("--restore-from"), "{said}");
    // At the next disaster the same flags would lose "newer".
    let status = wait_fresh(&cluster.members[0]).await?;
    let advice = format!("--restore-history={}", status["history"].as_str().context("a history")?);
    lose_disk(&mut cluster.members[0])?;
    fails_to_start(&mut cluster.members[0], &advice).await?;
    cluster.members[0].add_arguments(&["--restore-history="]);
    fails_to_start(&mut cluster.members[0], "Choose one of these").await?;
    ensure!(cluster.members[0].log().contains(&advice));
    cluster.members[0].add_arguments(&[&advice]);
    cluster.start_all().await?;
    ensure!(value(&cluster, 0)? == "newer\n");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dry_run_reads_the_backup_even_without_system_cas_and_writes_nothing() -> Result<()> {
    let bucket = Bucket::start().await?;
    lose_cluster(&bucket).await?;
    let folder = tempfile::tempdir()?;
    let dry_run = |flags: &str| {
        let line = format!("SSL_CERT_FILE=/dev/null SSL_CERT_DIR=. kvd --restore-dry-run {flags}");
        printed::succeed(printed::shell(&line)?.envs(bucket.variables()).current_dir(&folder))
    };
    let from = format!("--restore-from={URL}");
    dry_run(&from)?;
    ensure!(dry_run("").is_err() && dry_run(&format!("{from}-misspelt")).is_err());
    ensure!(dry_run(&format!("{from} --restore-revision=99")).is_err());
    bucket.change(|objects| objects.values_mut().for_each(|body| body.truncate(9)));
    ensure!(dry_run(&from).is_err() && fs::read_dir(&folder)?.count() == 0);
    Ok(())
}

/// Runs the `kvutl backup delete` in `advice`. It refuses at first, because the history has recent uploads.
fn delete_history(bucket: &Bucket, advice: &str) -> Result<()> {
    let line = printed::command(advice, "kvutl backup delete")?;
    let run = |line: &str| printed::succeed(printed::shell(line)?.envs(bucket.variables()));
    let refusal = run(line).err().context("a refusal")?;
    ensure!(refusal.to_string().contains("add --force"), "{refusal}");
    run(&format!("{line} --force")).map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn three_empty_members_are_restored_by_the_printed_command() -> Result<()> {
    let bucket = Bucket::start().await?;
    let history = lose_cluster(&bucket).await?;
    let mut cluster = Cluster::prepare(3, &["--backup-to", URL, "--backup-interval=200ms"])?;
    cluster.members.iter_mut().for_each(|it| bucket.give_to(it));
    cluster.start_all().await?;
    let advice = wait::until("the notice", DEADLINE, || async {
        let said = String::from_utf8(cluster.members[0].kvctl(&["doctor"])?.stdout)?;
        ensure!(said.contains("has started empty"), "{said}");
        Ok(said)
    })
    .await?;
    // Released copies of this script delete volumes if they find these words, so the words must not change.
    let script = include_str!("../../../../deploy/k8s/restore-cluster.sh");
    ensure!(
        script.contains(r#"$findings == *"has started empty"*"#),
        "the script matches other words"
    );
    let line = printed::command(&advice, "kvutl restore")?;
    let own_flags = |member: &Member| {
        let data_dir = member.data_dir();
        let name = member.name();
        let url = member.peer_url();
        let data_dir = data_dir.display();
        format!("--data-dir={data_dir} --name={name} --initial-advertise-peer-urls={url} ")
    };
    let all_flags: Vec<String> = cluster.members.iter().map(own_flags).collect();
    let printed_flags = all_flags.iter().find(|flags| line.contains(*flags));
    let printed_flags = printed_flags.with_context(|| line.to_owned())?;
    for (member, flags) in cluster.members.iter_mut().zip(&all_flags) {
        lose_disk(member)?;
        let mut restore = printed::shell(&line.replace(printed_flags, flags))?;
        printed::succeed(restore.envs(bucket.variables()))?;
    }
    cluster.start_all().await?;
    cluster.members[0].put("a", "newer").await?;
    let first = Kvctl::of(&cluster.members[2]).succeed(&["get", "a", "--rev=2"])?;
    ensure!(first == "a\nsaved\n" && value(&cluster, 1)? == "newer\n");
    drop(cluster);
    delete_history(&bucket, &advice)?;
    let folder = format!("/{history}/");
    ensure!(!bucket.names().iter().any(|name| name.contains(&folder)));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn flags_that_may_have_made_an_unreadable_history_are_refused() -> Result<()> {
    let bucket = Bucket::start().await?;
    let history = lose_cluster(&bucket).await?;
    let flags = ["--restore-from", URL, "--restore-history", &history];
    let mut cluster = start(&bucket, &flags).await?;
    let member = &mut cluster.members[0];
    let seen = member.put("a", "newer").await?;
    wait_fresh(member).await?;
    lose_disk(member)?;
    bucket.change(|objects| {
        let is_newer = |name: &str| name.contains("/full/") && !name.contains(&history);
        for (_, body) in objects.iter_mut().filter(|(name, _)| is_newer(name)) {
            body.truncate(body.len() - 5);
        }
    });
    fails_to_start(member, "may continue the chosen one and cannot be read").await?;
    let log = member.log();
    let mut words = log.split([' ', '`']);
    let advice = words.find(|word| word.starts_with("--restore-at="));
    member.add_arguments(&[advice.context("a time")?]);
    cluster.start_all().await?;
    ensure!(value(&cluster, 0)? == "saved\n");
    ensure!(cluster.members[0].put("a", "again").await? > seen + 1_000_000_000);
    drop(cluster);
    delete_history(&bucket, &log)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_start_that_cannot_restore_fails() -> Result<()> {
    let bucket = Bucket::start().await?;
    for (size, reason) in [(1, "there is no backup"), (3, "run `kvctl member add m2 --peer-urls=")]
    {
        let mut cluster = Cluster::prepare(size, &["--restore-from", URL])?;
        let initial_cluster = cluster.initial_cluster().to_owned();
        let member = &mut cluster.members[size - 1];
        bucket.give_to(member);
        member.start(&initial_cluster)?;
        ensure!(!member.wait_exit(DEADLINE).await?.success());
        ensure!(member.log().contains(reason), "{}", member.log());
        ensure!(!member.data_dir().join("member").exists());
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_of_several_that_keeps_the_flag_and_loses_its_disk_does_not_restore() -> Result<()>
{
    let bucket = Bucket::start().await?;
    let lost_history = lose_cluster(&bucket).await?;
    let flags = ["--restore-from", URL, "--backup-to", URL, "--backup-interval=200ms"];
    let mut cluster = Cluster::prepare(2, &flags)?;
    let both = cluster.initial_cluster().to_owned();
    let [first, second] = &mut cluster.members[..] else { unreachable!("two members") };
    bucket.give_to(first);
    bucket.give_to(second);
    start_alone(first)?;
    first.wait_ready(DEADLINE).await?;
    wait_fresh(first).await?;
    Kvctl::of(first).succeed(&[
        "member",
        "add",
        second.name(),
        "--peer-urls",
        &second.peer_url(),
    ])?;
    second.add_arguments(&["--initial-cluster-state=existing"]);
    second.start(&both)?;
    second.wait_ready(DEADLINE).await?;
    first.put("a", "newer").await?;
    let status = wait_fresh(first).await?;
    lose_disk(first)?;
    fails_to_start(first, "cluster is contacting this member").await?;
    // Of two members, one is no quorum, so the printed command must change nothing.
    let log = first.log();
    let refusal = printed::at(second, printed::command(&log, "kvctl member replace")?);
    ensure!(refusal.is_err_and(|error| error.to_string().contains("is not a quorum")));
    // Without the flag, it does not found an empty cluster either.
    first.add_arguments(&["--restore-from="]);
    fails_to_start(first, "would start a second, empty cluster").await?;
    first.add_arguments(&["--restore-from", URL]);
    second.kill()?;
    let delete = ["backup", "delete", URL, "--history", &lost_history, "--force"];
    ensure!(kvutl(&delete, &bucket.variables())?.status.success());
    let advice = format!("--restore-history={}", status["history"].as_str().context("a history")?);
    fails_to_start(first, &format!("If all data is lost, add {advice}")).await?;
    first.add_arguments(&[&advice]);
    start_alone(first)?;
    first.wait_ready(DEADLINE).await?;
    ensure!(value(&cluster, 0)? == "newer\n");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_probe_of_the_peer_port_does_not_stop_a_founder() -> Result<()> {
    let mut cluster = Cluster::prepare(1, &[])?;
    cluster.spawn(0)?;
    let address = cluster.members[0].peer_address();
    // Only the listener that precedes the member answers with 503.
    let answer =
        wait::closely_until("an answer", DEADLINE, || async { http::get(&address, "/version") });
    ensure!(answer.await?.status == 503);
    cluster.members[0].wait_ready(DEADLINE).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_separate_log_is_restored_into_its_mount_point() -> Result<()> {
    let bucket = Bucket::start().await?;
    lose_cluster(&bucket).await?;
    let wal_dir = tempfile::tempdir()?;
    fs::create_dir(wal_dir.path().join("lost+found"))?;
    let flag = format!("--wal-dir={}", wal_dir.path().display());
    let mut cluster = start(&bucket, &["--backup-to=", "--restore-from", URL, &flag]).await?;
    let data_dir = cluster.members[0].data_dir();
    ensure!(!data_dir.join("member/wal").exists());
    // As after a crash between the move of the log and that of the data.
    cluster.members[0].kill()?;
    fs::create_dir(data_dir.join("restoring"))?;
    fs::rename(data_dir.join("member"), data_dir.join("restoring/member"))?;
    cluster.start_all().await?;
    ensure!(value(&cluster, 0)? == "saved\n");
    cluster.members[0].put("a", "newer").await?;
    cluster.members[0].kill()?;
    cluster.start_all().await?;
    ensure!(value(&cluster, 0)? == "newer\n");
    lose_disk(&mut cluster.members[0])?;
    fails_to_start(&mut cluster.members[0], "has the log of an earlier member").await
}
