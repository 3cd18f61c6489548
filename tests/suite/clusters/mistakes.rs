//! `doctor` and the logs recognize an operator's ordinary mistakes, and advise no step that loses data.

use anyhow::{Context, Result, ensure};
use kvd_tests::cluster::Cluster;
use kvd_tests::member::Member;
use kvd_tests::ports::Port;
use kvd_tests::wait::LONG_DEADLINE;
use kvd_tests::{printed, wait};

const SEPARATE: &str = "the endpoints belong to different clusters";
const ALONE: &str = "is alone in its cluster";

/// Runs a shell command until its output contains `expected`, whatever its exit code. Returns the output.
async fn wait_for(member: &Member, line: &str, expected: &str) -> Result<String> {
    wait::until(expected, LONG_DEADLINE, || async {
        let text = printed::at(member, &format!("{line} 2>&1 || echo failed"))?;
        ensure!(text.contains(expected), "{text}");
        Ok(text)
    })
    .await
}

fn doctor_at(endpoints: &[String]) -> String {
    format!("kvctl --endpoints={} doctor", endpoints.join(","))
}

#[tokio::test(flavor = "multi_thread")]
async fn members_that_were_restored_without_their_names_are_separate_clusters() -> Result<()> {
    let source = Cluster::start(1, &[]).await?;
    let file = source.folder().join("snapshot").display().to_string();
    printed::at(&source.members[0], &format!("kvctl snapshot save {file}"))?;
    // The clusters have the same IDs, and their members advertise the same URL.
    let unused = Port::reserve()?;
    let advertised = format!("--advertise-client-urls=http://127.0.0.1:{}", unused.number());
    // With any other peer URL than the restored one, the members would refuse to start.
    let peer_url = "--initial-advertise-peer-urls=http://localhost:2380";
    let mut cluster = Cluster::prepare(2, &[&advertised, peer_url, "--bcrypt-cost=4"])?;
    for member in &cluster.members {
        let data_dir = member.data_dir().display().to_string();
        printed::at(member, &format!("kvutl --data-dir {data_dir} snapshot restore {file}"))?;
    }
    cluster.start_all().await?;
    let member = &cluster.members[0];
    let text = wait_for(member, &doctor_at(&cluster.client_urls()), SEPARATE).await?;
    ensure!(text.contains("save a snapshot of each") && text.ends_with("failed\n"), "{text}");
    ensure!(!text.contains("--user"), "{text}");
    wait_for(member, "kvctl doctor --production", "also lists m1").await?;
    member.wait_log(ALONE, LONG_DEADLINE).await?;

    for member in &cluster.members {
        printed::at(member, "kvctl user add root:secret; kvctl auth enable")?;
    }
    let text = wait_for(member, &doctor_at(&cluster.client_urls()), SEPARATE).await?;
    ensure!(text.contains("requires a login") && text.contains("with --user NAME"), "{text}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_data_of_a_local_member_is_refused_for_a_larger_cluster() -> Result<()> {
    let mut cluster = Cluster::prepare(2, &[])?;
    let list = cluster.initial_cluster().to_owned();
    let mut refusals = Vec::new();
    for member in &mut cluster.members {
        // As a package starts it.
        let unused = Port::reserve()?;
        let local_url = format!("http://127.0.0.1:{}", unused.number());
        member.add_arguments(&["--initial-advertise-peer-urls", &local_url]);
        member.start(&format!("{}={local_url}", member.name()))?;
        member.wait_ready(LONG_DEADLINE).await?;
        member.put("owner", member.name()).await?;
        member.kill()?;
        member.add_arguments(&["--initial-advertise-peer-urls", &member.peer_url()]);
        member.start(&list)?;
        ensure!(!member.wait_exit(LONG_DEADLINE).await?.success());
        refusals.push(member.wait_log_line("separate stores", LONG_DEADLINE).await?);
    }

    // The first member keeps its data, and the second gives it up.
    let [first, second] = &mut cluster.members[..] else { anyhow::bail!("two members") };
    first.start(&format!("m0={}", first.peer_url()))?;
    first.wait_ready(LONG_DEADLINE).await?;
    printed::at(first, printed::command(&refusals[0], "kvctl member update")?)?;
    // After a crash, only the log has the new URL.
    first.kill()?;
    first.start(&list)?;
    let add = format!("kvctl member add m1 --peer-urls={}", second.peer_url());
    wait_for(first, &add, "added to cluster").await?;
    let data = second.data_dir().join("member");
    ensure!(refusals[1].contains(&format!("move {} away", data.display())), "{refusals:?}");
    std::fs::rename(&data, data.with_extension("old"))?;
    second.add_arguments(&["--initial-cluster-state=existing"]);
    second.start(&list)?;
    wait_for(second, "kvctl get owner", "owner\nm0\n").await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn each_endpoint_must_answer_but_a_member_may_have_several() -> Result<()> {
    let mut cluster = Cluster::start(3, &[]).await?;
    let mut endpoints = cluster.client_urls();
    endpoints.push(cluster.members[0].client_address());
    wait_for(&cluster.members[0], &doctor_at(&endpoints), "nothing was found").await?;

    let unused = Port::reserve()?;
    endpoints.push(format!("127.0.0.1:{}", unused.number()));
    let problem = format!("the endpoint 127.0.0.1:{} is unreachable", unused.number());
    let text = wait_for(&cluster.members[0], &doctor_at(&endpoints), &problem).await?;
    ensure!(!text.contains(SEPARATE) && text.ends_with("failed\n"), "{text}");

    // A cluster that has shrunk to one member has known the others.
    cluster.members[0].add_arguments(&["--force-new-cluster"]);
    for member in &mut cluster.members {
        member.kill()?;
    }
    cluster.restart(0).await?;
    let member = &cluster.members[0];
    let text = wait_for(member, "kvctl doctor --production", "1 voting member").await?;
    ensure!(!text.contains(ALONE) && !member.log().contains(ALONE), "{text}");
    Ok(())
}

/// Restores a snapshot on the last member alone, and follows the advice. `login` holds kvctl's flags.
async fn restore_one_member(mut cluster: Cluster, login: &str, token: &str) -> Result<()> {
    let file = cluster.folder().join("snapshot").display().to_string();
    let save = format!("kvctl {login} snapshot save {file}");
    wait_for(&cluster.members[0], &save, "Snapshot saved").await?;
    cluster.members[2].kill()?;
    wait_for(&cluster.members[0], &format!("kvctl {login} put a newer"), "OK").await?;
    let restored = &cluster.members[2];
    std::fs::remove_dir_all(restored.data_dir())?;
    let restore = format!(
        "kvutl snapshot restore {file} --name=m2 --data-dir={} --initial-cluster={} \
         --initial-advertise-peer-urls={} --initial-cluster-token='{token}'",
        restored.data_dir().display(),
        cluster.initial_cluster(),
        restored.peer_url()
    );
    printed::at(restored, &restore)?;
    cluster.spawn(2)?;

    let [healthy, _, restored] = &cluster.members[..] else {
        anyhow::bail!("the cluster has three members");
    };
    restored
        .wait_log("if the others are still serving, replace this member", LONG_DEADLINE)
        .await?;
    let log = restored.log();
    healthy.wait_log("so replace the peer", LONG_DEADLINE).await?;
    let at_restored = format!("kvctl {login} doctor");
    let at_restored = wait_for(restored, &at_restored, "If the others are still serving").await?;
    let is_new_token = token != "test";
    let cause =
        if is_new_token { "different cluster IDs" } else { "restored from a different state" };
    ensure!(at_restored.contains(cause), "{at_restored}");
    // The others do not know an ID that a new token has given to the member.
    ensure!(!is_new_token || log.contains("`kvctl member replace m2`"), "{log}");
    let mut endpoints = cluster.client_urls();
    endpoints.reverse();
    let at_all = format!("{} {login}", doctor_at(&endpoints));
    let finding = if is_new_token {
        "belongs to the serving cluster, replace it"
    } else {
        "is running, but refuses the other members"
    };
    let at_all = wait_for(healthy, &at_all, finding).await?;
    for text in [&log, &at_restored, &at_all] {
        for harm in ["restore all", "never started", "newest copy", "force-new-cluster"] {
            ensure!(!text.contains(harm), "{text}");
        }
    }

    let replace = printed::command(&at_all, "kvctl member replace")?.replace("NAME", "m2");
    let flags = printed::at(healthy, &format!("{replace} {login}"))?;
    let restored = &mut cluster.members[2];
    restored.kill()?;
    std::fs::remove_dir_all(restored.data_dir())?;
    printed::add_settings(restored, &flags);
    cluster.restart(2).await?;
    wait_for(&cluster.members[2], &format!("kvctl {login} get a"), "newer").await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_was_restored_alone_is_to_be_replaced() -> Result<()> {
    restore_one_member(Cluster::start(3, &[]).await?, "", "test").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_was_restored_alone_with_a_new_token_is_to_be_replaced() -> Result<()> {
    restore_one_member(Cluster::start(3, &[]).await?, "", "test#1").await
}

/// Without a quorum nobody can log in, so `doctor` has only the metrics.
#[tokio::test(flavor = "multi_thread")]
async fn without_a_login_neither_doctor_nor_endpoint_health_guesses() -> Result<()> {
    let cluster = Cluster::start(3, &["--bcrypt-cost=4"]).await?;
    let member = &cluster.members[0];
    printed::at(member, "kvctl user add root:secret; kvctl auth enable")?;
    let text = wait_for(member, "kvctl endpoint health", "Authentication is required").await?;
    ensure!(!text.contains("majority"), "{text}");
    restore_one_member(cluster, "--user=root:secret", "test").await
}

#[tokio::test(flavor = "multi_thread")]
async fn every_member_shows_why_the_backup_failed() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let backup = folder.path().join("backup");
    std::fs::create_dir(&backup)?;
    let flag = format!("--backup-to=file://{}", backup.display());
    let cluster = Cluster::start(3, &[&flag, "--backup-interval=1h"]).await?;
    let first = &cluster.members[0];
    wait::until("a backup", LONG_DEADLINE, || async { printed::at(first, "kvctl backup now") })
        .await?;
    let moved = folder.path().join("moved");
    std::fs::rename(&backup, &moved)?;
    // An upload that was under way can still succeed, and so make up for the first failure.
    wait::until("the failure on every member", LONG_DEADLINE, || async {
        printed::at(first, "! kvctl backup now")?;
        for member in &cluster.members {
            let text = printed::at(member, "kvctl backup status || true")?;
            let failure = text.lines().find(|line| line.starts_with("failure"));
            ensure!(failure.context("a failure")?.contains("No such file or directory"), "{text}");
        }
        Ok(())
    })
    .await
}
