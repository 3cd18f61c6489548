//! Members that repair themselves.

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use kvd_api::pb::etcdserverpb::{AlarmRequest, MemberListRequest};
use kvd_tests::cluster::Cluster;
use kvd_tests::member::Member;
use kvd_tests::panics;
use kvd_tests::relay::Network;
use kvd_tests::wait::{self, DEADLINE, LONG_DEADLINE};
use kvd_tests::{damage, http, printed};

use super::{FLAGS, NEEDLE, fill, filled, read_all, store_dir, until_repaired};

async fn member_ids(member: &Member) -> Result<Vec<u64>> {
    let list = member.cluster().await?.member_list(MemberListRequest::default()).await?;
    Ok(list.into_inner().members.iter().map(|it| it.id).collect())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_start_finds_damage_and_the_member_repairs_itself_as_the_same_member() -> Result<()> {
    let mut cluster = filled(3, &[]).await?;
    let victim = cluster.leader().await?;
    cluster.members[victim].cut_log(DEADLINE).await?;
    let ids = member_ids(&cluster.members[victim]).await?;
    let store = store_dir(&cluster.members[victim]);
    cluster.members[victim].allow_panics(&panics::IN_ENGINES);
    let identity = store.with_file_name("identity");
    let damages: [&dyn Fn() -> Result<()>; 3] =
        [&|| damage::flip(&store, NEEDLE), &|| Ok(fs::remove_dir_all(&store)?), &|| {
            fs::write(&identity, "")?;
            damage::flip(&store, b"clusterVersion")
        }];
    // The first stop changes the leader, so the new store is of a term that the member's log lacks.
    for (count, damage) in (1..).zip(damages) {
        cluster.members[victim].terminate(DEADLINE).await?;
        damage()?;
        cluster.spawn(victim)?;
        until_repaired(&cluster.members[victim], count).await?;
    }
    cluster.equal_hashes(DEADLINE).await?;
    let member = &cluster.members[victim];
    ensure!(member_ids(member).await? == ids);
    let conditions = http::get(&member.client_address(), "/v1/conditions")?.body;
    ensure!(conditions.contains("4 findings and 3 repairs"), "{conditions}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_scrub_finds_what_no_client_reads() -> Result<()> {
    let mut cluster = filled(3, &["--scrub-interval=1s"]).await?;
    let victim = cluster.leader().await?;
    let member = &cluster.members[victim];
    member.wait_log("the scrub found no damage", LONG_DEADLINE).await?;
    ensure!(member.metric("kvd_scrub_last_timestamp_seconds")? > 0.0);
    wait::closely_until("the value is on the disk", DEADLINE, || async {
        damage::flip(&store_dir(member), NEEDLE)
    })
    .await?;
    member.wait_log("this member has repaired itself", LONG_DEADLINE).await?;
    until_repaired(member, 1).await?;
    for member in &cluster.members {
        let alarms = member.maintenance().await?.alarm(AlarmRequest::default()).await?;
        ensure!(alarms.into_inner().alarms.is_empty());
    }
    // The repair is durable.
    cluster.members[victim].kill()?;
    cluster.restart(victim).await?;
    until_repaired(&cluster.members[victim], 1).await
}

#[tokio::test(flavor = "multi_thread")]
async fn two_damaged_members_wait_for_the_third_and_survive_a_kill_meanwhile() -> Result<()> {
    let mut cluster = filled(3, &[]).await?;
    for member in &mut cluster.members {
        member.terminate(DEADLINE).await?;
    }
    for index in [0, 1] {
        damage::flip(&store_dir(&cluster.members[index]), NEEDLE)?;
        cluster.spawn(index)?;
    }
    for member in &cluster.members[..2] {
        member
            .wait_log("the store is not repaired, and nothing was removed", LONG_DEADLINE)
            .await?;
        let probe = |path| http::get(&member.client_address(), path);
        ensure!(probe("/livez")?.status == 200);
        ensure!(probe("/health?exclude=NOSPACE&serializable=true")?.status == 200);
        ensure!(probe("/health")?.status == 503);
        ensure!(member.metric("kvd_damage_findings_total")? == 1.0);
        let ready = probe("/readyz")?;
        ensure!(ready.status == 503 && ready.body.contains("repairs"), "{ready:?}");
        ensure!(read_all(member).await.is_err());
    }
    wait::until("the advice", DEADLINE, || async {
        let advice = printed::at(&cluster.members[0], "! kvctl get key00500 2>&1")?;
        ensure!(advice.contains("start the others, and point --endpoints at one"), "{advice}");
        Ok(())
    })
    .await?;
    cluster.members[0].kill()?;
    ensure!(cluster.members[1].terminate(DEADLINE).await?.success());
    for index in 0..3 {
        cluster.spawn(index)?;
    }
    let get = format!("kvctl get key00500 --endpoints={}", cluster.members[2].client_url());
    let pair =
        wait::until("the remedy", DEADLINE, || async { printed::at(&cluster.members[0], &get) });
    ensure!(pair.await?.contains("value-00500-"));
    until_repaired(&cluster.members[0], 1).await?;
    until_repaired(&cluster.members[1], 1).await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_doctor_names_a_member_in_repair_and_its_remedy_ends_the_repair() -> Result<()> {
    let mut cluster = Cluster::prepare(3, &FLAGS)?;
    let network = Network::between(&mut cluster, Duration::ZERO).await?;
    for index in 0..3 {
        cluster.spawn(index)?;
    }
    network.meet(&cluster);
    for member in &mut cluster.members {
        member.wait_ready(DEADLINE).await?;
    }
    fill(&cluster).await?;
    // m0 reaches no healthy member, but m1 reaches m0.
    cluster.members[0].terminate(DEADLINE).await?;
    cluster.members[2].kill()?;
    network.stop_relay(Some(1));
    damage::flip(&store_dir(&cluster.members[0]), NEEDLE)?;
    cluster.spawn(0)?;
    network.meet(&cluster);
    let mut again = String::new();
    for member in &cluster.members[..2] {
        let findings = wait::until("the finding", DEADLINE, || async {
            let findings = printed::at(member, "! kvctl doctor --command-timeout=1s")?;
            ensure!(findings.contains("repairs its damaged store"), "{findings}");
            Ok(findings)
        })
        .await?;
        ensure!(!findings.contains("--force-new-cluster"), "{findings}");
        let steps = "Start the other members, and check that it can reach their peer URLs.";
        let (_, rest) = findings.split_once(steps).context("the remedy")?;
        again = format!("! {}", printed::command(rest, "kvctl")?);
    }
    cluster.spawn(2)?;
    network.meet(&cluster);
    network.stop_relay(None);
    until_repaired(&cluster.members[0], 1).await?;
    wait::until("the end of the finding", DEADLINE, || async {
        let findings = printed::at(&cluster.members[0], &again)?;
        ensure!(findings.contains("and repaired it at"), "{findings}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_process_is_refused_while_a_member_waits_for_its_repair() -> Result<()> {
    let mut cluster = filled(3, &[]).await?;
    for member in &mut cluster.members {
        member.terminate(DEADLINE).await?;
    }
    damage::flip(&store_dir(&cluster.members[0]), NEEDLE)?;
    cluster.spawn(0)?;
    cluster.members[0].wait_log("the store is not repaired", LONG_DEADLINE).await?;
    let record = cluster.members[0].data_dir().join("member/forced");
    fs::write(&record, "")?;
    let mut second = Member::new("m0", &cluster.folder().join("m0"))?;
    second.start(&format!("m0={}", second.peer_url()))?;
    second.wait_exit(DEADLINE).await?;
    ensure!(second.log().contains("is in use") && record.exists(), "{}", second.log());
    Ok(())
}
