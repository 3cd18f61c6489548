//! Thirteen months in the life of a cluster that nobody looks after.
//!
//! Three members have users, TLS, compaction, a backup and the audit log. Each step moves the clocks of the
//! members, the bucket and the tools by half a day, and makes a few calls of each kind. Only the wall clock
//! moves, so timers that measure durations, such as the compaction's, are shortened instead.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use kvd_base::clock::unix_seconds;
use kvd_base::seed::env_number;
use kvd_tests::cluster::Cluster;
use kvd_tests::member::Member;
use kvd_tests::pki::Issued;
use kvd_tests::secure::Identity;
use kvd_tests::wait::{self, DEADLINE};
use kvd_tests::{printed, process};
use serde_json::Value;

use super::bucket::Bucket;
use super::clocks::Clock;
use super::{URL, read};

const STEP_SECONDS: i64 = 12 * 3600;
const STEPS_PER_MONTH: i64 = 60;
const MONTHS: i64 = 13;
const ARGUMENTS: [&str; 9] = [
    "--backup-to",
    URL,
    "--backup-interval=200ms",
    "--auto-compaction-retention=20s",
    "--audit-log-level=metadata",
    "--bcrypt-cost=4",
    "--client-cert-auth",
    "--peer-auto-tls",
    "--snapshot-count=200",
];
/// The runbooks of the findings that a busy machine causes.
const LOAD_FINDINGS: [&str; 2] = ["#network_latency", "#disk_latency"];
/// The calls of a step. `$STEP` is its number.
const CALLS: &str = r#"
    kvctl put step "$STEP"
    kvctl --user=app:secret put "app/$STEP" value
    kvctl --user=app:secret del "app/$((STEP - 1))"
    kvctl get app/ --prefix
    printf 'version("step") > "0"\n\nput txn yes\n\n\n' | kvctl txn
    kvctl put leased value --lease="$(kvctl lease grant 2 | cut -d' ' -f2)"
    kvctl lock mutex true
"#;

struct Year {
    cluster: Cluster,
    bucket: Bucket,
    clock: Clock,
}

/// What must stay level after the second month.
#[derive(Clone, Copy, Debug)]
struct Usage {
    memory_mib: u64,
    descriptors: usize,
    files: usize,
    objects: usize,
}

impl Year {
    async fn start() -> Result<Year> {
        let bucket = Bucket::start().await?;
        let mut cluster = Cluster::prepare_with_tls(3, &ARGUMENTS, (true, true))?;
        let issue = "kvctl certs user root --days=500; kvctl certs member all 127.0.0.1 --days=500";
        printed::succeed(printed::shell(issue)?.current_dir(cluster.folder()))?;
        let certs = cluster.folder().join("certs");
        let load = |name: &str| fs::read_to_string(certs.join(name));
        let root = Issued { cert: load("root.crt")?, key: load("root.key")? };
        for member in &mut cluster.members {
            let folder = certs.display();
            member.add_arguments(&[
                &format!("--cert-file={folder}/all.crt"),
                &format!("--key-file={folder}/all.key"),
                &format!("--trusted-ca-file={folder}/ca.crt"),
            ]);
            member.set_identity(Identity::new(&load("ca.crt")?, Some(&root))?);
            member.set_certs(certs.clone());
            bucket.give_to(member);
        }
        let clock = Clock::give_to(&mut cluster)?;
        cluster.start_all().await?;
        let year = Year { cluster, bucket, clock };
        let add_users = "
            kvctl user add root:secret; kvctl user grant-role root root
            kvctl role add app; kvctl role grant-permission app readwrite app/ --prefix
            kvctl user add app:secret; kvctl user grant-role app app; kvctl auth enable";
        printed::succeed(&mut year.shell(0, add_users)?)?;
        Ok(year)
    }

    /// Returns a shell with the moved clock, in which kvctl calls a different member in each step.
    fn shell(&self, step: i64, lines: &str) -> Result<Command> {
        let mut command = printed::shell(lines)?;
        self.cluster.members[usize::try_from(step % 3)?].direct_kvctl(&mut command);
        command.envs(self.clock.variables()).envs(self.bucket.variables());
        command.env("STEP", step.to_string()).current_dir(self.cluster.folder());
        Ok(command)
    }

    /// Moves the clocks, makes the calls, and waits until the backup has them.
    async fn run_step(&self, step: i64) -> Result<()> {
        self.bucket.set_ahead(Duration::from_secs((step * STEP_SECONDS).unsigned_abs()));
        self.clock.set_ahead(step * STEP_SECONDS)?;
        printed::succeed(&mut self.shell(step, CALLS)?)?;
        wait::until("the backup", DEADLINE, || async {
            let status = printed::succeed(&mut self.shell(step, "kvctl backup status -w json")?)?;
            ensure!(serde_json::from_str::<Value>(&status)?["is_complete"] == true, "{status}");
            Ok(())
        })
        .await
    }

    /// Waits until `doctor` finds nothing but [`LOAD_FINDINGS`]. A jump of the clocks can briefly look
    /// like an old backup.
    async fn wait_healthy(&self, step: i64) -> Result<()> {
        wait::until(&format!("a good report on day {}", step / 2), DEADLINE, || async {
            let output = process::run_with(&mut self.shell(step, "kvctl doctor -w json")?, "")?;
            let findings = String::from_utf8_lossy(&output.stdout);
            let is_expected = |line: &str| LOAD_FINDINGS.iter().any(|name| line.contains(name));
            let has_only_expected = !findings.is_empty() && findings.lines().all(is_expected);
            ensure!(output.status.success() || has_only_expected, "{output:?}");
            Ok(())
        })
        .await
    }

    /// Returns the highest usage among the members.
    fn usage(&self) -> Result<Usage> {
        let objects = self.bucket.names().len();
        let mut usage = Usage { memory_mib: 0, descriptors: 0, files: 0, objects };
        for member in &self.cluster.members {
            usage.memory_mib = usage.memory_mib.max(member.peak_memory()? >> 20);
            usage.descriptors = usage.descriptors.max(count_descriptors(member)?);
            usage.files = usage.files.max(count_files(&member.data_dir())?);
        }
        Ok(usage)
    }
}

fn count_descriptors(member: &Member) -> Result<usize> {
    let pid = member.pid().context("the member does not run")?;
    Ok(fs::read_dir(format!("/proc/{pid}/fd"))?.count())
}

fn count_files(folder: &Path) -> Result<usize> {
    let mut count = 0;
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        count += if path.is_dir() { count_files(&path)? } else { 1 };
    }
    Ok(count)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes a quarter of an hour: make year"]
async fn a_cluster_that_is_left_alone_for_a_year_stays_healthy() -> Result<()> {
    let year = Year::start().await?;
    let last_step = env_number("KVD_MONTHS").map_or(MONTHS, u64::cast_signed) * STEPS_PER_MONTH;
    let restored_step = last_step - 20;
    let mut restored_time = 0;
    let mut level = None;
    for step in 1..=last_step {
        year.run_step(step).await?;
        if step == restored_step {
            restored_time = unix_seconds() + step * STEP_SECONDS + 3600;
        }
        if step % 10 == 0 {
            year.wait_healthy(step).await?;
        }
        if step % STEPS_PER_MONTH != 0 || step == STEPS_PER_MONTH {
            continue;
        }
        let usage = year.usage()?;
        println!("month {}: {usage:?}", step / STEPS_PER_MONTH);
        let level = *level.get_or_insert(usage);
        let is_level = usage.memory_mib <= level.memory_mib + 16
            && usage.descriptors <= level.descriptors + 10
            && usage.files <= level.files + 5
            && usage.objects <= level.objects * 3;
        ensure!(is_level, "{level:?} after two months, and {usage:?} on day {}", step / 2);
    }
    let restore = format!("kvutl restore {URL} --at=@{restored_time} --data-dir=restored");
    printed::succeed(&mut year.shell(last_step, &restore)?)?;
    let (_, value) = read(&year.cluster.folder().join("restored"), "step")?;
    ensure!(value == Some(restored_step.to_string()), "{value:?}");
    Ok(())
}
