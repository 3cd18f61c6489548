//! Random accidents and their undos, beside another client and with disturbances.
//!
//! Each seed fills `old/` and `new/` under its own prefix, makes an accident, and follows what `kvctl`
//! prints. The proxy holds each write of `kvctl`, so the seed decides what happens before it.
//! [`super::rules`] judges the resulting history. All seeds share one cluster, whose low `--max-txn-ops`
//! splits an undo of few keys.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use kvd_base::seed::{env_number, seed};
use kvd_client::pb::{AlarmMember, AlarmType};
use kvd_client::{Client, DeleteOptions, EventType, PutOptions, Span, WatchOptions};
use kvd_tests::cluster::{Cluster, LONG_ELECTION_TIMEOUT};
use kvd_tests::wait::{self, DEADLINE};
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, SliceRandom as _};
use rand::{RngExt as _, SeedableRng as _};
use rustix::process::Signal;
use serde_json::json;

use super::proxy::{HeldWrite, Proxy};
use super::rules::{Author, History, UndoRun, Write};
use crate::kvctl_scripts::Shell;

/// A value of this size ends a transaction of `cp` and `mv`.
const LARGE_VALUE_BYTES: usize = 512 << 10;
/// The most keys that `mv` can write in one transaction of this cluster.
const BATCH_KEYS_MAX: usize = 6;
/// This key is written to mark the end of a command's writes.
const MARKER: &str = "marker";
const NO_SPACE: AlarmMember = AlarmMember { member_id: 1, alarm: AlarmType::Nospace as i32 };

#[derive(Clone, Copy, Debug, PartialEq)]
enum Disturbance {
    Signal,
    LostRequest,
    LostAnswer,
    KilledLeader,
    NoSpace,
    Quota,
}

/// A killed leader is rare, because it takes the most time.
const DISTURBANCES: [(Disturbance, u32); 6] = [
    (Disturbance::Signal, 6),
    (Disturbance::LostRequest, 2),
    (Disturbance::LostAnswer, 6),
    (Disturbance::KilledLeader, 1),
    (Disturbance::NoSpace, 3),
    (Disturbance::Quota, 3),
];

#[tokio::test]
async fn undos_of_random_accidents_follow_the_rules() -> Result<()> {
    let flags = ["--unsafe-no-fsync", "--max-txn-ops=8", LONG_ELECTION_TIMEOUT];
    let shell = Shell(Cluster::start(3, &flags).await?);
    let client = Client::builder(shell.0.client_urls()).request_timeout(DEADLINE).build()?;
    let proxy = Proxy::start(shell.0.members[0].channel().await?).await?;
    let mut leases = [0; 2];
    for lease in &mut leases {
        *lease = client.lease_grant(100_000, 0).await?.id;
    }
    let mut stage = Stage { shell, client, proxy, leases, counts: BTreeMap::new() };
    let first = seed();
    let mut failed_seeds = Vec::new();
    for seed in first..first + env_number("KVD_UNDO_SEEDS").unwrap_or(20) {
        let mut trial = Trial::new(&mut stage, seed).await?;
        match trial.play().await {
            Ok(()) => println!("KVD_SEED={seed} passes"),
            Err(error) => {
                println!("KVD_SEED={seed} fails: {error:#}\n{}", trial.transcript);
                failed_seeds.push(seed);
            }
        }
        trial.clean_up().await?;
    }
    println!("{:#?}", stage.counts);
    ensure!(failed_seeds.is_empty(), "these seeds fail: {failed_seeds:?}");
    Ok(())
}

/// What all seeds share.
struct Stage {
    shell: Shell,
    client: Client,
    proxy: Proxy,
    /// The lease of the accident's keys, and a second lease.
    leases: [i64; 2],
    /// How often each author has met each disturbance.
    counts: BTreeMap<String, usize>,
}

/// One seed.
struct Trial<'s> {
    stage: &'s mut Stage,
    random: StdRng,
    prefix: String,
    /// The number of keys in `old/`.
    size: usize,
    has_leases: bool,
    /// The number of different values.
    value_count: usize,
    /// The probability that the other client writes before a write of `kvctl`.
    contention: f64,
    history: History,
    /// The last revision that `history` covers.
    revision: i64,
    other_revisions: BTreeSet<i64>,
    transcript: String,
}

impl<'s> Trial<'s> {
    async fn new(stage: &'s mut Stage, seed: u64) -> Result<Self> {
        let mut random = StdRng::seed_from_u64(seed);
        let header = stage.client.put(MARKER, "", PutOptions::new()).await?.header;
        Ok(Trial {
            stage,
            prefix: format!("{seed}/"),
            size: random.random_range(1..=9),
            has_leases: random.random_bool(0.4),
            value_count: random.random_range(1..=4),
            contention: *[0.0, 0.1, 0.4].choose(&mut random).context("a choice")?,
            history: History::default(),
            revision: header.context("a header")?.revision,
            other_revisions: BTreeSet::new(),
            transcript: String::new(),
            random,
        })
    }

    async fn play(&mut self) -> Result<()> {
        let names = ["del", "mv", "mv", "mv", "cp", "import", "apply", "txn"];
        let name = *names.choose(&mut self.random).context("a choice")?;
        self.history.is_move = name == "mv";
        let mut command = self.prepare(name).await?;
        let mut undos = Vec::new();
        for attempt in 0..3 {
            let start = self.history.writes.len();
            let (code, output) = self.run(&command, Author::Accident, attempt < 2).await?;
            if let Some(finish) = printed_after(&output, "To finish the move") {
                return self.move_back(finish, &output).await;
            }
            undos.extend(self.find_undo(name, start, code, &output)?);
            if code == Some(0) || self.random.random_bool(0.4) {
                break;
            }
            if output.contains("--overwrite") && !command.contains("--overwrite") {
                command += " --overwrite";
            }
        }
        undos.shuffle(&mut self.random);
        for undo in &undos {
            self.take_back(undo).await?;
        }
        // An undo must be safe to repeat, also after the others.
        if let Some(undo) = undos.first().filter(|_| undos.len() > 1) {
            self.take_back(undo).await?;
        }
        Ok(())
    }

    /// Writes the keys and files for the accident `name`, and returns its command.
    async fn prepare(&mut self, name: &str) -> Result<String> {
        if name == "txn" {
            return self.prepare_job().await;
        }
        let prefix = self.prefix.clone();
        let overwrites = name == "apply" || self.random.random_bool(0.5);
        let is_copy = ["cp", "mv"].contains(&name);
        if is_copy || name == "apply" {
            self.size = self.size.min(BATCH_KEYS_MAX);
        }
        // `cp` and `mv` get two transactions if a key before the last is large.
        let is_split = self.random.random_bool(0.8);
        let large = self.random.random_range(0..self.size);
        let mut records = String::new();
        for index in 0..self.size {
            let mut value = self.random_value();
            let lease = self.random_lease();
            if overwrites && self.random.random_bool(0.5) {
                let old_value =
                    if self.random.random_bool(0.4) { value.clone() } else { self.random_value() };
                let old_lease = if name == "apply" { 0 } else { self.random_lease() };
                self.put(&format!("{prefix}new/{index}"), &old_value, old_lease).await?;
            }
            if is_copy && is_split && index == large {
                value += &" ".repeat(LARGE_VALUE_BYTES);
            }
            self.put(&format!("{prefix}old/{index}"), &value, lease).await?;
            let mut record = json!({ "key": format!("{prefix}new/{index}"), "value": value });
            if name == "import" && lease != 0 {
                record["lease"] = json!(format!("{lease:x}"));
                record["ttl"] = json!(100_000);
            }
            if name == "import" || name == "apply" && (index == 0 || self.random.random_bool(0.7)) {
                records += &format!("{record}\n");
            }
        }
        fs::write(self.stage.shell.0.folder().join("keys"), records)?;
        self.read_history(Author::OtherClient).await?;
        let flag = if overwrites { " --overwrite" } else { "" };
        Ok(match name {
            "del" => format!("kvctl del --prefix {prefix}old/"),
            "import" => format!("kvctl import keys --encoding=text{flag}"),
            "apply" => {
                format!("kvctl apply keys --encoding=text --prefix={prefix}new/ --prune --yes")
            }
            _ if self.size == 1 => format!("kvctl {name} {prefix}old/0 {prefix}new/0{flag}"),
            _ => format!("kvctl {name} {prefix}old/ {prefix}new/{flag}"),
        })
    }

    /// Prepares a job that deletes `old/` and overwrites `new/`. It moves nothing, although values are equal.
    async fn prepare_job(&mut self) -> Result<String> {
        let prefix = self.prefix.clone();
        self.size = self.size.min(BATCH_KEYS_MAX);
        let mut conditions = String::new();
        let mut operations = format!("del --prefix {prefix}old/\n");
        for index in 0..self.size {
            let value = self.random_value();
            self.put(&format!("{prefix}old/{index}"), &value, 0).await?;
            self.put(&format!("{prefix}new/{index}"), "setting", 0).await?;
            conditions += &format!("version(\"{prefix}new/{index}\") > \"0\"\n");
            operations += &format!("put {prefix}new/{index} {value}\n");
        }
        fs::write(
            self.stage.shell.0.folder().join("job"),
            format!("{conditions}\n{operations}\n\n"),
        )?;
        self.read_history(Author::OtherClient).await?;
        Ok("kvctl txn <job".to_owned())
    }

    /// Few values are in use, so that unrelated keys often share one.
    fn random_value(&mut self) -> String {
        format!("value-{}", self.random.random_range(0..self.value_count))
    }

    fn random_lease(&mut self) -> i64 {
        let index = self.random.random_range(0..4);
        if self.has_leases { self.stage.leases.get(index).copied().unwrap_or(0) } else { 0 }
    }

    /// Returns the undo of a command whose writes begin at `start` in the history.
    fn find_undo(
        &mut self,
        name: &str,
        start: usize,
        code: Option<i32>,
        output: &str,
    ) -> Result<Option<String>> {
        let writes =
            self.history.writes[start..].iter().filter(|write| write.author == Author::Accident);
        let revisions: BTreeSet<_> = writes.map(|write| write.revision).collect();
        if name == "del" || name == "txn" {
            let flag = if self.random.random_bool(0.7) { " --with-leases" } else { "" };
            return Ok(revisions
                .first()
                .map(|revision| format!("kvctl revert --undo={revision}{flag}")));
        }
        let undo = printed_after(output, "To take");
        let listed = undo.map(listed_revisions).transpose()?.unwrap_or_default();
        ensure!(listed.is_subset(&revisions), "the undo lists more than {revisions:?}");
        ensure!(code != Some(0) || listed == revisions, "the undo lacks some of {revisions:?}");
        ensure!(
            undo.is_none() || !advises_compaction(output),
            "a compaction would prevent the undo"
        );
        // The runbook's form has no prefixes, and relies on a complete list.
        let is_complete = code == Some(0)
            && self.history.writes[..start].iter().all(|write| write.author == Author::OtherClient);
        Ok(undo.map(|undo| match undo.split_once(" --undo=") {
            Some((_, flags))
                if is_complete && name == "mv" && self.size > 1 && self.random.random_bool(0.2) =>
            {
                format!("kvctl revert --undo={flags}")
            }
            _ => undo.to_owned(),
        }))
    }

    /// Follows the advice of a move that has no undo.
    async fn move_back(&mut self, finish: &str, output: &str) -> Result<()> {
        ensure!(!output.contains("kvctl revert"), "the command offers an undo as well");
        let back = printed_after(output, "To move back").context("no way back")?;
        self.contention = 0.0;
        let (code, output) = self.run(finish, Author::Accident, false).await?;
        ensure!(code == Some(0) || output.contains("does not exist"), "the move does not finish");
        let (code, output) = self.run(back, Author::Accident, false).await?;
        ensure!(code == Some(0) || output.contains("does not exist"), "the keys do not move back");
        self.history.check_moved_back()
    }

    /// Runs `undo` until it succeeds. Only the first two attempts are disturbed.
    async fn take_back(&mut self, undo: &str) -> Result<()> {
        let revisions = listed_revisions(undo)?;
        let covers_leases = undo.contains("--with-leases") || undo.contains("--show-values");
        for attempt in 0..3 {
            while self.random.random_bool(self.contention * 1.5) {
                self.write_as_other_client().await?;
            }
            self.read_history(Author::OtherClient).await?;
            let start = self.history.writes.len();
            let (code, output) =
                self.run(&format!("{undo} --yes"), Author::Undo, attempt < 2).await?;
            let is_success = code == Some(0);
            let run = UndoRun {
                revisions: &revisions,
                start,
                is_success,
                covers_leases,
                output: &output,
            };
            self.history.check_undo(&run)?;
            ensure!(!advises_compaction(&output), "a compaction would prevent the undo");
            if is_success {
                return Ok(());
            }
            if output.contains("cannot be undone completely") {
                let writes = &self.history.writes[start..];
                ensure!(
                    code == Some(8) && writes.is_empty(),
                    "a refused undo has written {writes:?}"
                );
                return Ok(());
            }
        }
        bail!("the undo fails although nothing disturbs it")
    }

    /// Runs a command through the proxy, and returns its exit code and output. Unless `is_exposed`, it is
    /// neither disturbed nor raced by the other client.
    async fn run(
        &mut self,
        command: &str,
        author: Author,
        is_exposed: bool,
    ) -> Result<(Option<i32>, String)> {
        self.transcript += &format!("$ {command}\n");
        let script = format!(
            "KVCTL_ENDPOINTS={} KVCTL_COMMAND_TIMEOUT=60s exec {command}",
            self.stage.proxy.address
        );
        let name = format!("{}-{}.log", self.revision, self.transcript.len());
        let mut process = self.stage.shell.spawn(&script, &name)?;
        let mut disturbance = None;
        let status = loop {
            let write = tokio::select! {
                status = process.wait_exit(DEADLINE) => break status?,
                write = self.stage.proxy.next_write() => write?,
            };
            if !is_exposed || disturbance.is_some() {
                write.forward().await;
                continue;
            }
            if self.random.random_bool(self.contention) {
                self.write_as_other_client().await?;
            }
            if self.random.random_bool(0.75) {
                write.forward().await;
                continue;
            }
            let kind = DISTURBANCES.choose_weighted(&mut self.random, |(_, weight)| *weight)?.0;
            disturbance = Some(kind);
            self.transcript += &format!("({kind:?})\n");
            if kind == Disturbance::Signal {
                process.signal(if self.random.random() { Signal::INT } else { Signal::TERM })?;
            }
            self.disturb(kind, write).await?;
        };
        *self.stage.counts.entry(format!("{author:?}, {disturbance:?}")).or_default() += 1;
        self.transcript += &format!("{}({status})\n", process.log());
        match disturbance {
            Some(Disturbance::NoSpace) => {
                self.stage.client.alarm_disarm(&NO_SPACE).await?;
                self.wait_for_members().await?;
            }
            Some(Disturbance::Quota) => {
                drop(self.stage.shell.run(&format!("kvctl quota delete {}", self.prefix))?)
            }
            _ => {}
        }
        self.read_history(author).await?;
        Ok((status.code(), process.log()))
    }

    async fn disturb(&mut self, kind: Disturbance, write: HeldWrite) -> Result<()> {
        match kind {
            Disturbance::Signal => write.forward().await,
            Disturbance::LostRequest => drop(write),
            Disturbance::LostAnswer => write.forward_and_lose_answer().await,
            Disturbance::KilledLeader => {
                let cluster = &mut self.stage.shell.0;
                let leader = cluster.leader().await?;
                let forwarding = tokio::spawn(write.forward());
                // The delay varies how far the write gets.
                tokio::time::sleep(Duration::from_millis(self.random.random_range(0..4))).await;
                cluster.members[leader].kill()?;
                cluster.restart(leader).await?;
                forwarding.await?;
                self.wait_for_members().await?;
            }
            Disturbance::NoSpace => {
                self.stage.client.alarm_raise(&NO_SPACE).await?;
                write.forward().await;
            }
            Disturbance::Quota => {
                let keys = self.random.random_range(1..=2 * self.size);
                self.stage.shell.run(&format!("kvctl quota set {} --keys={keys}", self.prefix))?;
                write.forward().await;
            }
        }
        Ok(())
    }

    /// Waits until each member accepts writes. One that lags may not know that an alarm has ended.
    async fn wait_for_members(&self) -> Result<()> {
        for member in &self.stage.shell.0.members {
            wait::closely_until("a write", DEADLINE, || member.put("probe", "")).await?;
        }
        Ok(())
    }

    /// Sets, deletes or takes over a key that the accident may touch.
    async fn write_as_other_client(&mut self) -> Result<()> {
        let folder = if self.random.random_bool(0.6) { "old" } else { "new" };
        let key = format!("{}{folder}/{}", self.prefix, self.random.random_range(0..self.size));
        self.transcript += &format!("(another client writes {key})\n");
        if self.random.random_bool(0.2) {
            let response = self.stage.client.delete(&key, DeleteOptions::new()).await?;
            if response.deleted > 0 {
                self.other_revisions.insert(response.header.context("a header")?.revision);
            }
            return Ok(());
        }
        let value = if self.random.random() {
            self.random_value()
        } else {
            format!("theirs-{}", self.other_revisions.len())
        };
        let lease = self.random_lease();
        self.put(&key, &value, lease).await
    }

    async fn put(&mut self, key: &str, value: &str, lease: i64) -> Result<()> {
        let response = self.stage.client.put(key, value, PutOptions::new().lease(lease)).await?;
        self.other_revisions.insert(response.header.context("a header")?.revision);
        Ok(())
    }

    /// Adds the new writes to the history. Those that the other client has not made belong to `author`.
    async fn read_history(&mut self, author: Author) -> Result<()> {
        let client = &self.stage.client;
        let end =
            client.put(MARKER, "", PutOptions::new()).await?.header.context("a header")?.revision;
        let options = WatchOptions::new().span(Span::Prefix).revision(self.revision + 1);
        let mut watch = client.watch("", options).await?;
        while self.revision < end {
            for event in tokio::time::timeout(DEADLINE, watch.next()).await??.events {
                let is_put = event.r#type() == EventType::Put;
                let kv = event.kv.context("a pair")?;
                self.revision = kv.mod_revision;
                let key = String::from_utf8(kv.key.to_vec())?;
                if !key.starts_with(&self.prefix) {
                    continue;
                }
                // A large value keeps some of its spaces, which tell it from the small one.
                let value = String::from_utf8(kv.value.iter().take(12).copied().collect())?;
                let is_other = self.other_revisions.contains(&kv.mod_revision);
                let write = Write {
                    revision: kv.mod_revision,
                    author: if is_other { Author::OtherClient } else { author },
                    before: self.history.state(&key),
                    after: is_put.then_some((value, kv.lease)),
                    key,
                };
                self.transcript += &format!("  {write:?}\n");
                self.history.writes.push(write);
            }
        }
        Ok(())
    }

    async fn clean_up(self) -> Result<()> {
        let client = &self.stage.client;
        client.delete(&self.prefix, DeleteOptions::new().prefix()).await?;
        client.compact(self.revision, false).await?;
        Ok(())
    }
}

/// Returns the command in the line that begins with `start`.
pub(super) fn printed_after<'o>(output: &'o str, start: &str) -> Option<&'o str> {
    Some(output.lines().find(|line| line.starts_with(start))?.split_once(": ")?.1)
}

fn advises_compaction(output: &str) -> bool {
    output.contains("compaction")
}

fn listed_revisions(undo: &str) -> Result<BTreeSet<i64>> {
    let list =
        undo.split(' ').find_map(|word| word.strip_prefix("--undo=")).context("no --undo")?;
    let mut revisions = BTreeSet::new();
    for range in list.split(',') {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        revisions.extend(first.parse::<i64>()?..=last.parse()?);
    }
    Ok(revisions)
}
