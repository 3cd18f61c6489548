//! Memory that the size of requests does not show: copies of stored values, and the rest of the container.

use std::ops::Range;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures_util::future::try_join_all;
use kvd_client::{Client, GetOptions, Op, PutOptions, Txn};
use kvd_tests::cgroup::Cgroup;
use kvd_tests::cluster::Cluster;
use kvd_tests::kvctl::Kvctl;
use kvd_tests::member::Member;
use kvd_tests::tmpfs::Tmpfs;
use kvd_tests::{http, wait};
use rustix::process::Signal;
use serde_json::Value;

const DEADLINE: Duration = Duration::from_secs(120);

#[tokio::test(flavor = "multi_thread")]
async fn puts_that_keep_large_values_take_little_memory_and_survive_a_kill() -> Result<()> {
    const KEYS: usize = 128;
    const VALUE_BYTES: usize = 1_000_000;
    // The long election timeout raises the time limit of a request.
    let flags = ["--memory-limit=128000000", "--election-timeout=20000", "--unsafe-no-fsync"];
    let mut cluster = Cluster::prepare(1, &flags)?;
    cluster.members[0].set_variable("MIMALLOC_PURGE_DELAY", 10);
    cluster.start_all().await?;
    let client = Client::builder(cluster.client_urls()).request_timeout(DEADLINE).build()?;
    let keys = Vec::from_iter((0..KEYS).map(|number| format!("large/{number}")));
    for key in &keys {
        client.set(key, vec![b'v'; VALUE_BYTES]).await?;
    }
    let peak_max = cluster.members[0].peak_memory()? + (KEYS * VALUE_BYTES * 2 / 3) as u64;
    let move_to = |lease| PutOptions::new().ignore_value().lease(lease);

    client.lease_grant(3600, 1).await?;
    try_join_all(keys.iter().map(|key| client.put(key, "", move_to(1)))).await?;
    client.lease_grant(3600, 2).await?;
    client.txn(Txn::new().and_then(keys.iter().map(|key| Op::put(key, "", move_to(2))))).await?;
    let peak = cluster.members[0].peak_memory()?;
    ensure!(peak < peak_max, "the peak is {} MiB, above {} MiB", peak >> 20, peak_max >> 20);

    let hash = cluster.members[0].hash_kv(0).await?.hash;
    cluster.members[0].kill()?;
    cluster.restart(0).await?;
    let response = client.get(&keys[KEYS - 1], GetOptions::new()).await?;
    let pair = response.kvs.first().context("a pair")?;
    ensure!(pair.lease == 2 && pair.value == vec![b'v'; VALUE_BYTES]);
    assert_eq!(cluster.members[0].hash_kv(0).await?.hash, hash);
    let peak = cluster.members[0].peak_memory()?;
    ensure!(peak < peak_max, "the replay took {} MiB, above {} MiB", peak >> 20, peak_max >> 20);
    Ok(())
}

const LONG_KEYS: usize = 20_000;
const LONG_KEY_BYTES: usize = 4000;
const LIST_LONG_KEYS: &str = "get long/ --prefix --limit=20000";
const NEWEST_FIRST: &str = "--sort-by=MODIFY --order=DESCEND";

async fn start_with_long_keys() -> Result<Cluster> {
    let cluster = Cluster::start(1, &["--unsafe-no-fsync"]).await?;
    let client = Client::builder(cluster.client_urls()).request_timeout(DEADLINE).build()?;
    for first in (0..LONG_KEYS).step_by(100) {
        let keys = (first..first + 100).map(|number| format!("long/{number:<LONG_KEY_BYTES$}"));
        let puts = keys.map(|key| Op::put(&key, "", PutOptions::new()));
        client.txn(Txn::new().and_then(puts)).await?;
    }
    Ok(cluster)
}

#[tokio::test(flavor = "multi_thread")]
async fn refusing_a_sorted_list_copies_none_of_its_keys() -> Result<()> {
    let mut cluster = start_with_long_keys().await?;
    cluster.members[0].terminate(DEADLINE).await?;
    cluster.members[0].add_arguments(&["--memory-limit=64000000"]);
    cluster.restart(0).await?;

    let peak_max = cluster.members[0].peak_memory()? + (LONG_KEYS * LONG_KEY_BYTES / 4) as u64;
    let list = format!("{LIST_LONG_KEYS} {NEWEST_FIRST}");
    let refusal = Kvctl::patient(&cluster.members[0]).fail(&list)?;
    ensure!(refusal.contains("the answer needs more memory"), "{refusal}");
    let peak = cluster.members[0].peak_memory()?;
    ensure!(peak < peak_max, "the peak is {} MiB, above {} MiB", peak >> 20, peak_max >> 20);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_list_of_keys_copies_them_once() -> Result<()> {
    let mut cluster = start_with_long_keys().await?;
    for order in ["--order=ASCEND", NEWEST_FIRST] {
        cluster.members[0].terminate(DEADLINE).await?;
        cluster.restart(0).await?;
        let member = &cluster.members[0];
        let peak_max = member.peak_memory()? + (LONG_KEYS * LONG_KEY_BYTES * 7 / 4) as u64;
        let keys =
            Kvctl::patient(member).succeed(&format!("{LIST_LONG_KEYS} --keys-only {order}"))?;
        ensure!(keys.matches("long/").count() == LONG_KEYS, "keys are missing");
        let peak = member.peak_memory()?;
        ensure!(peak < peak_max, "{order}: {} MiB, above {} MiB", peak >> 20, peak_max >> 20);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_v2_write_reserves_memory_for_the_previous_value_before_it_is_applied() -> Result<()> {
    const VALUE_BYTES: usize = 200_000;
    const PATH: &str = "/v2/keys/large";
    // The long election timeout raises the time limit of a request.
    let cluster = Cluster::start(2, &["--enable-v2", "--election-timeout=10000"]).await?;
    let leader = cluster.leader().await?;
    let follower = &cluster.members[1 - leader];
    let address = cluster.members[leader].client_address();
    let value = "v".repeat(VALUE_BYTES);
    ensure!(http::form(&address, "PUT", PATH, &format!("value={value}"))?.status == 201);
    let wait_reserved = async |bytes: Range<usize>| {
        wait::until("the reserved memory", DEADLINE, || async {
            let reserved = cluster.members[leader].metric("kvd_client_memory_bytes")? as usize;
            ensure!(bytes.contains(&reserved), "{reserved} bytes are reserved, not {bytes:?}");
            Ok(())
        })
        .await
    };
    wait_reserved(0..VALUE_BYTES).await?;

    // The deletion cannot be committed while the follower is paused.
    follower.pause()?;
    let deletion = tokio::task::spawn_blocking(move || http::request(&address, "DELETE", PATH, ""));
    wait_reserved(VALUE_BYTES..usize::MAX).await?;
    follower.signal(Signal::CONT)?;
    ensure!(deletion.await??.json()?["prevNode"]["value"] == value);
    wait_reserved(0..VALUE_BYTES).await
}

fn process_memory(member: &Member, state: &str) -> Result<Value> {
    let page = http::get(&member.client_address(), "/v1/conditions")?.json()?;
    let mut conditions = page["conditions"].as_array().context("a list")?.iter();
    let condition = conditions.find(|it| it["name"] == "process_memory").context("a condition")?;
    ensure!(condition["state"] == state, "{condition}");
    Ok(condition.clone())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs memory cgroups, tmpfs"]
async fn process_memory_counts_what_else_the_container_is_charged_for() -> Result<()> {
    let cgroup = Cgroup::create(512)?;
    let mut cluster = Cluster::prepare(1, &[])?;
    cluster.members[0].run_under(cgroup.launcher());
    cluster.start_all().await?;
    let member = &cluster.members[0];
    process_memory(member, "good")?;

    // Unlike sockets, files in memory are charged by both versions of cgroups.
    let folder = cluster.folder().join("in-memory");
    let tmpfs = Tmpfs::mount(&folder, 400)?;
    let mut fill = Command::new("fallocate");
    fill.arg("--length=380M").arg(folder.join("file"));
    ensure!(cgroup.wrap(&fill).status()?.success());
    let condition =
        wait::until("a warning", DEADLINE, || async { process_memory(member, "bad") }).await?;
    ensure!(condition.to_string().contains("files in memory 380"), "{condition}");
    drop(tmpfs);
    wait::until("its end", DEADLINE, || async { process_memory(member, "good") }).await?;
    Ok(())
}
