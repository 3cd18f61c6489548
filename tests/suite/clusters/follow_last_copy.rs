//! A copy that may be the last one: its source cluster refuses it, is restored, or has an alarm.

use anyhow::{Result, ensure};
use kvd_api::pb::etcdserverpb::AuthenticateRequest;
use kvd_api::pb::etcdserverpb::auth_client::AuthClient;
use kvd_client::pb::{AlarmMember, AlarmType};
use kvd_tests::cluster::Cluster;
use kvd_tests::wait::{self, DEADLINE};
use kvd_tests::{printed, programs};

use super::follow::{client, wait_phase};
use super::follow_checks::follower;
use super::follow_closed::{turn_authentication_on, wait_for_alice, with_users};

const OPEN: &str = "kvctl follow take-over --old-cluster-lost --force";
const RESTORED: &str = "may have been restored with a new token";

/// Runs `line` in the cluster's folder, with its first member as the endpoint.
fn run(cluster: &Cluster, line: &str) -> Result<String> {
    printed::at(&cluster.members[0], &format!("cd '{}'; {line} 2>&1", cluster.folder().display()))
}

async fn wait_for(cluster: &Cluster, line: &str, text: &str) -> Result<String> {
    wait::until(line, DEADLINE, || async {
        let output = run(cluster, line)?;
        ensure!(output.contains(text), "{output}");
        Ok(output)
    })
    .await
}

/// Waits until the lock refuses the last known root. kvctl would repeat the login until its deadline.
async fn wait_refused(copy: &Cluster) -> Result<()> {
    wait::until("a refused login", DEADLINE, || async {
        let request = AuthenticateRequest { name: "root".into(), password: "secret".into() };
        let answer = AuthClient::new(copy.members[0].channel().await?).authenticate(request).await;
        let refusal = format!("{:?}", answer.err());
        ensure!(refusal.contains("its users are not copied"), "{refusal}");
        Ok(())
    })
    .await
}

async fn copy_of(source: &Cluster) -> Result<Cluster> {
    let copy =
        Cluster::start(1, &[&format!("--follow={}", source.members[0].client_url())]).await?;
    wait_phase(&copy, "following").await?;
    Ok(copy)
}

pub(super) fn save_offline(cluster: &Cluster) -> Result<String> {
    let data_dir = cluster.members[0].data_dir();
    run(cluster, &format!("kvutl snapshot save saved.db --data-dir='{}'", data_dir.display()))
}

/// Restores the only member from `saved.db`, and starts it. Returns the output of kvutl.
async fn restore(cluster: &mut Cluster, flags: &str) -> Result<String> {
    let member = &mut cluster.members[0];
    std::fs::remove_dir_all(member.data_dir())?;
    member.add_arguments(&["--follow=", "--follow-user=", "--follow-password-file="]);
    let line = format!(
        "kvutl snapshot restore saved.db --data-dir='{}' --name=m0 --initial-cluster=m0={1} \
         --initial-advertise-peer-urls={1} --initial-cluster-token=test {flags}",
        member.data_dir().display(),
        member.peer_url()
    );
    let output = run(cluster, &line)?;
    cluster.restart(0).await.map(|()| output)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_last_root_saves_and_opens_a_locked_copy_only_while_the_source_is_silent() -> Result<()>
{
    let (mut source, mut copy) = with_users(None).await?;
    run(&source, "echo rotated | kvctl user passwd root --interactive=false --user=root:secret")?;
    wait_refused(&copy).await?;
    run(&copy, "{ kvctl doctor || true; } | grep 'may be the last copy'")?;
    let save = "kvctl snapshot save saved.db";
    source.members[0].kill()?;
    for user in ["", "--user=alice:first", "--user=root:rotated"] {
        run(&copy, &format!("! {save} {user}"))?;
    }
    run(&copy, &format!("! {OPEN}"))?;
    run(&copy, "! kvctl get secret --consistency=s --user=root:secret")?;
    run(
        &copy,
        &format!("export KVCTL_USER=root:secret KVCTL_COMMAND_TIMEOUT=60s; {save}; {OPEN}"),
    )?;
    let findings = run(
        &copy,
        "export KVCTL_USER=root:secret; kvctl follow finish; kvctl doctor 2>&1 || true",
    )?;
    ensure!(findings.contains("1 member") && !findings.contains("#migration"), "{findings}");
    wait_for_alice(&copy, true).await?;
    copy.members[0].kill()?;
    restore(&mut copy, "").await?;
    run(&copy, "! kvctl get secret")?;
    ensure!(run(&copy, "kvctl role list --user=root:secret")? == "reader\n");
    wait_for_alice(&copy, true).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs KVD_RELEASED"]
async fn a_member_of_the_last_release_keeps_the_lock() -> Result<()> {
    let (mut source, mut copy) = with_users(None).await?;
    // The last release founds the cluster, so that it supports the protocol level.
    copy.members[0].kill()?;
    std::fs::remove_dir_all(copy.members[0].data_dir())?;
    copy.members[0].set_program(Some(&programs::released()?.join("kvd")));
    copy.restart(0).await?;
    wait_for_alice(&copy, true).await?;
    copy.members[0].terminate(DEADLINE).await?;
    copy.members[0].set_program(None);
    copy.restart(0).await?;
    wait_for_alice(&copy, true).await?;
    run(&source, "echo rotated | kvctl user passwd root --interactive=false --user=root:secret")?;
    wait_for(&copy, "! kvctl follow status", "clients are refused").await?;
    source.members[0].kill()?;
    copy.members[0].kill()?;
    copy.members[0].set_program(Some(&programs::released()?.join("kvd")));
    copy.restart(0).await?;
    // Without the source, root can log in to save the copy, but cannot read keys.
    let read = "! kvctl get secret --consistency=s --user=root:secret";
    wait_for(&copy, read, "its users are not copied").await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_locked_copy_without_a_root_opens_from_its_data_directory() -> Result<()> {
    let mut source = Cluster::start(1, &["--bcrypt-cost=4"]).await?;
    run(&source, "kvctl put color red")?;
    let mut copy = copy_of(&source).await?;
    copy.members[0].kill()?;
    turn_authentication_on(&source).await?;
    copy.restart(0).await?;
    wait_for(&copy, "! kvctl follow status", "this copy has no root user").await?;
    source.members[0].kill()?;
    run(&copy, &format!("! {OPEN} --command-timeout=3s"))?;
    copy.members[0].terminate(DEADLINE).await?;
    save_offline(&copy)?;
    ensure!(restore(&mut copy, "").await?.contains("authentication is off"));
    wait_for(&copy, "kvctl get color", "red").await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_with_a_bump_is_a_divergence_if_it_has_lost_a_change() -> Result<()> {
    for change in ["put color blue", "put order 42", "del color", "get color"] {
        let mut source = Cluster::start(1, &[]).await?;
        run(&source, "kvctl put color red; kvctl snapshot save saved.db")?;
        let copy = copy_of(&source).await?;
        run(&copy, &format!("kvctl {change}"))?;
        let keys = run(&copy, "kvctl get '' --prefix")?;
        source.members[0].kill()?;
        restore(&mut source, "--bump-revision=1000 --mark-compacted").await?;
        if !change.starts_with("get") {
            wait_for(&copy, "! kvctl follow status", "does not continue").await?;
            run(&copy, "! kvctl follow take-over --old-cluster-lost")?;
            run(&copy, OPEN)?;
        }
        ensure!(wait_for(&copy, "kvctl get '' --prefix", "").await? == keys, "{change}");
    }
    Ok(())
}

/// Replaces the only member's data with `saved.db`, restored with a new token. Keeps the old data aside.
async fn restore_with_new_token(source: &mut Cluster) -> Result<()> {
    let member = &mut source.members[0];
    member.kill()?;
    std::fs::rename(member.data_dir(), member.data_dir().with_extension("old"))?;
    let line = format!(
        "kvutl snapshot restore saved.db --data-dir='{}' --name=m0 --initial-cluster=m0={1} \
         --initial-advertise-peer-urls={1} --initial-cluster-token='test#1'",
        member.data_dir().display(),
        member.peer_url()
    );
    run(source, &line)?;
    source.restart(0).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_rejects_reads_while_its_source_is_restored_with_a_new_token() -> Result<()> {
    const READ: &str = "kvctl get color --consistency=s 2>&1 || true";
    let mut source = Cluster::start(1, &[]).await?;
    run(&source, "kvctl put color red; kvctl snapshot save saved.db; kvctl put color blue")?;
    let standby = follower(&source.members[0].client_url(), &["--follow-read-only"]).await?;
    restore_with_new_token(&mut source).await?;
    wait_for(&standby, READ, RESTORED).await?;
    let status = wait_for(&standby, "! kvctl follow status", RESTORED).await?;
    ensure!(status.contains(OPEN), "{status}");
    run(&standby, "kvctl snapshot save standby.db")?;

    // The finding proves nothing, so it ends when the source returns.
    let member = &mut source.members[0];
    member.kill()?;
    std::fs::remove_dir_all(member.data_dir())?;
    std::fs::rename(member.data_dir().with_extension("old"), member.data_dir())?;
    source.restart(0).await?;
    wait_for(&standby, READ, "blue").await?;

    restore_with_new_token(&mut source).await?;
    wait_for(&standby, READ, RESTORED).await?;
    run(&standby, "! kvctl follow take-over --old-cluster-lost")?;
    run(&standby, OPEN)?;
    wait_for(&standby, "kvctl get color", "blue").await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_source_that_is_restored_after_the_cutover_is_reported_but_not_fenced() -> Result<()> {
    let mut source = Cluster::start(1, &[]).await?;
    run(&source, "kvctl put color red; kvctl snapshot save saved.db")?;
    // The restored member is a minority of these endpoints.
    let url = source.members[0].client_url();
    let follow = format!("--follow={url},http://127.0.0.1:1,http://127.0.0.1:2");
    let copy = Cluster::start(1, &[&follow]).await?;
    wait_phase(&copy, "following").await?;
    let take_over = || async { run(&copy, "kvctl follow take-over --force") };
    wait::until("the cutover", DEADLINE, take_over).await?;
    restore_with_new_token(&mut source).await?;
    wait_for(&copy, "kvctl follow status", RESTORED).await?;
    source.members[0].kill()?;
    wait::until("the end of the warning", DEADLINE, || async {
        let status = run(&copy, "kvctl follow status")?;
        ensure!(!status.contains(RESTORED), "{status}");
        Ok(())
    })
    .await?;
    source.restart(0).await?;
    wait_for(&copy, "kvctl follow status", RESTORED).await?;
    run(&source, "kvctl put color green")?;
    run(&copy, "kvctl put color blue; kvctl follow finish")?;
    ensure!(run(&source, "kvctl alarm list")?.is_empty());
    ensure!(!run(&copy, "kvctl follow status")?.contains(RESTORED));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_reports_a_full_source_and_recognises_its_fence() -> Result<()> {
    let source = Cluster::start(1, &[]).await?;
    let copy = copy_of(&source).await?;
    let alarm = AlarmMember { member_id: 1, alarm: AlarmType::Nospace.into() };
    client(&source)?.alarm_raise(&alarm).await?;
    wait_for(&copy, "! kvctl doctor", &source.members[0].client_address()).await?;
    wait_for(&copy, "kvctl follow status", "NOSPACE").await?;
    run(&source, "kvctl alarm disarm")?;
    wait_for(&copy, "kvctl doctor", "nothing was found").await?;
    wait_for(&copy, "kvctl follow take-over --force", "").await?;
    let findings = wait_for(&source, "! kvctl doctor", "fence").await?;
    ensure!(!findings.contains("disarm"), "{findings}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_backup_goes_on_at_once_after_the_source_is_lost() -> Result<()> {
    let mut source = Cluster::start(1, &[]).await?;
    run(&source, "kvctl put color red")?;
    let folder = tempfile::tempdir()?;
    let follow = format!("--follow={}", source.members[0].client_url());
    let backup = format!("--backup-to=file://{}", folder.path().display());
    let copy = Cluster::start(3, &[&follow, &backup, "--backup-interval=10m"]).await?;
    wait_for(&copy, "kvctl backup verify", ", equal").await?;
    source.members[0].kill()?;
    run(&copy, OPEN)?;
    wait_for(&copy, "kvctl backup verify", "revision 1000000000002").await.map(drop)
}
