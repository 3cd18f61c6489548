//! Random damage to any file of real members: stopped, killed or running, leader or follower.
//!
//! `KVD_DAMAGES` sets the number for each engine, and `KVD_SEED` the first seed: `make damage`.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use kvd_api::pb::etcdserverpb::PutRequest;
use kvd_base::seed::env_number;
use kvd_tests::cluster::Cluster;
use kvd_tests::member::Member;
use kvd_tests::panics;
use kvd_tests::wait::{self, DEADLINE};
use kvd_tests::{damage, requests};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::{decode, filled, read_all};

const SCRUBBED: &str = "the scrub found no damage";

/// Writes the seed of a round, as the last write before the damage.
async fn write_seed(member: &Member, seed: u64) -> Result<()> {
    let put =
        PutRequest { key: "seed".into(), value: seed.to_string().into(), ..PutRequest::default() };
    wait::until("a write", DEADLINE, || async { Ok(member.kv().await?.put(put.clone()).await?) })
        .await?;
    Ok(())
}

/// Panics at a wrong answer.
async fn read_seed(member: &Member, seed: u64) -> Result<()> {
    let get = requests::get("seed");
    let pairs = decode(member.kv().await?.range(get).await?.into_inner())?;
    assert!(pairs[0].value == seed.to_string(), "a write is lost");
    Ok(())
}

/// Damages one member, and waits until it has passed a whole scrub. Returns what the damage has caused.
async fn round(cluster: &mut Cluster, seed: u64) -> Result<&'static str> {
    let mut random = StdRng::seed_from_u64(seed);
    let leader = wait::until("a leader", DEADLINE, || cluster.leader()).await?;
    let victim = (leader + [0, 0, 1, 2][random.random_range(0..4)]) % 3;
    write_seed(&cluster.members[victim], seed).await?;
    let member = &mut cluster.members[victim];
    let state = ["stopped", "killed", "running"][random.random_range(0..3)];
    match state {
        "stopped" => drop(member.terminate(DEADLINE).await?),
        "killed" => member.kill()?,
        _ => {}
    }
    let mut logged = member.log().len();
    // A running member may remove the chosen file.
    let mut tries = (0..10).map(|_| damage::strike(&member.data_dir(), &mut random));
    let what = tries.find_map(Result::ok).context("no file to damage")?;
    println!("KVD_SEED={seed}: {}, {state}: {what}", member.name());
    if state != "running" {
        cluster.spawn(victim)?;
        logged = 0;
    }
    let member = &cluster.members[victim];
    // The first scrub of a running member may have begun before the damage.
    let scrubs = if state == "running" { 2 } else { 1 };
    let is_back = wait::until("the member is back", DEADLINE, || async {
        tokio::time::sleep(Duration::from_millis(200)).await;
        let served = read_all(member).await.and(read_seed(member, seed).await);
        let log = member.log().split_off(logged);
        let last_life = log.rsplit("found damage").next().unwrap_or_default();
        ensure!(last_life.matches(SCRUBBED).count() >= scrubs, "no scrub");
        served.map(|()| log)
    });
    let log = is_back.await.with_context(|| member.log())?;
    Ok(if log.contains("replaced the damaged store") {
        "store replaced"
    } else if log.contains("has repaired itself") {
        "segment rewritten"
    } else if log.contains("damaged") {
        "other file repaired"
    } else {
        "harmless"
    })
}

async fn damage_at_random(engine: &str) -> Result<()> {
    let engine_flag = format!("--storage-engine={engine}");
    let mut cluster = filled(3, &[&engine_flag, "--scrub-interval=1s"]).await?;
    for member in &mut cluster.members {
        member.allow_panics(&panics::IN_ENGINES);
    }
    let first = env_number("KVD_SEED").unwrap_or(1);
    let mut outcomes = BTreeMap::<&str, u32>::new();
    for seed in first..first + env_number("KVD_DAMAGES").unwrap_or(2) {
        *outcomes.entry(round(&mut cluster, seed).await?).or_default() += 1;
        println!("{engine}: {outcomes:?}");
    }
    cluster.equal_hashes(DEADLINE).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn members_with_redb_come_back_from_any_damage() -> Result<()> {
    damage_at_random("redb").await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "sled syncs the whole machine at each scrub: make damage"]
async fn members_with_sled_come_back_from_any_damage() -> Result<()> {
    damage_at_random("sled").await
}
