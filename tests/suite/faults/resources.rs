//! A member fits into its machine: many CPUs, few descriptors, no new threads, and no memory statistics.

use std::fs;
use std::io::Write;
use std::net::TcpStream;

use anyhow::{Context, Result, ensure};
use futures_util::future::try_join_all;
use kvd_api::pb::etcdserverpb::DeleteRangeRequest;
use kvd_tests::cluster::Cluster;
use kvd_tests::member::Member;
use kvd_tests::requests::{self, put};
use kvd_tests::wait::{self, SHORT_DEADLINE};
use kvd_tests::{printed, shim};

/// Counts the member's threads whose names begin with `prefix`.
fn count_threads(member: &Member, prefix: &str) -> Result<usize> {
    let tasks = fs::read_dir(format!("/proc/{}/task", member.pid().context("it runs")?))?;
    // A thread may exit meanwhile.
    let names = tasks.filter_map(|task| fs::read_to_string(task.ok()?.path().join("comm")).ok());
    Ok(names.filter(|name| name.starts_with(prefix)).count())
}

#[tokio::test(flavor = "multi_thread")]
async fn client_threads_follow_the_memory_unless_a_flag_sets_them() -> Result<()> {
    for (flags, threads) in [
        (["--memory-limit=200000000", "--worker-threads=0"], 2),
        (["--memory-limit=1100000000", "--worker-threads=0"], 5),
        (["--memory-limit=200000000", "--worker-threads=9"], 9),
    ] {
        let mut cluster = Cluster::prepare(1, &flags)?;
        cluster.members[0].set_cpus(192);
        cluster.start_all().await?;
        let member = &cluster.members[0];
        assert_eq!(count_threads(member, "clients-")?, threads);
        member.wait_log("planned the member's resources", SHORT_DEADLINE).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn cold_gets_share_one_bounded_pool() -> Result<()> {
    const KEYS: usize = 200;
    const DISK_READS: usize = 32;
    let mut cluster = Cluster::start(1, &["--memory-limit=200000000", "--unsafe-no-fsync"]).await?;
    let library = shim::compile_for_reads(cluster.folder(), "hung", include_str!("hung_reads.c"))?;
    let hang_file = cluster.folder().join("hang");
    let member = &mut cluster.members[0];
    for number in 0..KEYS {
        member.put(&number.to_string(), "cold").await?;
    }
    member.terminate(SHORT_DEADLINE).await?;
    member.set_cpus(192);
    member.set_variable("LD_PRELOAD", library.display());
    member.set_variable("HANG", hang_file.display());
    cluster.restart(0).await?;
    let member = &cluster.members[0];

    fs::write(&hang_file, "")?;
    let gets = try_join_all((0..KEYS).map(|number| async move {
        anyhow::Ok(member.kv().await?.range(requests::get(number.to_string())).await?)
    }));
    tokio::try_join!(gets, async {
        wait::until("a full pool", SHORT_DEADLINE, || async {
            ensure!(count_threads(member, "disk-reads")? >= DISK_READS);
            Ok(())
        })
        .await?;
        Ok(fs::remove_file(&hang_file)?)
    })?;
    ensure!(count_threads(member, "disk-reads")? <= DISK_READS);
    let threads = count_threads(member, "")?;
    ensure!(threads <= 100, "{threads} threads");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn leaked_connections_leave_descriptors_for_the_members_files() -> Result<()> {
    const LIMIT: usize = 512;
    for flag in ["--worker-threads=0", "--worker-threads=64"] {
        let mut cluster = Cluster::prepare(1, &[flag])?;
        cluster.members[0].set_cpus(64);
        cluster.members[0].run_under(vec!["prlimit".into(), format!("--nofile={LIMIT}")]);
        cluster.start_all().await?;
        let member = &cluster.members[0];
        let mut kv = member.kv().await?;
        kv.put(put("before", "")).await?;
        let mut leaked = Vec::new();
        for _ in 0..LIMIT / 2 + 20 {
            let mut connection = TcpStream::connect(member.client_address())?;
            connection.write_all(b"GET /v1/watch/quiet HTTP/1.1\r\nHost: kvd\r\n\r\n")?;
            leaked.push(connection);
        }
        member.wait_log("allows no more connections", SHORT_DEADLINE).await?;
        let open = fs::read_dir(format!("/proc/{}/fd", member.pid().context("it runs")?))?.count();
        ensure!(open < LIMIT - 150, "{open} descriptors are open with {flag}");
        kv.put(put("after", "")).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn members_that_cannot_start_threads_elect_a_leader_and_serve() -> Result<()> {
    let mut cluster = Cluster::prepare(3, &["--bcrypt-cost=4"])?;
    let library = shim::compile(cluster.folder(), "limit", include_str!("thread_limit.c"))?;
    let limit_file = cluster.folder().join("limit");
    for member in &mut cluster.members {
        member.set_variable("LD_PRELOAD", library.display());
        member.set_variable("THREAD_LIMIT", limit_file.display());
    }
    cluster.start_all().await?;
    fs::write(&limit_file, "")?;
    let leader = cluster.leader().await?;
    cluster.members[leader].kill()?;

    for member in cluster.members.iter_mut().filter(|member| member.pid().is_some()) {
        for key in ["a", "b", "c"] {
            wait::until("a put", SHORT_DEADLINE, || member.put(key, vec![0; 1_000_000])).await?;
        }
        try_join_all((0..8).map(|_| async {
            ensure!(member.kv().await?.range(requests::all_keys()).await?.get_ref().count == 3);
            member.hash_kv(0).await
        }))
        .await?;
        printed::at(member, &format!("kvctl user add {}:secret", member.name()))?;
        printed::at(member, "kvctl compaction --physical now && kvctl defrag")?;
    }
    for member in cluster.members.iter_mut().filter(|member| member.pid().is_some()) {
        ensure!(member.terminate(SHORT_DEADLINE).await?.success(), "{}", member.log());
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_cannot_start_threads_backs_up_to_a_folder() -> Result<()> {
    let mut cluster = Cluster::prepare(1, &[])?;
    let library = shim::compile(cluster.folder(), "limit", include_str!("thread_limit.c"))?;
    let limit_file = cluster.folder().join("limit");
    let destination = cluster.folder().join("backup");
    fs::create_dir(&destination)?;
    let flag = format!("--backup-to=file://{}", destination.display());
    cluster.members[0].add_arguments(&[flag.as_str()]);
    cluster.members[0].set_variable("LD_PRELOAD", library.display());
    cluster.members[0].set_variable("THREAD_LIMIT", limit_file.display());
    cluster.start_all().await?;
    let member = &cluster.members[0];
    member.wait_log("verified the backup", SHORT_DEADLINE).await?;

    fs::write(&limit_file, "")?;
    member.put("key", "value").await?;
    printed::at(member, "kvctl backup now && kvctl backup verify")?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn without_memory_statistics_the_member_counts_its_own_data() -> Result<()> {
    let mut cluster = Cluster::prepare(1, &["--memory-limit=2000000"])?;
    let library = shim::compile(cluster.folder(), "status", include_str!("process_status.c"))?;
    let status_file = cluster.folder().join("status");
    // gVisor has no `RssAnon`, and a `VmRSS` that is far too high.
    fs::write(&status_file, "VmRSS:\t9000000 kB\n")?;
    cluster.members[0].set_variable("LD_PRELOAD", library.display());
    cluster.members[0].set_variable("PROCESS_STATUS", status_file.display());
    cluster.start_all().await?;
    let member = &cluster.members[0];

    member.put(&"k".repeat(1_200_000), "").await?;
    member.wait_log("the index has reached its memory limit", SHORT_DEADLINE).await?;
    ensure!(member.put("small", "").await.is_err());

    let delete = DeleteRangeRequest { key: "k".into(), range_end: "l".into(), prev_kv: false };
    member.kv().await?.delete_range(delete).await?;
    printed::at(member, "kvctl compaction now")?;
    wait::until("a put", SHORT_DEADLINE, || member.put("small", "")).await?;
    Ok(())
}
