//! Members whose data directory was emptied, reverted, cloned, or restored beside an old log.

use std::fs;
use std::io::Write;
use std::net::TcpStream;

use anyhow::{Context, Result, anyhow, ensure};
use kvd_api::pb::etcdserverpb::MemberAddRequest;
use kvd_tests::cluster::{Cluster, LONG_ELECTION_TIMEOUT};
use kvd_tests::member::{Member, copy_dir};
use kvd_tests::panics::CheckedOutput;
use kvd_tests::pauses::{Timing, repeat_if_paused};
use kvd_tests::wait::{DEADLINE, SHORT_DEADLINE};
use kvd_tests::{printed, wait};

use crate::disks::get;

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_with_an_older_copy_of_its_disk_stops_and_is_replaced() -> Result<()> {
    let mut cluster = Cluster::start(3, &[LONG_ELECTION_TIMEOUT]).await?;
    let leader = cluster.leader().await?;
    let away = (leader + 1) % 3;
    cluster.members[leader].put("before", "1").await?;
    cluster.members[away].kill()?;
    let data = cluster.members[away].data_dir();
    let copy = cluster.folder().join("copy");
    copy_dir(&data, &copy)?;
    cluster.restart(away).await?;
    cluster.members[away].put("since", "1").await?;
    let header = cluster.members[away].status().await?.header;
    let id = format!("{:x}", header.context("a header")?.member_id);
    cluster.members[away].kill()?;
    fs::remove_dir_all(&data)?;
    copy_dir(&copy, &data)?;

    let name = cluster.members[away].name().to_owned();
    let remedy = format!("`kvctl member replace {name}`");
    cluster.spawn(away)?;
    exits_for_good(&mut cluster, away, &["an older copy", &remedy]).await?;
    cluster.members[leader].wait_log("older copy", SHORT_DEADLINE).await?;
    cluster.members[leader].wait_log(&id, SHORT_DEADLINE).await?;

    // The leader's remedy has the ID instead of the name.
    let log = cluster.members[leader].log();
    let line = printed::command(&log, "kvctl member replace")?;
    let flags = printed::at(&cluster.members[leader], line)?;
    fs::remove_dir_all(&data)?;
    printed::add_settings(&mut cluster.members[away], &flags);
    cluster.restart(away).await?;
    assert_eq!(get(&cluster, away, "since").await?.context("since")?, "1");
    Ok(())
}

/// Lets members 0 and 1 acknowledge the key `since` without member 2, and stops them. Member 1 then gets
/// back its data directory from before that write. No running member knows what it has lost.
async fn lose_the_second_copy_of_a_write() -> Result<Cluster> {
    repeat_if_paused(try_to_lose_the_second_copy).await
}

async fn try_to_lose_the_second_copy() -> Result<Cluster> {
    // Without comparisons, only the leader's log can show member 0 what the cluster has lost.
    let mut cluster = Cluster::start(3, &["--scrub-interval=0"]).await?;
    cluster.move_leader(0).await?;
    let term = cluster.members[0].status().await?.raft_term;
    cluster.members[1].kill()?;
    let data = cluster.members[1].data_dir();
    let copy = cluster.folder().join("copy");
    copy_dir(&data, &copy)?;
    cluster.restart(1).await?;
    // After a regular exit, the store lists all members as started.
    cluster.members[2].put("before", "1").await.context(Timing)?;
    cluster.members[2].terminate(SHORT_DEADLINE).await?;
    cluster.members[0].put("since", "1").await.context(Timing)?;
    ensure!(
        cluster.members[0].status().await?.raft_term == term,
        anyhow!("there was an election").context(Timing)
    );
    cluster.members[1].kill()?;
    cluster.members[0].terminate(SHORT_DEADLINE).await?;
    fs::remove_dir_all(&data)?;
    fs::rename(&copy, &data)?;
    Ok(cluster)
}

/// Waits until the member exits and logs `texts`. Its next start must do the same. Returns that log.
async fn exits_for_good(cluster: &mut Cluster, member: usize, texts: &[&str]) -> Result<String> {
    for is_restart in [false, true] {
        if is_restart {
            cluster.spawn(member)?;
        }
        let status = cluster.members[member].wait_exit(SHORT_DEADLINE).await?;
        let log = cluster.members[member].log();
        ensure!(status.code() == Some(1), "{status}: {log}");
        for text in texts {
            ensure!(log.contains(text), "no {text:?} in {log}");
        }
    }
    Ok(cluster.members[member].log())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_starts_first_with_an_emptied_disk_elects_no_leader() -> Result<()> {
    let mut cluster = lose_the_second_copy_of_a_write().await?;
    fs::remove_dir_all(cluster.members[1].data_dir())?;
    cluster.spawn(1)?;
    cluster.members[1].wait_log("starting a member", SHORT_DEADLINE).await?;
    // A client that stays connected delays the exit beyond the first election.
    let mut client = TcpStream::connect(cluster.members[1].client_address())?;
    client.write_all(b"PUT /v1/kv/key HTTP/1.1\r\nHost: kvd\r\nContent-Length: 1\r\n\r\n")?;
    cluster.spawn(2)?;
    exits_for_good(&mut cluster, 1, &["its data directory was empty"]).await?;
    cluster.restart(0).await?;
    cluster.members[2].wait_ready(SHORT_DEADLINE).await?;
    assert_eq!(get(&cluster, 2, "since").await?.context("since")?, "1");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_keeps_the_last_copy_of_a_write_that_the_cluster_has_lost() -> Result<()> {
    let mut cluster = lose_the_second_copy_of_a_write().await?;
    cluster.spawn(1)?;
    cluster.restart(2).await?;
    cluster.spawn(0)?;
    let log =
        exits_for_good(&mut cluster, 0, &["the cluster has lost acknowledged writes"]).await?;
    printed::command(&log, "kvctl member replace")?;
    let mut save = printed::shell(printed::command(&log, "kvutl snapshot save")?)?;
    let saved = save.current_dir(cluster.folder()).checked_output()?;
    ensure!(saved.status.success(), "{saved:?}");
    let snapshot = fs::read(cluster.folder().join("removed.db"))?;
    ensure!(snapshot.windows(5).any(|bytes| bytes == b"since"), "the snapshot lacks the write");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_old_clone_is_named_by_its_address_and_the_original_is_left_alone() -> Result<()> {
    let mut cluster = Cluster::start(3, &[LONG_ELECTION_TIMEOUT]).await?;
    let original = (cluster.leader().await? + 1) % 3;
    let name = cluster.members[original].name();
    let mut clone = Member::new(name, &cluster.folder().join("clone"))?;
    cluster.members[original].kill()?;
    copy_dir(&cluster.members[original].data_dir(), &clone.data_dir())?;
    cluster.restart(original).await?;
    cluster.members[original].put("since", "1").await?;

    clone.start(cluster.initial_cluster())?;
    ensure!(!clone.wait_exit(SHORT_DEADLINE).await?.success());
    ensure!(clone.log().contains("only delete the clone"), "{}", clone.log());
    wait::until("a member names the sender", SHORT_DEADLINE, || async {
        let logs: String = cluster.members.iter().map(Member::log).collect();
        let line = logs.lines().find(|line| line.contains("a clone"));
        ensure!(line.is_some_and(|line| line.contains("\"sender\":\"127.0.0.1:")), "{logs}");
        Ok(())
    })
    .await?;
    let logs: String = cluster.members.iter().map(Member::log).collect();
    ensure!(!logs.contains("member replace"), "{logs}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_emptied_leader_does_not_resume_its_term() -> Result<()> {
    let mut cluster = Cluster::start(3, &[]).await?;
    for leader in [1, 0].repeat(6) {
        cluster.move_leader(leader).await?;
    }
    wait::until("a write", DEADLINE, || cluster.members[2].put("since", "1")).await?;
    let old = cluster.members[2].status().await?;
    cluster.members.iter_mut().try_for_each(Member::kill)?;
    for emptied in [0, 1] {
        fs::remove_dir_all(cluster.members[emptied].data_dir())?;
        cluster.spawn(emptied)?;
    }
    for emptied in &mut cluster.members[..2] {
        emptied.wait_ready(DEADLINE).await?;
    }
    cluster.move_leader(0).await?;
    cluster.spawn(2)?;
    wait::closely_until("an election", DEADLINE, || async {
        if let Ok(now) = cluster.members[0].status().await {
            assert_ne!(
                (now.leader, now.raft_term),
                (old.leader, old.raft_term),
                "it leads without an election"
            );
        }
        // Any member may exit for the loss before it has logged the new term.
        let log: String = cluster.members.iter().map(Member::log).collect();
        let terms = log.split("at term ").filter_map(|rest| rest.split_once('"')?.0.parse().ok());
        ensure!(terms.max() > Some(old.raft_term), "{log}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_stops_instead_of_following_a_second_leader_of_its_term() -> Result<()> {
    repeat_if_paused(elect_two_leaders_in_one_term).await
}

async fn elect_two_leaders_in_one_term() -> Result<()> {
    let mut cluster = Cluster::start(3, &[LONG_ELECTION_TIMEOUT, "--scrub-interval=0"]).await?;
    for leader in [1, 0].repeat(3) {
        cluster.move_leader(leader).await?;
    }
    cluster.members[0].put("since", "1").await.context(Timing)?;
    let term = cluster.members[0].status().await?.raft_term;
    cluster.members.iter_mut().rev().try_for_each(Member::kill)?;
    for emptied in [1, 2] {
        fs::remove_dir_all(cluster.members[emptied].data_dir())?;
        cluster.spawn(emptied)?;
    }
    for emptied in &mut cluster.members[1..] {
        emptied.wait_ready(DEADLINE).await?;
    }
    for leader in [1, 2].into_iter().cycle() {
        cluster.move_leader(leader).await?;
        let new_term = cluster.members[leader].status().await?.raft_term;
        ensure!(new_term <= term, anyhow!("term {term} was skipped").context(Timing));
        if new_term == term {
            break;
        }
    }
    cluster.spawn(0)?;
    exits_for_good(&mut cluster, 0, &["were both elected", "kvutl snapshot save"]).await?;
    cluster.members[1].put("after", "1").await.context(Timing)?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_emptied_founder_of_a_grown_cluster_exits_until_its_volume_is_back() -> Result<()> {
    let mut cluster = Cluster::start(1, &[]).await?;
    let mut second = Member::new("second", &cluster.folder().join("second"))?;
    let request = MemberAddRequest { peer_ur_ls: vec![second.peer_url()], is_learner: false };
    cluster.members[0].cluster().await?.member_add(request).await?;
    let both = format!("{},second={}", cluster.initial_cluster(), second.peer_url());
    second.add_arguments(&["--initial-cluster-state=existing"]);
    second.start(&both)?;
    second.wait_ready(DEADLINE).await?;
    wait::until("a write", DEADLINE, || second.put("since", "1")).await?;
    // After its restart, the second member knows only what is in its store.
    second.terminate(DEADLINE).await?;
    cluster.members[0].kill()?;
    let data = cluster.members[0].data_dir();
    let volume = cluster.folder().join("volume");
    fs::rename(&data, &volume)?;
    cluster.restart(0).await?;

    second.start(&both)?;
    exits_for_good(&mut cluster, 0, &["its data directory was empty", "mount it"]).await?;
    fs::remove_dir_all(&data)?;
    fs::rename(&volume, &data)?;
    cluster.restart(0).await?;
    assert_eq!(get(&cluster, 0, "since").await?.context("since")?, "1");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn members_that_are_reverted_one_after_another_say_how_to_start_again() -> Result<()> {
    let mut cluster = Cluster::start(3, &[]).await?;
    wait::until("a write", DEADLINE, || cluster.members[0].put("before", "1")).await?;
    cluster.members.iter_mut().try_for_each(Member::kill)?;
    let image = |member: &Member| member.data_dir().with_extension("image");
    for member in &cluster.members {
        copy_dir(&member.data_dir(), &image(member))?;
    }
    cluster.start_all().await?;
    cluster.move_leader(2).await?;
    wait::until("a write", DEADLINE, || cluster.members[2].put("since", "1")).await?;
    cluster.equal_hashes(DEADLINE).await?;
    let mut markers = Vec::new();
    for index in 0..3 {
        let member = &mut cluster.members[index];
        member.kill()?;
        fs::remove_dir_all(member.data_dir())?;
        fs::rename(image(member), member.data_dir())?;
        if index < 2 {
            let marker = member.data_dir().join("member/removed");
            cluster.spawn(index)?;
            exits_for_good(&mut cluster, index, &[&format!("delete {}", marker.display())]).await?;
            markers.push(marker);
        }
    }
    markers.iter().try_for_each(fs::remove_file)?;
    cluster.start_all().await?;
    assert_eq!(get(&cluster, 0, "before").await?.context("before")?, "1");
    assert_eq!(get(&cluster, 0, "since").await?, None);
    Ok(())
}

/// In the second round, the old log also begins with a restore.
#[tokio::test(flavor = "multi_thread")]
async fn a_restored_member_refuses_its_old_log() -> Result<()> {
    let mut cluster = Cluster::prepare(1, &[])?;
    let old_log = cluster.folder().join("log-disk");
    cluster.members[0].add_arguments(&[&format!("--wal-dir={}", old_log.display())]);
    cluster.start_all().await?;
    let member = &cluster.members[0];
    let data = member.data_dir();
    let new_log = data.join("member/wal");
    let snapshot = cluster.folder().join("backup.db").display().to_string();
    member.put("key", "saved").await?;
    printed::at(member, &format!("kvctl snapshot save {snapshot}"))?;
    let restore = format!(
        "kvutl snapshot restore {snapshot} --data-dir={} --name={} --initial-advertise-peer-urls={} \
         --initial-cluster={} --initial-cluster-token=test",
        data.display(),
        member.name(),
        member.peer_url(),
        cluster.initial_cluster()
    );
    for _ in 0..2 {
        cluster.members[0].put("key", "later").await?;
        cluster.members[0].kill()?;
        fs::remove_dir_all(&data)?;
        printed::succeed(&mut printed::shell(&restore)?)?;
        cluster.spawn(0)?;
        let texts =
            ["may predate a restore", &old_log.to_string_lossy(), &new_log.to_string_lossy()];
        exits_for_good(&mut cluster, 0, &texts).await?;
        let hidden_log = cluster.folder().join("hidden");
        fs::rename(&new_log, &hidden_log)?;
        cluster.spawn(0)?;
        exits_for_good(&mut cluster, 0, &["predates the restore"]).await?;
        fs::remove_dir_all(&old_log)?;
        fs::rename(&hidden_log, &old_log)?;
        cluster.restart(0).await?;
        assert_eq!(get(&cluster, 0, "key").await?.context("the key")?, "saved");
    }
    Ok(())
}

/// Restores `backup.db` in place of a stopped member's data. Returns what kvutl has logged.
fn restore(cluster: &Cluster, index: usize, token: &str) -> Result<String> {
    let member = &cluster.members[index];
    fs::remove_dir_all(member.data_dir())?;
    let line = format!(
        "kvutl snapshot restore {} --data-dir={} --name={} --initial-advertise-peer-urls={} \
         --initial-cluster={} --initial-cluster-token={token} 2>&1 >/dev/null",
        cluster.folder().join("backup.db").display(),
        member.data_dir().display(),
        member.name(),
        member.peer_url(),
        cluster.initial_cluster()
    );
    printed::succeed(&mut printed::shell(&line)?)
}

async fn save_backup(cluster: &Cluster) -> Result<()> {
    let save = format!("kvctl snapshot save {}", cluster.folder().join("backup.db").display());
    wait::until("a snapshot", DEADLINE, || async { printed::at(&cluster.members[0], &save) })
        .await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_token_that_kvutl_suggests_keeps_an_old_joiner_out_of_a_restored_cluster() -> Result<()>
{
    const WARNING: &str = "may have the IDs of the old one";
    let mut cluster = Cluster::start(3, &["--strict-reconfig-check=false"]).await?;
    cluster.move_leader(0).await?;
    cluster.members[2].kill()?;
    fs::remove_dir_all(cluster.members[2].data_dir())?;
    let replace = || async { printed::at(&cluster.members[0], "kvctl member replace m2") };
    let flags = wait::until("the replacement", DEADLINE, replace).await?;
    printed::add_settings(&mut cluster.members[2], &flags);
    cluster.restart(2).await?;
    wait::until("a write", DEADLINE, || cluster.members[0].put("state", "good")).await?;
    save_backup(&cluster).await?;
    wait::until("a write", DEADLINE, || cluster.members[2].put("state", "bad")).await?;
    cluster.members.iter_mut().try_for_each(Member::kill)?;

    let log = restore(&cluster, 0, "test")?;
    ensure!(log.contains(WARNING), "{log}");
    let (_, rest) = log.rsplit_once("--initial-cluster-token=").context("a token")?;
    let token = rest.lines().next().context("a token")?;
    for index in 0..2 {
        let log = restore(&cluster, index, token.trim())?;
        ensure!(!log.contains(WARNING), "{log}");
    }
    (0..3).try_for_each(|index| cluster.spawn(index))?;
    cluster.members[2].wait_log("kvctl member replace", DEADLINE).await?;
    wait::until("a write", DEADLINE, || cluster.members[0].put("after", "1")).await?;
    cluster.members[0].wait_log("have different cluster IDs", DEADLINE).await?;
    ensure!(!cluster.members[0].log().contains("--initial-cluster-token is ignored"));
    assert_eq!(get(&cluster, 1, "state").await?.context("the key")?, "good");

    // A suffix is no protection once the cluster in the snapshot has it.
    save_backup(&cluster).await?;
    cluster.members[0].kill()?;
    ensure!(restore(&cluster, 0, token.trim())?.contains(WARNING));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn force_new_cluster_acts_on_restored_data_and_keeps_the_marker_until_it_has() -> Result<()> {
    let mut cluster = Cluster::start(2, &[]).await?;
    wait::until("a write", DEADLINE, || cluster.members[0].put("key", "saved")).await?;
    save_backup(&cluster).await?;
    cluster.members.iter_mut().try_for_each(Member::kill)?;
    restore(&cluster, 0, "'test#1'")?;
    let member_dir = cluster.members[0].data_dir().join("member");
    let marker = member_dir.join("removed");
    fs::write(&marker, "")?;
    // The start fails when it replaces this file, just before the flag would take effect.
    let obstacle = member_dir.join("recovered");
    fs::remove_file(&obstacle)?;
    fs::create_dir(&obstacle)?;
    cluster.members[0].add_arguments(&["--force-new-cluster"]);
    cluster.spawn(0)?;
    ensure!(!cluster.members[0].wait_exit(DEADLINE).await?.success());
    ensure!(marker.exists(), "{}", cluster.members[0].log());

    fs::remove_dir(&obstacle)?;
    cluster.restart(0).await?;
    ensure!(!marker.exists());
    assert_eq!(get(&cluster, 0, "key").await?.context("the key")?, "saved");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn force_new_cluster_that_was_left_in_the_settings_does_not_split_a_restored_cluster()
-> Result<()> {
    let mut cluster = Cluster::start(3, &[]).await?;
    save_backup(&cluster).await?;
    cluster.members.iter_mut().try_for_each(Member::kill)?;
    for index in 0..3 {
        restore(&cluster, index, "'test#1'")?;
    }
    cluster.spawn(0)?;
    wait::until("its peer port", DEADLINE, || async {
        Ok(TcpStream::connect(cluster.members[0].peer_address())?)
    })
    .await?;
    for member in &mut cluster.members[1..] {
        member.add_arguments(&["--force-new-cluster"]);
    }
    cluster.start_all().await?;
    for member in &cluster.members[1..] {
        let log = member.log();
        ensure!(log.contains("is ignored, because a majority of the members is running"), "{log}");
    }
    wait::until("a write", DEADLINE, || cluster.members[1].put("key", "shared")).await?;
    assert_eq!(get(&cluster, 2, "key").await?.context("the key")?, "shared");

    // The way out that the warning describes.
    for flag in ["--force-new-cluster=false", "--force-new-cluster"] {
        cluster.members[2].kill()?;
        cluster.members[2].add_arguments(&[flag]);
        cluster.restart(2).await?;
    }
    cluster.members[2].wait_log("this member is now the only one", DEADLINE).await
}
