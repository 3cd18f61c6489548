//! The manual's recovery procedures for servers, with the package's config file and authentication on.
//!
//! Commands and settings come from the pages. Only names, addresses, paths and the service's user are
//! replaced, and the test plays the part of systemd.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use kvd_tests::cluster::Cluster;
use kvd_tests::kvctl::Kvctl;
use kvd_tests::member::{Member, READY, copy_dir};
use kvd_tests::process::{self, Process};
use kvd_tests::wait::{self, DEADLINE};
use kvd_tests::{printed, programs};

const CONFIG: &str = include_str!("../../../../deploy/linux/cluster.yaml");
const BACKUP: &str = include_str!("../../../../docs/backup.md");
const MIGRATION: &str = include_str!("../../../../docs/migration.md");
const RUNBOOKS: &str = include_str!("../../../../docs/runbooks.md");
const SNAPSHOT_RESTORE: &str = "Restore a cluster from a snapshot";
/// Unlike a temporary file's random name, this one cannot contain a member's name, such as `m1`.
const KEY_FILE: &str = "/etc/kvd/backup.key";
const FILL: &str = "kvctl put app/color blue; kvctl user add root:pw; kvctl auth enable";

/// Returns the code blocks below a heading.
fn blocks<const N: usize>(page: &'static str, heading: &str) -> Result<[&'static str; N]> {
    let (_, rest) = page.split_once(&format!("# {heading}\n")).context("the heading")?;
    let section = rest.split_once("\n##").map_or(rest, |(section, _)| section);
    let blocks = section.split("```").skip(1).step_by(2);
    let blocks = Vec::from_iter(blocks.filter_map(|it| Some(it.split_once('\n')?.1)));
    blocks[..].try_into().with_context(|| format!("{blocks:?}"))
}

/// The manual's ways to recover a cluster that has lost all its data.
#[derive(Clone, Copy)]
enum Procedure {
    RestoreFrom,
    Kvutl,
    Snapshot,
}

struct Machines {
    services: Vec<Option<Process>>,
    /// Provides the ports and the folder. Its own members never run.
    site: Cluster,
}

impl Machines {
    fn prepare(count: usize) -> Result<Machines> {
        let services = (0..count).map(|_| None).collect();
        let machines = Machines { services, site: Cluster::prepare(count, &[])? };
        fs::create_dir(machines.site.folder().join("bucket"))?;
        for index in 0..count {
            let (own, common) = CONFIG.split_once("# The same on all").context("two parts")?;
            let own = own
                .replace(",http://127.0.0.1:2379", "")
                .replace("kvd1", &format!("kvd{}", index + 1))
                .replace("10.0.0.1", &format!("10.0.0.{}", index + 1));
            fs::create_dir(machines.path(index, ""))?;
            let text = machines.localize(index, &format!("{own}#{common}bcrypt-cost: 4\n"));
            fs::write(machines.path(index, "kvd.yaml"), text)?;
            fs::write(machines.localize(index, KEY_FILE), "7".repeat(64))?;
        }
        Ok(machines)
    }

    /// Starts three members with more `settings`, and adds a key and the user root.
    async fn start(settings: &str) -> Result<Machines> {
        let mut machines = Machines::prepare(3)?;
        for index in 0..3 {
            machines.set(index, settings)?;
        }
        machines.run_on_all("systemctl start kvd")?;
        machines.wait_ready(0).await?;
        machines.retry("kvctl get app/color").await?;
        machines.run(0, FILL)?;
        machines.check().await?;
        Ok(machines)
    }

    fn path(&self, index: usize, name: &str) -> PathBuf {
        self.site.folder().join(format!("machine{index}")).join(name)
    }

    fn localize(&self, index: usize, text: &str) -> String {
        let mut text = text.replace("chown -R kvd:", "chown -R $(id -u)");
        // A temporary member borrows the last machine's ports.
        if let Some(member) = self.site.members.last() {
            text = text
                .replace("127.0.0.1:12379", &member.client_address())
                .replace("127.0.0.1:12380", &member.peer_address());
        }
        for (number, member) in (1..).zip(&self.site.members) {
            text = text
                .replace(&format!("10.0.0.{number}:2379"), &member.client_address())
                .replace(&format!("10.0.0.{number}:2380"), &member.peer_address())
                .replace(&format!("m{}", number - 1), &format!("kvd{number}"));
        }
        let root = self.path(index, "").display().to_string();
        let bucket = format!("file://{}/bucket", self.site.folder().display());
        text.replace("/var/lib/", &root)
            .replace("/etc/kvd/", &root)
            .replace("s3://bucket/prod", &bucket)
    }

    /// Adds or replaces keys in a member's config file.
    fn set(&self, index: usize, settings: &str) -> Result<()> {
        let path = self.path(index, "kvd.yaml");
        let mut lines = Vec::from_iter(fs::read_to_string(&path)?.lines().map(str::to_owned));
        for setting in self.localize(index, settings).lines().map(str::trim) {
            lines.retain(|line| line.split(':').next() != setting.split(':').next());
            lines.push(setting.to_owned());
        }
        Ok(fs::write(path, lines.join("\n"))?)
    }

    fn shell(&self, index: usize, script: &str) -> Result<Command> {
        let mut command = printed::shell(&format!("exec 2>&1\n{}", self.localize(index, script)))?;
        self.site.members[index].direct_kvctl(&mut command);
        command.env("KVCTL_USER", "root:pw").current_dir(self.site.folder());
        Ok(command)
    }

    /// Runs a script on one machine, and returns both of its outputs.
    fn run(&mut self, index: usize, script: &str) -> Result<String> {
        let mut output = String::new();
        for line in script.replace("\\\n", "").lines().map(str::trim) {
            if line == "systemctl stop kvd" {
                self.services[index] = None;
            } else if line.starts_with("systemctl start") {
                let flag = self.localize(index, "--config-file=/etc/kvd/kvd.yaml");
                let service =
                    Process::start(process::kvd(&[&flag])?, &self.path(index, ""), "log")?;
                self.services[index] = Some(service);
            } else {
                output += &printed::succeed(&mut self.shell(index, line)?)?;
            }
        }
        Ok(output)
    }

    fn run_on_all(&mut self, script: &str) -> Result<String> {
        (0..self.services.len()).map(|index| self.run(index, script)).collect()
    }

    /// Runs a script on the first machine until it succeeds.
    async fn retry(&self, script: &str) -> Result<String> {
        wait::until(script, DEADLINE, || async { printed::succeed(&mut self.shell(0, script)?) })
            .await
    }

    async fn wait_ready(&mut self, index: usize) -> Result<()> {
        self.services[index].as_mut().context("a service")?.wait_log(READY, DEADLINE).await
    }

    async fn start_with(&mut self, index: usize, settings: &str) -> Result<()> {
        self.set(index, settings)?;
        self.run(index, "systemctl stop kvd\nsystemctl start kvd")?;
        self.wait_ready(index).await
    }

    fn lose(&mut self, index: usize) -> Result<()> {
        self.services[index] = None;
        Ok(fs::remove_dir_all(self.path(index, "kvd"))?)
    }

    async fn add_others(&mut self) -> Result<()> {
        let [add_second, settings, add_third] = blocks(RUNBOOKS, "Add the other members")?;
        self.retry(add_second).await?;
        self.start_with(1, settings).await?;
        self.retry(add_third).await?;
        self.start_with(2, "initial-cluster-state: existing").await
    }

    /// Waits until the backup is complete. Returns the name of its history.
    async fn back_up(&self) -> Result<String> {
        let status = self.retry("kvctl backup now -w json").await?;
        let status: serde_json::Value = serde_json::from_str(&status)?;
        Ok(status["history"].as_str().context("a history")?.to_owned())
    }

    /// Follows "Disaster recovery". If there are several histories, the first start must offer `history`.
    async fn restore_from(&mut self, history: Option<&String>) -> Result<()> {
        (0..3).try_for_each(|index| self.lose(index))?;
        let [settings] = blocks(BACKUP, "Disaster recovery")?;
        let first_start = self.start_with(0, settings).await;
        if let Some(history) = history {
            let refusal = first_start.err().context("a refusal")?.to_string();
            ensure!(refusal.contains(&format!("--restore-history={history}")), "{refusal}");
            self.start_with(0, &format!("restore-history: {history}")).await?;
        } else {
            first_start?;
        }
        self.add_others().await?;
        self.retry("kvctl doctor").await?;
        self.retry(&has_released_level()).await?;
        self.set(0, "restore-from: ''\nrestore-history: ''")
    }

    /// Follows "Restore a cluster from a snapshot", or its variant with `kvutl restore` and `backup_flags`.
    async fn restore_each(&mut self, backup_flags: Option<&str>, attempt: usize) -> Result<()> {
        let [stop, restore, start, finish] = blocks(BACKUP, SNAPSHOT_RESTORE)?;
        let mut restore = restore.trim().replace("T1510'", &format!("T151{attempt}'"));
        match backup_flags {
            Some(flags) => {
                restore = restore.replace(
                    "snapshot restore backup.db",
                    &format!("restore s3://bucket/prod {flags}"),
                );
            }
            None => drop(self.retry("kvctl snapshot save backup.db").await?),
        }
        self.run_on_all(stop)?;
        let advice = self.run(0, &restore)?;
        ensure!(
            advice.contains("as they were in the snapshot") == backup_flags.is_none(),
            "{advice}"
        );
        let flags =
            advice.lines().find_map(|line| line.strip_prefix("Restore the other members with"));
        ensure!(flags.is_some() == backup_flags.is_some(), "{advice}");
        for index in 1..3 {
            self.run(index, &format!("{restore}{}", flags.unwrap_or_default()))?;
        }
        self.run_on_all(start)?;
        self.retry(finish).await.map(drop)
    }

    /// Runs the manual's drill, with more `flags` for the restore. Returns its output.
    fn drill(&self, flags: &str) -> Result<String> {
        let [drill] = blocks(BACKUP, "Drill")?;
        let spare = Member::new("drill", &self.site.folder().join("drill"))?;
        // After a failure, the member would keep the output open, and the test would hang.
        let script = format!("trap '[ $? = 0 ] || kill $!' EXIT\n{drill}")
            .replace("restore s3://bucket/prod", &format!("restore s3://bucket/prod {flags}"))
            .replace("127.0.0.1:12379", &spare.client_address())
            .replace("127.0.0.1:12380", &spare.peer_address());
        printed::succeed(self.shell(0, &script)?.env_remove("KVCTL_ENDPOINTS"))
    }

    /// Recovers a lost member's writes, from its snapshot and then from a copy of its directory.
    async fn copy_missed_keys(&mut self, index: usize) -> Result<()> {
        let [restore, copy, start, import] = blocks(RUNBOOKS, "A lost member returns")?;
        for (log, prepare) in [("restored", restore), ("copied", copy)] {
            self.run(index, prepare)?;
            let command = self.shell(index, &format!("exec {start}"))?;
            let mut temporary = Process::start(command, self.site.folder(), log)?;
            temporary.wait_log(READY, DEADLINE).await?;
            self.retry(import).await?;
        }
        Ok(())
    }

    /// Checks that every member has the key, knows all members, and refuses a stranger.
    async fn check(&mut self) -> Result<()> {
        for index in 0..self.services.len() {
            self.wait_ready(index).await?;
            let member = &self.site.members[index];
            let url = member.client_url();
            let text = self.retry(&format!("kvctl --endpoints={url} get app/color")).await?;
            ensure!(text == "app/color\nblue\n", "{text}");
            let list = self.retry(&format!("kvctl --endpoints={url} member list")).await?;
            ensure!(list.lines().count() == self.services.len(), "{list}");
            let refusal = Kvctl::patient(member).fail("get app/color")?;
            ensure!(refusal.contains("user name is empty"), "{refusal}");
        }
        Ok(())
    }
}

/// Returns a command that succeeds once the cluster has the last release's protocol level.
fn has_released_level() -> String {
    let level = kvd_api::PREVIOUS_PROTOCOL_LEVEL;
    format!("kvctl upgrade status -w json | grep '\"protocol_level\": *{level}'")
}

#[tokio::test]
async fn a_snapshot_is_restored_after_a_quorum_loss_has_made_the_files_differ() -> Result<()> {
    let mut machines = Machines::start("").await?;
    machines.run(0, "systemctl stop kvd")?;
    machines.retry("kvctl --endpoints=10.0.0.2:2379 put app/missed 1").await?;
    machines.run(1, "systemctl stop kvd")?;
    machines.lose(2)?;
    let [_, force] = blocks(RUNBOOKS, "Two of three members are lost")?;
    machines.start_with(0, force).await?;
    machines.retry("kvctl get app/missed --fail-if-missing 2>&1 | grep found").await?;
    machines.copy_missed_keys(1).await?;
    machines.retry("kvctl get app/missed --fail-if-missing").await?;
    machines.add_others().await?;
    machines.start_with(0, "force-new-cluster: no\nforce-bump-revision: 0").await?;
    machines.check().await?;

    machines.retry("kvctl snapshot save backup.db").await?;
    machines.retry("kvctl put app/color red").await?;
    let [stop, restore, start, finish] = blocks(BACKUP, SNAPSHOT_RESTORE)?;
    machines.run_on_all(stop)?;
    // This member has new disks.
    machines.run(2, "mkdir -p /var/lib/kvd/lost+found /var/lib/wal/lost+found")?;
    machines.set(2, "wal-dir: /var/lib/wal\nstorage-engine: sled")?;
    let advice = machines.run_on_all(restore)?;
    ensure!(advice.contains(&machines.localize(1, "kvd2 is in /var/lib/kvd.")), "{advice}");
    ensure!(!advice.contains("force-new-cluster"), "{advice}");
    ensure!(!advice.contains("finalize"), "{advice}");
    ensure!(advice.contains("`chown -R kvd: ") == rustix::process::geteuid().is_root(), "{advice}");
    machines.run_on_all(start)?;
    machines.retry(finish).await?;
    machines.retry(&has_released_level()).await?;
    machines.retry("kvctl get app/color --rev=1000000000 2>&1 | grep compacted").await?;
    machines.check().await
}

#[tokio::test]
async fn each_procedure_recovers_twice_and_the_drill_works_after_each() -> Result<()> {
    let key_flag = format!("--backup-key-file={KEY_FILE}");
    let settings = format!(
        "backup-to: s3://bucket/prod\nbackup-interval: 200ms\nbackup-key-file: {KEY_FILE}\nstrict-reconfig-check: false"
    );
    let mut machines = Machines::start(&settings).await?;
    let procedures = [Procedure::RestoreFrom, Procedure::Kvutl, Procedure::Snapshot];
    for (round, procedure) in
        procedures.into_iter().flat_map(|procedure| [procedure; 2]).enumerate()
    {
        let key = format!("app/round{round}");
        machines.retry(&format!("kvctl put {key} 1")).await?;
        let history = machines.back_up().await?;
        match procedure {
            Procedure::RestoreFrom => {
                machines.restore_from((round > 0).then_some(&history)).await?
            }
            Procedure::Kvutl => {
                machines
                    .restore_each(Some(&format!("{key_flag} --history={history}")), round)
                    .await?
            }
            Procedure::Snapshot => machines.restore_each(None, round).await?,
        }
        machines.check().await?;
        machines.retry(&format!("kvctl get {key} --fail-if-missing")).await?;
        let history = machines.back_up().await?;
        let keys = machines.drill(&format!("{key_flag} --history={history}"))?;
        ensure!(keys.contains(&key), "{keys}");
    }

    machines.lose(2)?;
    let [replace] = blocks(RUNBOOKS, "A member is damaged")?;
    let advice = machines.retry(&format!("set +e\n{replace}")).await?;
    machines
        .start_with(2, advice.split_once("in the file instead:").context("settings")?.1)
        .await?;
    machines.check().await
}

#[tokio::test]
async fn separate_clusters_become_one() -> Result<()> {
    let mut machines = Machines::prepare(3)?;
    let list = CONFIG.lines().find(|it| it.starts_with("initial-cluster:")).context("the list")?;
    for (index, number) in (1..=3).enumerate() {
        let alone = format!("initial-cluster: kvd{number}=http://10.0.0.{number}:2380");
        machines.start_with(index, &alone).await?;
        machines.run(index, if index == 1 { FILL } else { "kvctl put app/color red" })?;
        machines.set(index, list)?;
    }
    let (_, steps) = RUNBOOKS.split_once("# The members form separate").context("the heading")?;
    let save = printed::command(steps, "kvctl --endpoints")?;
    machines.retry(&save.replace("URL", "10.0.0.2:2379").replace("FILE", "backup.db")).await?;
    let [stop, restore, start, finish] = blocks(BACKUP, SNAPSHOT_RESTORE)?;
    for step in [stop, restore, start] {
        machines.run_on_all(step)?;
    }
    machines.retry(finish).await?;
    machines.check().await
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_stopped_etcd_is_migrated() -> Result<()> {
    let mut etcd =
        Cluster::start_program(Some(&programs::etcd()?), 1, &["--bcrypt-cost=4"]).await?;
    printed::at(&etcd.members[0], FILL)?;
    etcd.members[0].kill()?;
    let mut machines = Machines::prepare(1)?;
    machines.set(0, "initial-cluster: kvd1=http://10.0.0.1:2380")?;
    copy_dir(&etcd.members[0].data_dir(), &machines.path(0, "etcd"))?;
    let [migrate] = blocks(MIGRATION, "Move from a stopped etcd")?;
    machines.run(0, migrate)?;
    machines.retry(&has_released_level()).await?;
    machines.check().await
}

#[test]
fn a_restore_that_would_miss_the_member_is_refused() -> Result<()> {
    let mut machines = Machines::prepare(1)?;
    let list = "--initial-cluster=kvd1=http://10.0.0.1:2380";
    let token = "--initial-cluster-token=a#1";
    machines.run(0, "mkdir -p /var/lib/kvd/member")?;
    for (flags, error) in [
        (list.to_owned(), "pass the same --initial-cluster and --initial-cluster-token"),
        (token.to_owned(), "pass the same --initial-cluster and --initial-cluster-token"),
        (format!("{list} {token} --data-dir=other"), "edit the file"),
        (format!("{token} --initial-cluster=other=http://a:1"), "is not in --initial-cluster"),
        (format!("{token} --initial-cluster=kvd1=http://a:1"), "correct one of them"),
        (format!("{list} {token} --config-file=/dev/null"), "contains no settings"),
        (format!("{list} {token}"), "move the directory's contents aside"),
    ] {
        let line =
            format!("! kvutl snapshot restore backup.db --config-file=/etc/kvd/kvd.yaml {flags}");
        let text = machines.run(0, &line)?;
        ensure!(text.contains(error), "{flags}: {text}");
    }
    Ok(())
}
