//! Copies, clones and rollbacks leave production's backup alone, and `doctor` says what would stop a restore.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use kvd_tests::cluster::Cluster;
use kvd_tests::kvctl::Kvctl;
use kvd_tests::member::{Member, copy_dir};
use kvd_tests::printed;
use kvd_tests::wait::{self, DEADLINE};

use super::audits::start;
use super::bucket::{Behavior, Bucket};
use super::{URL, kvutl, read, refused, restore, restore_member, status, wait_fresh, wait_status};

/// Waits until `doctor` exits with `code` and prints `text`. Returns its output.
pub(super) async fn wait_doctor(member: &Member, code: i32, text: &str) -> Result<String> {
    wait::until(text, DEADLINE, || async {
        let (actual_code, output) = Kvctl::of(member).code_and_text("doctor")?;
        ensure!(actual_code == Some(code) && output.contains(text), "{output}");
        Ok(output)
    })
    .await
}

/// Sets the key `a`, and waits until the backup has it. Returns the name of the history.
async fn back_up(member: &Member, value: &str) -> Result<String> {
    wait::until("a put", DEADLINE, || member.put("a", value)).await?;
    Ok(wait_fresh(member).await?["history"].as_str().context("a history")?.to_owned())
}

fn value(member: &Member) -> Result<String> {
    Ok(Kvctl::of(member).succeed("get a --print-value-only")?.trim().to_owned())
}

/// Prepares a member that backs up to `bucket`.
fn prepare(bucket: &Bucket, flags: &[&str]) -> Result<Cluster> {
    let flags = [&["--backup-to", URL, "--backup-interval=200ms"], flags].concat();
    let mut cluster = Cluster::prepare(1, &flags)?;
    bucket.give_to(&mut cluster.members[0]);
    Ok(cluster)
}

/// Prepares a member that restores the backup of `owner` by itself.
fn prepare_automatic(bucket: &Bucket, owner: &str) -> Result<Cluster> {
    let mut cluster = prepare(bucket, &["--restore-own-backup", "--backup-owner", owner])?;
    let member = &mut cluster.members[0];
    member.add_arguments(&[
        "--initial-cluster=",
        "--initial-cluster-state=auto",
        "--autopilot-bootstrap-expect=1",
        &format!("--discovery-dns={}", member.peer_address()),
    ]);
    Ok(cluster)
}

/// Restarts the only member with a copy of the directory `image`, or with an empty disk.
async fn replace_disk(cluster: &mut Cluster, image: Option<&Path>) -> Result<()> {
    let member = &mut cluster.members[0];
    if member.pid().is_some() {
        member.kill()?;
    }
    fs::remove_dir_all(member.data_dir())?;
    if let Some(image) = image {
        copy_dir(image, &member.data_dir())?;
    }
    cluster.start_all().await
}

/// Returns the names of a history's objects and labels.
fn objects(bucket: &Bucket, history: &str) -> Vec<String> {
    let mut names = bucket.names();
    names.retain(|name| name.contains(history) && !name.contains("/expires/"));
    names
}

/// Writes until the member has cleaned up three times, which outlasts a `--backup-keep` of 1 s.
async fn wait_cleanup(member: &Member) -> Result<()> {
    wait::until("a cleanup", DEADLINE, || async {
        member.put("b", "").await?;
        ensure!(member.log().matches("removed expired objects").count() >= 3);
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drill_neither_deletes_nor_replaces_the_history_of_a_stopped_cluster() -> Result<()> {
    let bucket = Bucket::start().await?;
    let mut production = start(&bucket, &["--backup-owner=production"]).await?;
    back_up(&production.members[0], "earlier").await?;
    let history = back_up(&production.members[0], "latest").await?;
    production.members[0].kill()?;
    let before = objects(&bucket, &history);
    let mut drill = prepare(&bucket, &["--backup-keep=1s"])?;
    restore_member(&drill, 0, URL, &["--revision=2"], &bucket.variables())?;
    drill.start_all().await?;
    let member = &drill.members[0];
    wait_cleanup(member).await?;
    ensure!(objects(&bucket, &history) == before);

    let run = |line: &str| printed::succeed(printed::shell(line)?.envs(bucket.variables()));
    let question = refused(URL, &[], &drill.folder().join("none"), &bucket.variables())?;
    ensure!(question.contains(&format!("--history={history}  up to revision 3")), "{question}");
    let question = run(&format!("! kvd --restore-dry-run --restore-from={URL} 2>&1"))?;
    ensure!(question.contains(&format!("--restore-history={history}")), "{question}");
    wait_doctor(member, 0, "a restore will ask for a choice").await?;
    let text = Kvctl::of(member).succeed("backup status")?;
    ensure!(text.contains(&format!("{history}, owner production, revisions ")), "{text}");
    let delete = printed::command(&text, "kvutl backup delete")?;
    ensure!(run(delete).is_err() && objects(&bucket, &history) == before);
    run(&format!("{delete} --force"))?;
    wait_status(member, |status| status["other_histories"][0].is_null()).await?;
    ensure!(!wait_doctor(member, 0, "nothing was found").await?.contains("a restore"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_flags_of_a_restore_are_used_up_only_by_a_cluster_that_may_be_its_successor()
-> Result<()> {
    let bucket = Bucket::start().await?;
    let mut production = start(&bucket, &["--backup-owner=production"]).await?;
    let history = back_up(&production.members[0], "production").await?;
    production.members[0].kill()?;
    let flags = ["--restore-from", URL, "--restore-history", &history];
    let mut copy = prepare(&bucket, &[&flags[..], &["--backup-owner=staging"]].concat())?;
    copy.start_all().await?;
    back_up(&copy.members[0], "copy").await?;
    copy.members[0].kill()?;
    let is_refused = |owner: &str| {
        let line = format!("kvd --restore-dry-run --backup-owner={owner} {}", flags.join(" "));
        let output = printed::shell(&line)?.envs(bucket.variables()).output()?;
        let is_refused = String::from_utf8_lossy(&output.stderr).contains("already used once");
        ensure!(output.status.success() != is_refused, "{output:?}");
        Ok(is_refused)
    };
    ensure!(!is_refused("production")?);
    ensure!(is_refused("staging")? && is_refused("third")? && is_refused("")?);

    production.members[0].add_arguments(&flags);
    replace_disk(&mut production, None).await?;
    ensure!(value(&production.members[0])? == "production");
    back_up(&production.members[0], "successor").await?;
    ensure!(is_refused("production")?);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_clone_with_another_owner_starts_its_own_history() -> Result<()> {
    let bucket = Bucket::start().await?;
    let mut production = prepare_automatic(&bucket, "production")?;
    production.start_all().await?;
    let history = back_up(&production.members[0], "first").await?;
    production.members[0].terminate(DEADLINE).await?;
    let before = objects(&bucket, &history);
    let mut clone = prepare(&bucket, &["--backup-owner=staging", "--backup-keep=1s"])?;
    copy_dir(&production.members[0].data_dir(), &clone.members[0].data_dir())?;
    clone.start_all().await?;
    ensure!(back_up(&clone.members[0], "clone").await? != history);
    wait_cleanup(&clone.members[0]).await?;
    ensure!(objects(&bucket, &history) == before);

    // 0.11.0 added the label of a clone.
    let object = before.iter().find(|name| name.contains("/owners/")).context("a label")?;
    bucket.add(object.replace("/production/", "/staging/"));
    for (restored, next) in [("first", "second"), ("second", "third")] {
        replace_disk(&mut production, None).await?;
        ensure!(value(&production.members[0])? == restored);
        back_up(&production.members[0], next).await?;
        wait_status(&production.members[0], |status| !status["other_histories"][1].is_null())
            .await?;
        wait_doctor(&production.members[0], 0, "nothing was found").await?;
    }

    let mut stranger = prepare_automatic(&bucket, "stranger")?;
    stranger.start_all().await?;
    let note = wait_doctor(&stranger.members[0], 0, "has backups of other owners").await?;
    ensure!(note.contains(&history) && !note.contains("has started empty"), "{note}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn what_another_owner_hides_stops_neither_the_backup_nor_its_findings() -> Result<()> {
    let bucket = Bucket::start().await?;
    let mut staging = start(&bucket, &["--backup-owner=staging"]).await?;
    let hidden_history = back_up(&staging.members[0], "staging").await?;
    staging.members[0].kill()?;
    let mut production = start(&bucket, &["--backup-owner=production"]).await?;
    let history = back_up(&production.members[0], "first").await?;

    bucket.set(Behavior::RefusesToList("owners"));
    production.members[0].kill()?;
    production.restart(0).await?;
    ensure!(back_up(&production.members[0], "second").await? == history);

    bucket.set(Behavior::RefusesToList(hidden_history.leak()));
    replace_disk(&mut production, None).await?;
    wait_doctor(&production.members[0], 1, "has started empty").await?;
    ensure!(production.members[0].log().contains("cannot list another owner's backup"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_rollout_of_another_owner_starts_one_history() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let url = format!("file://{}", folder.path().display());
    let flags = ["--backup-to", &url, "--backup-interval=200ms", "--backup-owner=old"];
    let mut cluster = Cluster::start(3, &flags).await?;
    let old_history = back_up(&cluster.members[0], "0").await?;
    for index in 0..3 {
        cluster.members[index].terminate(DEADLINE).await?;
        cluster.members[index].add_arguments(&["--backup-owner=new"]);
        cluster.restart(index).await?;
        for leader in 0..3 {
            cluster.move_leader(leader).await?;
            let history = back_up(&cluster.members[index], "1").await?;
            ensure!(index == 2 || history == old_history, "{history} after {index} restarts");
        }
    }
    let history = back_up(&cluster.members[0], "last").await?;
    let list = String::from_utf8(kvutl(&["backup", "list", &url], &[])?.stdout)?;
    let owners: Vec<_> = list.lines().filter_map(|line| line.split_once(", owner ")).collect();
    ensure!(matches!(owners[..], [(_, "old"), (_, "new")]), "{list}");
    let dir = cluster.folder().join("restored");
    restore(&url, &["--history", &history], &dir, &[])?;
    ensure!(read(&dir, "a")?.1.as_deref() == Some("last"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_branches_of_a_rollback_are_reported_until_the_remedy_is_applied() -> Result<()> {
    let bucket = Bucket::start().await?;
    let mut cluster = prepare_automatic(&bucket, "production")?;
    cluster.start_all().await?;
    back_up(&cluster.members[0], "common").await?;
    cluster.members[0].terminate(DEADLINE).await?;
    let image = cluster.folder().join("image");
    copy_dir(&cluster.members[0].data_dir(), &image)?;
    for value in ["discarded", "kept"] {
        replace_disk(&mut cluster, Some(&image)).await?;
        for _ in 0..3 {
            back_up(&cluster.members[0], value).await?;
        }
    }
    let finding = wait_doctor(&cluster.members[0], 1, "would not restore this cluster").await?;
    ensure!(
        finding.contains("rolled back, or a clone") && finding.contains("new, empty --backup-to")
    );
    let new_destination = format!("--backup-to={URL}-2");
    for (flag, code, text) in [
        ("--restore-own-backup=false", 0, "has several branches"),
        ("--restore-own-backup", 1, "has several branches"),
        (&new_destination, 0, "nothing was found"),
        ("--restore-from=file:///left-over", 1, "--restore-from is set"),
    ] {
        cluster.members[0].terminate(DEADLINE).await?;
        cluster.members[0].add_arguments(&[flag]);
        cluster.start_all().await?;
        wait_doctor(&cluster.members[0], code, text).await?;
    }
    cluster.members[0].add_arguments(&["--restore-from="]);
    replace_disk(&mut cluster, None).await?;
    ensure!(value(&cluster.members[0])? == "kept");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_with_the_same_owner_is_reported_until_its_history_is_deleted() -> Result<()> {
    let bucket = Bucket::start().await?;
    let mut production = prepare_automatic(&bucket, "production")?;
    production.start_all().await?;
    back_up(&production.members[0], "production").await?;
    let mut copy = prepare(&bucket, &["--backup-owner=production"])?;
    restore_member(&copy, 0, URL, &[], &bucket.variables())?;
    copy.start_all().await?;
    let history = back_up(&copy.members[0], "copy").await?;
    let finding = wait_doctor(&production.members[0], 1, &format!("also has {history}")).await?;
    copy.members[0].kill()?;
    let delete = format!("{} --force", printed::command(&finding, "kvutl backup delete")?);
    printed::succeed(printed::shell(&delete)?.envs(bucket.variables()))?;
    wait_doctor(&production.members[0], 0, "nothing was found").await?;
    replace_disk(&mut production, None).await?;
    ensure!(value(&production.members[0])? == "production");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_status_fails_without_a_backup_but_not_before_the_first_upload() -> Result<()> {
    let bucket = Bucket::start().await?;
    let mut cluster = prepare(&bucket, &["--backup-to="])?;
    cluster.start_all().await?;
    let codes = |member: &Member| {
        let kvctl = Kvctl::of(member);
        anyhow::Ok([
            kvctl.code_and_text("backup status")?.0,
            kvctl.code_and_text("backup status -w json")?.0,
        ])
    };
    ensure!(codes(&cluster.members[0])? == [Some(1); 2]);
    cluster.members[0].put("a", (0..200_000).map(|_| rand::random()).collect::<Vec<u8>>()).await?;
    cluster.members[0].terminate(DEADLINE).await?;
    let missing = format!("--backup-to=file://{}/missing", cluster.folder().display());
    cluster.members[0].add_arguments(&[&missing]);
    cluster.start_all().await?;
    wait_status(&cluster.members[0], |status| !status["failure"].is_null()).await?;
    ensure!(codes(&cluster.members[0])? == [Some(1); 2]);
    cluster.members[0].terminate(DEADLINE).await?;
    // At this rate, the first full backup takes minutes.
    cluster.members[0].add_arguments(&["--backup-to", URL, "--backup-rate-limit=1000"]);
    cluster.start_all().await?;
    let member = &cluster.members[0];
    wait_status(member, |status| !status["newest"].is_null()).await?;
    wait::until("the first audit", DEADLINE, || async {
        let conditions =
            kvd_tests::http::get(&member.client_address(), "/v1/conditions")?.json()?;
        ensure!(conditions.to_string().contains("no usable full backup"), "{conditions}");
        Ok(())
    })
    .await?;
    ensure!(codes(member)? == [Some(0); 2], "{}", status(member)?);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_earlier_restore_names_each_change_of_access_that_it_undoes() -> Result<()> {
    let bucket = Bucket::start().await?;
    let cluster = start(&bucket, &["--bcrypt-cost=4"]).await?;
    let member = &cluster.members[0];
    wait_fresh(member).await?;
    printed::at(
        member,
        "kvctl user add root:old; kvctl user add leaked:pw; kvctl user add same:pw; kvctl user add app:pw
         kvctl role add r; kvctl user grant-role app r; kvctl role grant-permission r read a/ --prefix
         kvctl put a 2; kvctl put a 3; kvctl backup now
         kvctl user delete leaked; kvctl user add new:pw; kvctl user revoke-role app r
         echo new | kvctl user passwd root --interactive=false; kvctl role revoke-permission r a/ --prefix
         kvctl put a 4; kvctl auth enable; kvctl --user=root:new backup verify",
    )?;
    drop(cluster);
    let folder = tempfile::tempdir()?;
    let notes = |name: &str, flag: &str| {
        restore(URL, &[flag], &folder.path().join(name), &bucket.variables())
    };
    let earlier = notes("earlier", "--revision=2")?;
    for note in [
        "authentication is off again",
        "user \"leaked\" is back",
        "user \"new\" is missing",
        "user \"root\" has an old password",
        "user \"app\" has the role \"r\" again",
        "role \"r\" has READ access to prefix \"a/\" again",
    ] {
        ensure!(earlier.contains(note), "{note}: {earlier}");
    }
    ensure!(!earlier.contains("\"same\"") && !notes("latest", "--revision=4")?.contains("Note:"));
    bucket.change(|objects| {
        let mut deltas = objects.iter_mut().filter(|(name, _)| name.contains("/part/"));
        deltas.next_back().map(|(_, body)| body.truncate(9)).context("a delta")
    })?;
    ensure!(notes("damaged", "--revision=2")?.contains("cannot be compared"));
    Ok(())
}
