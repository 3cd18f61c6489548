//! Every library sees each event of a demanding watch exactly once, however it parses the responses.
//!
//! Four concurrent writers create 1,000 keys, a 1 MB value replaces another, and one call deletes the 1,000
//! keys. The watch then stops, misses 1,000 events, and resumes at another member.
//!
//! Each library has a small program, a *watcher*. It connects to the loopback port `KVD_PORT`, and watches
//! the prefix `w/` with `prev_kv` from the revision `KVD_REVISION`. It never retries. For each event it
//! prints `TYPE,REVISION,KEY,VALUE,PREVIOUS_VALUE`, which the test compares with its own writes.

use std::collections::BTreeMap;
use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use futures_util::future::try_join_all;
use kvd_client::{Client, DeleteOptions, PutOptions};
use kvd_tests::cluster::{Cluster, LONG_ELECTION_TIMEOUT};
use kvd_tests::member::Member;
use kvd_tests::printed;
use kvd_tests::process::Process;
use kvd_tests::wait::DEADLINE;

use crate::install;
use crate::logins::holders::{PATIENCE, shell};

const WRITERS: usize = 4;
const KEYS: usize = 1000;
const LARGE_VALUE_BYTES: usize = 1_000_000;

/// A library's watcher. Its shell commands run in an empty folder, and `$SOURCES` is the suite's folder.
pub struct Watcher {
    pub name: &'static str,
    pub install: &'static str,
    pub run: &'static str,
}

const WATCHERS: [Watcher; 7] = [
    Watcher {
        name: "clientv3",
        install: r#"go build -C "$SOURCES/go/watcher" -buildvcs=false -o "$PWD/watcher""#,
        run: "./watcher",
    },
    Watcher {
        name: "jetcd",
        install: install::JETCD,
        run: r#"java -XX:TieredStopAtLevel=1 -cp "$(cat classpath)" "$SOURCES/java/Watcher.java""#,
    },
    Watcher {
        name: "python-etcd3",
        install: install::PYTHON_ETCD3,
        run: r#"env PYTHONPATH=. python3 "$SOURCES/python/watcher_etcd3.py""#,
    },
    Watcher {
        name: "etcd3gw",
        install: install::ETCD3GW,
        run: r#"env PYTHONPATH=. python3 "$SOURCES/python/watcher_etcd3gw.py""#,
    },
    Watcher { name: "node-etcd3", install: install::NODE_ETCD3, run: "node watcher.mjs" },
    Watcher {
        name: "curl",
        install: "curl --version; jq --version",
        run: r#"bash "$SOURCES/shell/watcher.sh" curl"#,
    },
    Watcher {
        name: "etcdctl",
        install: "jq --version",
        run: r#"bash "$SOURCES/shell/watcher.sh" etcdctl"#,
    },
];

/// The lines that a watcher must print, by revision and key.
type Events = BTreeMap<(i64, String), String>;

async fn put(client: &Client, key: &str, value: &str, previous: &str) -> Result<Events> {
    let response = client.put(key, value, PutOptions::new()).await?;
    let revision = response.header.context("a header")?.revision;
    let line = format!("PUT,{revision},{key},{value},{previous}");
    Ok(Events::from([((revision, key.to_owned()), line)]))
}

fn small_pair(number: usize) -> (String, String) {
    (format!("w/small/{number}"), format!("{number:v<100}"))
}

async fn create_keys(client: &Client) -> Result<Events> {
    let writers = (0..WRITERS).map(|writer| async move {
        let mut events = Events::new();
        for (key, value) in (writer..KEYS).step_by(WRITERS).map(small_pair) {
            events.extend(put(client, &key, &value, "").await?);
        }
        anyhow::Ok(events)
    });
    Ok(try_join_all(writers).await?.into_iter().flatten().collect())
}

async fn delete_keys(client: &Client) -> Result<Events> {
    let response = client.delete("w/small/", DeleteOptions::new().prefix()).await?;
    let revision = response.header.context("a header")?.revision;
    let events = (0..KEYS)
        .map(small_pair)
        .map(|(key, value)| ((revision, key.clone()), format!("DELETE,{revision},{key},,{value}")));
    Ok(events.collect())
}

/// One process for each watcher. A watcher that fails is stopped and the others continue, so that one run
/// reports every library.
struct Running {
    processes: Vec<(&'static str, Process)>,
    expected: Vec<String>,
    failures: Vec<String>,
}

impl Running {
    /// Starts the watchers at `member`, from the first of `events`.
    fn start(
        watchers: &[Watcher],
        cluster: &Cluster,
        member: &Member,
        events: &Events,
    ) -> Result<Running> {
        let (revision, _) = events.keys().next().context("an event")?;
        let mut processes = Vec::new();
        for watcher in watchers {
            // Some libraries reconnect forever, so they need a limit in case the test is killed.
            let mut command = shell(&format!("exec timeout 30m {}", watcher.run));
            command.env("KVD_PORT", port(member)?).env("KVD_REVISION", revision.to_string());
            let folder = cluster.folder().join(watcher.name);
            let log = format!("from-{revision}.log");
            processes.push((watcher.name, Process::start(command, &folder, &log)?));
        }
        Ok(Running { processes, expected: Vec::new(), failures: Vec::new() })
    }

    /// Waits until every watcher has printed exactly the earlier events and then `events`.
    async fn expect(&mut self, step: &str, events: Events) {
        self.expected.extend(events.into_values());
        let end = Instant::now() + PATIENCE;
        for (name, mut process) in std::mem::take(&mut self.processes) {
            match wait_for_events(&mut process, &self.expected, end).await {
                Ok(()) => self.processes.push((name, process)),
                Err(error) => self.failures.push(format!("{name} at {step:?}: {error}")),
            }
        }
    }

    /// Stops the watchers, and returns their failures.
    fn stop(self) -> Vec<String> {
        self.failures
    }
}

/// Returns the member's client port.
pub fn port(member: &Member) -> Result<String> {
    Ok(member.client_address().rsplit_once(':').context("a port")?.1.to_owned())
}

async fn wait_for_events(process: &mut Process, expected: &[String], end: Instant) -> Result<()> {
    loop {
        let has_exited = process.wait_exit(Duration::ZERO).await.is_ok();
        let log = process.log();
        let (events, messages): (Vec<&str>, Vec<&str>) = log
            .split_inclusive('\n')
            .filter_map(|line| line.strip_suffix('\n'))
            .partition(|line| line.starts_with("PUT,") || line.starts_with("DELETE,"));
        for (index, event) in events.iter().enumerate() {
            let wanted = expected.get(index).map_or("nothing", String::as_str);
            ensure!(*event == wanted, "event {index} is {event:.200} instead of {wanted:.200}");
        }
        if events.len() == expected.len() {
            return Ok(());
        }
        if has_exited || Instant::now() >= end {
            let messages = messages.join("\n");
            bail!("it saw {} of {} events\n{messages:.5000}", events.len(), expected.len());
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

/// Runs the scenario on three members, with all `watchers` at once.
pub async fn check(watchers: &[Watcher]) -> Result<()> {
    let mut cluster = Cluster::prepare(3, &[LONG_ELECTION_TIMEOUT])?;
    for watcher in watchers {
        let folder = cluster.folder().join(watcher.name);
        fs::create_dir(&folder)?;
        printed::succeed(shell(watcher.install).current_dir(folder))?;
    }
    cluster.start_all().await?;
    let client = Client::builder(cluster.client_urls()).request_timeout(DEADLINE).build()?;

    let first = put(&client, "w/first", "1", "").await?;
    let mut live = Running::start(watchers, &cluster, &cluster.members[0], &first)?;
    live.expect("the start", first).await;
    live.expect("concurrent writers", create_keys(&client).await?).await;
    let [old, new] = ["a", "b"].map(|letter| letter.repeat(LARGE_VALUE_BYTES));
    live.expect("a large value", put(&client, "w/large", &old, "").await?).await;
    live.expect("a large previous value", put(&client, "w/large", &new, &old).await?).await;
    live.expect("the deletions", delete_keys(&client).await?).await;
    // A repeated event would come before this one.
    live.expect("after the deletions", put(&client, "w/last", "1", "").await?).await;
    let mut failures = live.stop();

    let missed = create_keys(&client).await?;
    let mut resumed = Running::start(watchers, &cluster, &cluster.members[1], &missed)?;
    resumed.expect("the resumption", missed).await;
    resumed.expect("after the resumption", put(&client, "w/last", "2", "1").await?).await;
    failures.extend(resumed.stop());
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs programs beside Rust: make foreign"]
async fn every_library_sees_each_event_once() -> Result<()> {
    check(&WATCHERS).await
}

/// CI skips this test by its name, because the crate compiles a second gRPC stack.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs programs beside Rust: make foreign"]
async fn etcd_client_works_as_a_watcher() -> Result<()> {
    let install = concat!(
        "export CARGO_TARGET_DIR='",
        env!("CARGO_TARGET_TMPDIR"),
        r#"/..'
        (cd "$SOURCES/rust" && env -u RUSTC_BOOTSTRAP cargo build --locked --example foreign_watcher)
        cp "$CARGO_TARGET_DIR/debug/examples/foreign_watcher" ."#
    );
    check(&[Watcher { name: "etcd-client", install, run: "./foreign_watcher" }]).await
}
