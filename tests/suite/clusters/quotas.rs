//! Quotas by prefix: what they refuse, and that all members count alike.

use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures_util::future::{join_all, try_join_all};
use kvd_api::pb::etcdserverpb::lease_client::LeaseClient;
use kvd_api::pb::etcdserverpb::{LeaseGrantRequest, LeaseRevokeRequest};
use kvd_client::{Client, Code, DeleteOptions, Op, PutOptions, QuotaUsage, Txn};
use kvd_tests::cluster::Cluster;
use kvd_tests::kvctl::Kvctl;
use kvd_tests::member::{Member, binary};
use kvd_tests::panics::CheckedOutput;
use kvd_tests::wait::{self, DEADLINE};
use kvd_tests::{http, programs};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

const FULL: &str = "etcdserver: mvcc: database space exceeded: ";

pub(super) fn client(member: &Member) -> Result<Client> {
    Ok(Client::builder([member.client_url()]).request_timeout(DEADLINE).build()?)
}

/// Turns authentication on. Returns clients of root, and of a user who may use `prefix`.
pub(super) fn enable_users(member: &Member, user: &str, prefix: &str) -> Result<(Client, Client)> {
    for name in ["root", user] {
        Kvctl::patient(member).succeed(&format!("user add {name}:pw"))?;
        Kvctl::patient(member).succeed(&format!("role add {name}"))?;
        Kvctl::patient(member).succeed(&format!("user grant-role {name} {name}"))?;
    }
    Kvctl::patient(member)
        .succeed(&format!("role grant-permission {user} --prefix readwrite {prefix}"))?;
    Kvctl::patient(member).succeed("auth enable")?;
    let login = |name| {
        Client::builder([member.client_url()]).request_timeout(DEADLINE).user(name, "pw").build()
    };
    Ok((login("root")?, login(user)?))
}

/// Returns the reason of a quota's refusal.
fn refusal<T>(result: kvd_client::Result<T>) -> Result<String> {
    let error = result.err().context("the write has passed")?;
    ensure!(error.code() == Some(Code::ResourceExhausted), "{error:?}");
    let text = error.to_string();
    Ok(text.split_once(FULL).context(text.clone())?.1.to_owned())
}

/// Returns a put whose key and value have `size` bytes together.
fn put(key: &str, size: usize) -> Op {
    Op::put(key, vec![b'x'; size - key.len()], PutOptions::new())
}

fn delete(prefix: &str) -> Op {
    Op::delete(prefix, DeleteOptions::new().prefix())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_prefix_refuses_only_net_growth() -> Result<()> {
    let cluster = Cluster::start(1, &["--bcrypt-cost=4"]).await?;
    let member = &cluster.members[0];
    let client = client(member)?;
    let txn = |ops: Vec<Op>| client.txn(Txn::new().and_then(ops));
    client.run(put("a/1", 600)).await?;
    let usage = Kvctl::patient(member).succeed("quota set a/ --bytes=1kB --keys=3")?;
    ensure!(usage.starts_with("a/  600 B of 1.0 kB, 1 of 3 keys, "), "{usage}");
    client.run(put("a/2", 400)).await?;
    ensure!(refusal(client.run(put("a/3", 3)).await)? == r#""a/" has 1.0 kB of 1.0 kB"#);
    refusal(txn(vec![put("b", 9), Op::txn(Txn::new().and_then([put("a/3", 3)]))]).await)?;
    ensure!(client.value("b").await?.is_none());

    client.run(put("a/2", 500)).await?;
    refusal(client.run(put("a/2", 501)).await)?;
    client.run(put("a/2", 500)).await?;
    client.put("a/2", "", PutOptions::new().ignore_value()).await?;
    txn(vec![put("a/3", 500), delete("a/2"), delete("a/2")]).await?;
    refusal(txn(vec![delete("a/3"), delete("a/3"), put("a/4", 501)]).await)?;
    txn(vec![put("a/1", 3), put("a/b/1", 10)]).await?;
    ensure!(refusal(client.run(put("a/5", 3)).await)? == r#""a/" has 3 of 3 keys"#);

    let doctor = String::from_utf8(Kvctl::patient(member).output("doctor")?.stdout)?;
    ensure!(doctor.contains("the quota of a/ has 3 of 3 keys"), "{doctor}");
    let raise = "quota set --bytes=1000 --keys=6 --history-bytes=1000000 -- a/";
    ensure!(
        doctor.contains(raise) && Kvctl::patient(member).succeed(raise)?.contains("3 of 6 keys"),
        "{doctor}"
    );
    Kvctl::patient(member).succeed("quota set a/ --bytes=1kB --keys=3")?;

    // The end of a lease frees its keys.
    let lease = client.lease_grant(600, 0).await?.id;
    client.put("a/3", "", PutOptions::new().lease(lease)).await?;
    client.lease_revoke(lease).await?;
    Kvctl::patient(member).succeed("quota set a/b/ --keys=1")?;
    ensure!(refusal(client.run(put("a/b/2", 5)).await)? == r#""a/b/" has 1 of 1 keys"#);
    Kvctl::patient(member).succeed("quota set a/b/ --keys=1 --warn-only")?;
    client.run(put("a/b/2", 5)).await?;
    ensure!(member.metric("kvd_quota_warnings_total")? == 1.0);
    ensure!(member.metric("kvd_quota_max_usage_percent")? == 200.0);
    ensure!(client.alarm_list().await?.alarms.is_empty());
    ensure!(
        Kvctl::patient(member)
            .succeed("tree a/")?
            .contains("2 keys  quota: 2 of 1 keys (warn only)")
    );
    let page = http::get(&member.client_address(), "/v1/quotas")?.json()?;
    ensure!(page["quotas"][0]["bytes"]["used"] == 18, "{page}");

    let (root, tenant) = enable_users(member, "tenant", "a/b/")?;
    let hidden = refusal(tenant.run(put("a/b/3", 5)).await)?;
    ensure!(hidden == "a quota is full on a prefix that this user may not read");
    ensure!(
        Kvctl::patient(member).succeed("--user=tenant:pw quota list")?
            == "a/b/  2 of 1 keys (warn only)\n"
    );
    ensure!(tenant.quota_delete("a/b/").await.is_err_and(|it| it.is_permission_denied()));
    ensure!(root.quota_delete("a/").await? && !root.quota_delete("a/").await?);
    tenant.run(put("a/b/3", 5000)).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn full_history_stops_a_flood_but_not_a_leader_until_a_compaction() -> Result<()> {
    let cluster = Cluster::start(1, &[]).await?;
    let member = &cluster.members[0];
    let client = client(member)?;
    let flood = || Txn::new().and_then((0..8).map(|key| put(&format!("a/{key}"), 4000)));
    client.run(put("a/leader", 400)).await?;
    client.txn(flood()).await?;
    // The history from before the quota counts.
    Kvctl::patient(member).succeed("quota set a/ --bytes=1MB --history-bytes=30kB")?;
    let reason = refusal(client.run(put("a/0", 5000)).await)?;
    ensure!(reason.contains(" of 30 kB of history; ask an administrator to compact"));
    refusal(client.run(put("a/new", 10)).await)?;
    let mut passed = 0;
    while client.txn(flood()).await.is_ok() {
        passed += 1;
        ensure!(passed < 17, "the allowance has no end");
    }
    refusal(client.txn(flood()).await)?;
    for _ in 0..20 {
        client.run(put("a/leader", 400)).await?;
    }
    client.run(delete("a/7")).await?;
    Kvctl::patient(member).succeed("compaction now")?;
    ensure!(client.quota_list(false).await?[0].history_bytes == 0);
    client.run(put("a/new", 5000)).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn full_history_is_compacted_at_every_tick() -> Result<()> {
    let cluster = Cluster::start(1, &["--auto-compaction-retention=4s"]).await?;
    let member = &cluster.members[0];
    let client = client(member)?;
    Kvctl::patient(member).succeed("quota set a/ --history-bytes=30kB")?;
    let reason = refusal(client.run(put("a/large", 40_000)).await)?;
    ensure!(reason.contains("30 kB of history, but this write needs 40 kB"), "{reason}");
    ensure!(!reason.contains("space returns"), "{reason}");
    // This put fits once, which is below 90%, so only its refusal shows that the history is full.
    let fill = || async {
        member.put("other", "").await?;
        let reason = refusal(client.run(put("a/large", 20_000)).await)?;
        ensure!(reason.contains("space returns as revisions become older than 4s"), "{reason}");
        let log = member.log();
        let lines = log.lines().filter(|line| line.contains("completed auto compaction"));
        let times = lines.map(|line| {
            let line: serde_json::Value = serde_json::from_str(line)?;
            Ok(humantime::parse_rfc3339(line["ts"].as_str().context("a time")?)?)
        });
        let times = times.collect::<Result<Vec<_>>>()?;
        // The regular schedule never compacts twice within a period.
        let is_fast = times.windows(2).any(|pair| pair[1] < pair[0] + Duration::from_secs(3));
        ensure!(is_fast, "compactions at {times:?}");
        Ok(())
    };
    wait::until("two compactions within one period", DEADLINE, fill).await
}

/// Makes random changes below nested quotas. Returns the number of refusals.
async fn churn(client: &Client, random: &mut StdRng) -> Result<usize> {
    let mut refusals = 0;
    for _ in 0..60 {
        let key = format!("t/{}/{}", random.random_range(0..2), random.random_range(0..15));
        let size = random.random_range(10..3000);
        let result = match random.random_range(0..20) {
            0 => client.run(delete(&key)).await.map(drop),
            1 => {
                let revision = client
                    .put("tick", "", PutOptions::new())
                    .await?
                    .header
                    .context("a header")?
                    .revision;
                client.compact(revision, false).await.map(drop)
            }
            2..=4 => {
                client.txn(Txn::new().and_then([delete("t/2/"), put(&key, size)])).await.map(drop)
            }
            5 => {
                let lease = client.lease_grant(1, 0).await?.id;
                client.put("t/2/", "x", PutOptions::new().lease(lease)).await.map(drop)
            }
            _ => client.run(put(&key, size)).await.map(drop),
        };
        // Leases and elections make other errors possible, but all members must agree on each outcome.
        refusals += usize::from(result.is_err_and(|it| it.to_string().contains(FULL)));
    }
    Ok(refusals)
}

/// Waits until all members have the same usage, which must be that of the keys. Returns it.
async fn equal_usage(cluster: &Cluster) -> Result<Vec<QuotaUsage>> {
    wait::until("equal usage", DEADLINE, || async {
        let first = client(&cluster.members[0])?;
        let expected = first.quota_list(false).await?;
        for quota in &expected {
            let options = kvd_client::GetOptions::new().prefix();
            let pairs = first.get(quota.prefix(), options).await?.kvs;
            let bytes: usize = pairs.iter().map(|it| it.key.len() + it.value.len()).sum();
            ensure!((quota.keys, quota.bytes) == (pairs.len() as u64, bytes as u64), "{quota:?}");
        }
        for member in &cluster.members {
            let usage = client(member)?.quota_list(false).await?;
            ensure!(usage == expected, "{} has {usage:?}, not {expected:?}", member.name());
            ensure!(client(member)?.rate_limit_list(false).await?.len() == 1);
        }
        Ok(expected)
    })
    .await
}

/// Runs a command until it succeeds, because a leader may be elected.
async fn eventually(member: &Member, line: &str) -> Result<String> {
    wait::until(line, DEADLINE, || async { Kvctl::patient(member).succeed(line) }).await
}

#[tokio::test(flavor = "multi_thread")]
async fn members_agree_on_usage_after_crashes_and_a_transfer_of_the_store() -> Result<()> {
    let seed = kvd_base::seed::seed();
    let mut random = StdRng::seed_from_u64(seed);
    let short_log = ["--snapshot-count=10", "--snapshot-catchup-entries=5"];
    let mut cluster = Cluster::start(3, &short_log).await?;
    eventually(&cluster.members[0], "quota set t/0/ --keys=8 --history-bytes=9kB").await?;
    let mut refusals = 0;
    for round in 0..2 {
        let leader = cluster.leader().await?;
        // In the first round a follower misses the new limits, and gets them with the store.
        let victim = (leader + 1 - round) % 3;
        let writer = (leader + 2) % 3;
        let writing = client(&cluster.members[writer])?;
        refusals += churn(&writing, &mut random).await?;
        cluster.members[victim].kill()?;
        cluster.leader().await?;
        let writer = &cluster.members[writer];
        eventually(writer, &format!("quota set t/ --bytes={}kB", 20 - 5 * round)).await?;
        eventually(writer, "limit set --user=batch --requests=1").await?;
        refusals += churn(&writing, &mut random).await?;
        if round == 0 {
            cluster.members[leader].cut_log(DEADLINE).await?;
        }
        cluster.restart(victim).await?;
    }
    let usage = equal_usage(&cluster).await?;
    ensure!(refusals > 0 && usage.len() == 2, "{refusals} {usage:?}");
    // A member that had decided otherwise would have other revisions.
    cluster.equal_hashes(DEADLINE).await.map(drop)
}

/// Saves a snapshot with limits, and restores it by `restore` for a new member that runs `program`.
async fn restored(mut restore: Command, program: Option<&std::path::Path>) -> Result<Cluster> {
    let source = Cluster::start(1, &[]).await?;
    let file = source.folder().join("snapshot.db");
    let save = format!("snapshot save {}", file.display());
    for line in ["put a/1 x", "quota set a/ --keys=1", "limit set --user=b --requests=0", &save] {
        Kvctl::patient(&source.members[0]).succeed(line)?;
    }
    let mut cluster = Cluster::prepare(1, &[])?;
    let member = &cluster.members[0];
    restore.args(["snapshot", "restore", "--name=m0", "--initial-cluster-token=test"]).arg(file);
    restore.args(["--initial-cluster", cluster.initial_cluster()]);
    restore.args(["--initial-advertise-peer-urls", &member.peer_url()]);
    let output = restore.arg("--data-dir").arg(member.data_dir()).checked_output()?;
    ensure!(output.status.success(), "{output:?}");
    cluster.members[0].set_program(program);
    cluster.start_all().await?;
    ensure!(Kvctl::patient(&cluster.members[0]).succeed("get a/1")? == "a/1\nx\n");
    Ok(cluster)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_keeps_the_limits() -> Result<()> {
    let cluster = restored(Command::new(binary("kvutl")?), None).await?;
    let member = &cluster.members[0];
    ensure!(Kvctl::patient(member).fail("put a/2 x")?.contains("has 1 of 1 keys"));
    ensure!(Kvctl::patient(member).succeed("limit list")?.starts_with("user b: 0 requests"));
    ensure!(member.metric("kvd_protocol_level")? >= 3.0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd"]
async fn etcd_restores_a_snapshot_with_limits() -> Result<()> {
    let etcd = programs::etcd()?;
    let beside = ["etcdutl", "etcdctl"].map(|name| etcd.with_file_name(name));
    let tool = beside.iter().find(|it| it.exists()).context("etcdutl or etcdctl")?;
    let mut cluster = restored(Command::new(tool), Some(&etcd)).await?;
    Kvctl::patient(&cluster.members[0]).succeed("put a/2 x")?;
    // The put is only in etcd's log, and the quota that etcd has ignored must not refuse it there.
    cluster.members[0].kill()?;
    let mut migrate = Command::new(binary("kvutl")?);
    migrate.args(["migrate", "--from"]).arg(cluster.members[0].data_dir());
    let output = migrate.arg("--data-dir").arg(cluster.folder().join("back")).checked_output()?;
    ensure!(String::from_utf8_lossy(&output.stdout).contains(", 2 keys,"), "{output:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_limit_of_history_warns_unless_the_member_compacts_by_time() -> Result<()> {
    for (mode, must_warn) in [("revision", true), ("periodic", false)] {
        let mode = format!("--auto-compaction-mode={mode}");
        let cluster = Cluster::start(1, &[&mode, "--auto-compaction-retention=1"]).await?;
        let output = Kvctl::patient(&cluster.members[0]).output("quota set a/ --bytes=1MB")?;
        let warns = String::from_utf8_lossy(&output.stderr).contains("does not compact by time");
        ensure!(output.status.success() && warns == must_warn, "{output:?}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn leases_count_as_in_use_and_their_space_returns() -> Result<()> {
    fill_with_leases_and_revoke("--storage-engine=redb").await?;
    fill_with_leases_and_revoke("--storage-engine=sled").await
}

async fn fill_with_leases_and_revoke(engine: &str) -> Result<()> {
    let cluster = Cluster::start(1, &["--quota-backend-bytes=300000", engine]).await?;
    let member = &cluster.members[0];
    let leases = LeaseClient::new(member.channel().await?);
    let mut ids = Vec::new();
    while !member.log().contains("raising NOSPACE") {
        let request = LeaseGrantRequest { ttl: 9000, id: 0 };
        let grants = join_all((0..200).map(async |_| leases.clone().lease_grant(request).await));
        ids.extend(grants.await.iter().flatten().map(|it| it.get_ref().id));
    }
    wait::until("the leases are in use", DEADLINE, || async {
        ensure!(member.status().await?.db_size_in_use > 30_000);
        Ok(())
    })
    .await?;
    for ids in ids.chunks(200) {
        let requests = ids.iter().map(|id| LeaseRevokeRequest { id: *id });
        try_join_all(requests.map(async |it| leases.clone().lease_revoke(it).await)).await?;
    }
    wait::until("a put", DEADLINE, || async { Kvctl::patient(member).succeed("put a 1").map(drop) })
        .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_user_without_a_role_gets_no_more_leases_than_its_limit() -> Result<()> {
    let cluster = Cluster::start(1, &["--max-leases-per-user=1", "--bcrypt-cost=4"]).await?;
    let member = &cluster.members[0];
    Kvctl::patient(member).succeed("user add idle:pw")?;
    enable_users(member, "a", "/a/")?;
    let granted = Kvctl::patient(member).succeed("--user=idle:pw lease grant 9000")?;
    let refusal = Kvctl::patient(member).fail("--user=idle:pw lease grant 9000")?;
    ensure!(refusal.contains("--max-leases-per-user"), "{refusal}");
    let id = granted.split(' ').nth(1).context("an ID")?;
    Kvctl::patient(member).succeed(&format!("--user=root:pw lease revoke {id}"))?;
    for user in ["idle", "a", "root", "root"] {
        Kvctl::patient(member).succeed(&format!("--user={user}:pw lease grant 9000"))?;
    }
    Ok(())
}
