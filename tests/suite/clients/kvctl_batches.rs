//! `diff` and `revert` read many keys in few requests, within the server's limits.

use std::fs;
use std::io::Read as _;
use std::path::Path;
use std::process::Stdio;

use anyhow::{Context, Result, ensure};
use kvd_client::{Client, Op, PutOptions, Txn};
use kvd_tests::cluster::Cluster;
use kvd_tests::kvctl::Kvctl;
use kvd_tests::wait::DEADLINE;
use kvd_tests::{http, test_on_kvd_and_etcd};

use crate::kvctl_scripts::Shell;

/// Sets `count` keys under `app/` to `value`, with `txn_keys` in each transaction. Returns the last revision.
async fn fill(shell: &Shell, count: usize, txn_keys: usize, value: &str) -> Result<i64> {
    let client = Client::builder(shell.0.client_urls()).request_timeout(DEADLINE).build()?;
    let puts: Vec<_> = (0..count)
        .map(|index| {
            Op::put(format!("app/{index:05}"), format!("{value}{index}"), PutOptions::new())
        })
        .collect();
    let mut revision = 0;
    for part in puts.chunks(txn_keys) {
        let response = client.txn(Txn::new().and_then(part.to_vec())).await?;
        revision = response.header.context("a header")?.revision;
    }
    Ok(revision)
}

fn count_requests(shell: &Shell) -> Result<f64> {
    let metrics = http::get(&shell.0.members[0].client_address(), "/metrics")?.body;
    let lines = metrics.lines().filter(|line| line.starts_with("grpc_server_started_total"));
    lines.map(|line| Ok(line.rsplit(' ').next().context("a value")?.parse::<f64>()?)).sum()
}

/// Returns the peak memory of a command whose output is too long for a pipe, in KiB.
fn peak_memory(shell: &Shell, line: &str) -> Result<u64> {
    let mut command = Kvctl::patient(&shell.0.members[0]).command(line)?;
    let mut process = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    process.stdout.as_mut().context("a pipe")?.read_exact(&mut [0])?;
    let status = fs::read_to_string(format!("/proc/{}/status", process.id()))?;
    ensure!(process.wait_with_output()?.status.success());
    let peak = status.split_once("VmHWM:").and_then(|(_, rest)| rest.split_whitespace().next());
    Ok(peak.context("no peak")?.parse()?)
}

#[tokio::test]
async fn a_diff_and_an_undo_need_few_requests_and_little_memory() -> Result<()> {
    let shell = Shell(Cluster::start(1, &["--unsafe-no-fsync"]).await?);
    let old = fill(&shell, 3000, 100, &"a".repeat(50)).await?;
    let new = fill(&shell, 3000, 100, &"b".repeat(50)).await?;
    let get = peak_memory(&shell, "get app/ --prefix")?;
    let diff = peak_memory(&shell, &format!("diff app/ --from={old}"))?;
    ensure!(diff < get + (15 << 10), "diff needs {diff} KiB, and get {get}");
    for (line, text) in [
        (format!("diff app/ --from={old}"), "3000 changed"),
        (format!("revert app/ --undo={},{}-{new} --yes", old + 1, old + 3), "reverted 2900 keys"),
    ] {
        let before = count_requests(&shell)?;
        shell.expect(&format!("kvctl {line} --command-timeout=60s"), 0, text)?;
        let count = count_requests(&shell)? - before;
        ensure!(count < 150.0, "{line} made {count} requests");
    }
    Ok(())
}

test_on_kvd_and_etcd!(a_tenant_reverts_large_and_small_values_under_a_low_limit);
async fn a_tenant_reverts_large_and_small_values_under_a_low_limit(
    program: Option<&Path>,
) -> Result<()> {
    let flags = ["--max-txn-ops=3", "--bcrypt-cost=4"];
    let shell = Shell(Cluster::start_program(program, 1, &flags).await?);
    fill(&shell, 60, 3, "old").await?;
    let old = fill(&shell, 6, 1, &"x".repeat(1 << 20)).await?;
    let before = shell.run("kvctl get app/ --prefix")?;
    let new = fill(&shell, 70, 3, "new").await?;
    shell.run(
        "kvctl user add root:pw; kvctl user grant-role root root; kvctl user add ann:pw; kvctl role add app
         kvctl role grant-permission app readwrite app/ --prefix; kvctl user grant-role ann app
         kvctl auth enable",
    )?;
    let kvctl = "kvctl --user=ann:pw --command-timeout=60s";
    let diff =
        shell.expect(&format!("{kvctl} diff app/ --from={old}"), 0, "0 removed, 60 changed")?;
    ensure!(diff.contains("~ app/00059\n  old59 -> new59\n+ app/00060 = new60\n"), "{diff}");
    shell.run(&format!("{kvctl} revert app/ --to={old} --until={new} --yes"))?;
    ensure!(shell.run(&format!("{kvctl} get app/ --prefix"))? == before);
    Ok(())
}

test_on_kvd_and_etcd!(a_diff_reads_a_store_that_is_above_its_quota);
async fn a_diff_reads_a_store_that_is_above_its_quota(program: Option<&Path>) -> Result<()> {
    let mut shell = Shell(Cluster::start_program(program, 1, &[]).await?);
    let old = fill(&shell, 40, 40, &"a".repeat(20_000)).await?;
    fill(&shell, 40, 40, "b").await?;
    shell.0.members[0].terminate(DEADLINE).await?;
    shell.0.members[0].add_arguments(&["--quota-backend-bytes=100000"]);
    shell.0.spawn(0)?;
    let diff = format!("kvctl diff app/ --from={old} --command-timeout=60s --dial-timeout=60s");
    kvd_tests::wait::until("a diff", DEADLINE, || async { shell.expect(&diff, 0, "40 changed") })
        .await?;
    shell.expect("kvctl put app/more 1", 1, "database space exceeded")?;
    Ok(())
}
