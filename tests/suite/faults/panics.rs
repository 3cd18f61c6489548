//! A panic leaves its message, thread and backtrace in the log, and fails a test that has not declared it.

use std::fs;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use kvd_tests::cluster::Cluster;
use kvd_tests::kvctl::Kvctl;
use kvd_tests::panics::CheckedOutput;
use kvd_tests::process::{self, Process};
use kvd_tests::wait::{self, DEADLINE};
use kvd_tests::{http, shim};
use serde_json::Value;

/// Part of the message of the panic that `bad_date.c` causes.
const BAD_DATE: &str = "Invalid argument";
const BACKTRACE: &str = "backtrace of the first panic";

/// Prepares a member that panics whenever the returned file is created.
fn prepare(flags: &[&str]) -> Result<(Cluster, PathBuf)> {
    let mut cluster = Cluster::prepare(1, flags)?;
    let library = shim::compile(cluster.folder(), "date", include_str!("bad_date.c"))?;
    let trigger = cluster.folder().join("trigger");
    cluster.members[0].set_variable("LD_PRELOAD", library.display());
    cluster.members[0].set_variable("BAD_DATE", trigger.display());
    Ok((cluster, trigger))
}

/// Starts a member whose main thread panics at its first log line, and returns it when it has exited.
async fn crash_at_start(flags: &[&str]) -> Result<Cluster> {
    let (mut cluster, trigger) = prepare(flags)?;
    fs::write(trigger, "")?;
    cluster.spawn(0)?;
    ensure!(!cluster.members[0].wait_exit(DEADLINE).await?.success());
    Ok(cluster)
}

fn lines_with(log: &str, text: &str) -> Result<Vec<Value>> {
    log.lines().filter(|it| it.contains(text)).map(|it| Ok(serde_json::from_str(it)?)).collect()
}

/// Returns the message with which `work` fails the test.
fn failure_of<T>(work: impl FnOnce() -> T) -> Result<String> {
    let panic = catch_unwind(AssertUnwindSafe(work)).err().context("the test has passed")?;
    panic.downcast_ref::<String>().cloned().context("a message")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_exits_logs_the_panic_and_then_its_backtrace() -> Result<()> {
    let mut cluster = crash_at_start(&[]).await?;
    let member = &mut cluster.members[0];
    member.allow_panics(&[BAD_DATE]);
    let lines = lines_with(&member.log(), "panic:")?;
    let [panic, backtrace] = &lines[..] else { anyhow::bail!("{lines:?}") };
    ensure!(panic["msg"].to_string().contains(BAD_DATE) && panic["thread"] == "main", "{panic}");
    let frames = backtrace["stacktrace"].as_str().context("frames")?;
    ensure!(frames.contains("kvd::main") && !frames.contains("logging::panics"), "{frames}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_first_panic_gets_a_backtrace() -> Result<()> {
    let (mut cluster, trigger) = prepare(&[])?;
    cluster.members[0].allow_panics(&[BAD_DATE]);
    cluster.start_all().await?;
    let member = &mut cluster.members[0];
    wait::until("two panics", DEADLINE, || async {
        fs::write(&trigger, "")?;
        // The request reads the date, so it may fail.
        drop(http::get(&member.client_address(), "/v1/conditions"));
        ensure!(lines_with(&member.log(), "\"panic: ")?.len() >= 2, "{}", member.log());
        Ok(())
    })
    .await?;
    member.terminate(DEADLINE).await?;
    assert_eq!(lines_with(&member.log(), BACKTRACE)?.len(), 1, "{}", member.log());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_near_its_memory_limit_omits_the_backtrace() -> Result<()> {
    let mut cluster = crash_at_start(&["--memory-limit=30000000"]).await?;
    let member = &mut cluster.members[0];
    member.allow_panics(&[BAD_DATE]);
    let log = member.log();
    ensure!(log.contains("too close to the memory limit") && !log.contains(BACKTRACE), "{log}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_undeclared_panic_fails_the_test_in_either_log_format() -> Result<()> {
    for format in ["json", "console"] {
        let cluster = crash_at_start(&[&format!("--log-format={format}")]).await?;
        let failure = failure_of(|| drop(cluster))?;
        ensure!(failure.contains(BAD_DATE) && failure.contains("kvd::main"), "{failure}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_panic_of_any_other_process_fails_the_test() -> Result<()> {
    let (cluster, trigger) = prepare(&[])?;
    let make_panic = |mut command: Command| {
        fs::write(&trigger, "")?;
        command.env("LD_PRELOAD", cluster.folder().join("date.so")).env("BAD_DATE", &trigger);
        anyhow::Ok(command)
    };
    let kvd = make_panic(process::kvd(&["--election-timeout=1"])?)?;
    let mut process = Process::start(kvd, cluster.folder(), "log")?;
    process.wait_exit(DEADLINE).await?;
    ensure!(failure_of(|| drop(process))?.contains(BAD_DATE));

    let mut kvctl = make_panic(Kvctl::of(&cluster.members[0]).command("get k --at=1s")?)?;
    ensure!(failure_of(|| kvctl.checked_output())?.contains(BAD_DATE));
    Ok(())
}
