//! A client gets every event, or an error that its library reports.
//!
//! Three clients mirror a prefix: Go's `clientv3`, a client that resumes from the response header (both in
//! `go/mirror`), and Chromium's `EventSource`. The Go programs list again only after an error, and the page
//! has no code for recovery. So a lost event or a silent end leaves a mirror different from the store.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use kvd_client::{Client, DeleteOptions, GetOptions, Op, PutOptions, Txn};
use kvd_tests::browser::Browser;
use kvd_tests::cluster::Cluster;
use kvd_tests::printed;
use kvd_tests::process::Process;
use kvd_tests::wait::{self, DEADLINE};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::go;

const OUTAGE: Duration = Duration::from_secs(30);
const PAGE: &str = "
    window.mirror = {};
    window.resets = 0;
    window.source = new EventSource('/v1/kv/app/?prefix&watch&initial');
    const on = (name, handle) => source.addEventListener(name, (event) => handle(JSON.parse(event.data)));
    on('reset', () => { mirror = {}; resets += 1; });
    on('put', (pair) => { mirror[pair.key] = pair.value; });
    on('delete', (pair) => { delete mirror[pair.key]; });";

struct Mirrors {
    programs: Vec<Process>,
    /// Connected to the first member.
    browser: Browser,
    root: Client,
}

impl Mirrors {
    async fn start(cluster: &Cluster) -> Result<Mirrors> {
        let mut programs = Vec::new();
        for kind in ["clientv3", "header"] {
            let mut command = go::command("mirror", cluster)?;
            command.arg(kind);
            programs.push(Process::start(command, cluster.folder(), kind)?);
        }
        let browser = Browser::start(None).await?;
        let address = cluster.members[0].client_address();
        browser.open(&format!("http://app:secret@{address}/version"))?;
        browser.run(PAGE)?;
        let root = Client::builder(cluster.client_urls()).user("root", "root").build()?;
        Ok(Mirrors { programs, browser, root })
    }

    /// Puts four keys and deletes the first. So many other changes follow each put that a watcher which is
    /// behind gets the keys in separate responses.
    async fn write(&self, step: &str) -> Result<()> {
        for number in 0..4 {
            let key = format!("app/{step}/{number}");
            self.commit(vec![Op::put(key, step, PutOptions::new())]).await?;
            let others = (0..600).map(|it| Op::put(format!("other/{it}"), "", PutOptions::new()));
            self.commit(others.collect()).await?;
        }
        self.commit(vec![Op::delete(format!("app/{step}/0"), DeleteOptions::new())]).await
    }

    async fn commit(&self, operations: Vec<Op>) -> Result<()> {
        wait::until("a write", DEADLINE, || async {
            self.root.txn(Txn::new().and_then(operations.clone())).await?;
            Ok(())
        })
        .await
    }

    fn signal_programs(&self, signal: Signal) -> Result<()> {
        self.programs.iter().try_for_each(|it| it.signal(signal))
    }

    /// Writes, and waits until every mirror equals the store.
    async fn check(&self, step: &str) -> Result<()> {
        self.write(step).await?;
        wait::until(&format!("equal mirrors after {step}"), DEADLINE, || async {
            let mut store = json!({});
            for pair in self.root.get("app/", GetOptions::new().prefix()).await?.kvs {
                store[str::from_utf8(&pair.key)?] = str::from_utf8(&pair.value)?.into();
            }
            for log in self.programs.iter().map(Process::log) {
                let keys = log.lines().rev().find_map(|it| it.strip_prefix("keys "));
                let mirror: Value = serde_json::from_str(keys.context(log.clone())?)?;
                ensure!(mirror == store, "{log}");
            }
            let page = self.browser.eval("({ mirror, state: source.readyState })")?;
            ensure!(page["mirror"] == store, "the browser has {page}");
            Ok(())
        })
        .await
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs programs beside Rust: make foreign"]
async fn every_mirror_equals_the_store_or_reports_an_error() -> Result<()> {
    let mut cluster = Cluster::start(3, &["--bcrypt-cost=4", "--max-txn-ops=600"]).await?;
    go::add_users(&cluster, "read")?;
    let mirrors = Mirrors::start(&cluster).await?;
    mirrors.check("start").await?;

    mirrors.signal_programs(Signal::STOP)?;
    mirrors.write("paused").await?;
    mirrors.signal_programs(Signal::CONT)?;
    mirrors.check("pause").await?;

    let password = "echo secret | kvctl --user=root:root user passwd app --interactive=false";
    printed::at(&cluster.members[0], password)?;
    mirrors.check("password").await?;

    for index in 0..3 {
        cluster.members[index].terminate(DEADLINE).await?;
        mirrors.write(&format!("down-{index}")).await?;
        cluster.restart(index).await?;
    }
    mirrors.check("restarts").await?;

    cluster.members[1].kill()?;
    cluster.members[2].kill()?;
    tokio::time::sleep(OUTAGE).await;
    cluster.start_all().await?;
    mirrors.check("outage").await?;

    mirrors.signal_programs(Signal::STOP)?;
    cluster.members[0].kill()?;
    mirrors.write("compacted").await?;
    let deletion = Op::delete("app/start/", DeleteOptions::new().prefix());
    mirrors.commit(vec![deletion]).await?;
    printed::at(&cluster.members[1], "kvctl --user=root:root compaction now")?;
    cluster.restart(0).await?;
    mirrors.signal_programs(Signal::CONT)?;
    mirrors.check("compaction").await?;
    mirrors.browser.until("resets > 1").await?;

    for log in mirrors.programs.iter().map(Process::log) {
        ensure!(!log.contains("permission denied"), "{log}");
    }
    printed::at(&cluster.members[0], "kvctl --user=root:root user revoke-role app app")?;
    mirrors.write("forbidden").await?;
    for program in &mirrors.programs {
        wait::until("a reported refusal", DEADLINE, || async {
            let log = program.log();
            let mut errors = log.lines().filter(|it| it.starts_with("error "));
            ensure!(errors.any(|it| it.ends_with("permission denied")), "{log}");
            Ok(())
        })
        .await?;
        ensure!(!program.log().contains("forbidden"), "{}", program.log());
    }
    mirrors.browser.until("source.readyState === EventSource.CLOSED").await?;
    let page = mirrors.browser.eval("mirror")?.to_string();
    ensure!(!page.contains("forbidden"), "{page}");
    Ok(())
}
