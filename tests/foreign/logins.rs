//! An application logs in once and stays logged in, whichever library it uses.
//!
//! Each row of [`LIBRARIES`] has a program, a *holder*, that contains no code to log in again. All holders
//! run at the same time against one cluster. The test directs them through the values of the key `app/step`,
//! and reads what they print:
//!
//! | When | The holder | And prints |
//! |---|---|---|
//! | It starts | logs in, and watches `app/step` from revision 1 | `first: VALUE` for each event |
//! | It sees `lock` | keeps a key alive, and adds a second watcher | `second: VALUE` for each event |
//! | | waits for its lock, which the test holds at first | `waiting`, and then `locked` |
//! | It sees `unlock` | releases the lock | `released` |
//!
//! A holder prints every error, and may then reconnect and resume. Some libraries hide a refused token by
//! logging in again, so the test also reads each member's counters before it stops the member.

mod balancer;
pub mod holders;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use kvd_client::{Client, DeleteOptions, GetOptions};
use kvd_tests::cluster::{Cluster, LONG_ELECTION_TIMEOUT};
use kvd_tests::member::Member;
use kvd_tests::wait::{self, DEADLINE};
use kvd_tests::{http, printed};

use self::holders::{Holders, Library};
use crate::{go, install};

/// The value of `--auth-token-ttl`. An idle token ends after at most one and a half lifetimes.
const LIFETIME: Duration = Duration::from_secs(10);

const LIBRARIES: [Library; 6] = [
    Library {
        name: "clientv3",
        install: r#"go build -C "$SOURCES/go/holder" -buildvcs=false -o "$PWD/holder""#,
        run: "./holder",
        lock: "app/locks/clientv3/",
    },
    Library {
        name: "jetcd",
        install: install::JETCD,
        run: r#"java -XX:TieredStopAtLevel=1 -cp "$(cat classpath)" "$SOURCES/java/Holder.java""#,
        lock: "app/locks/jetcd/",
    },
    Library {
        name: "python-etcd3",
        install: install::PYTHON_ETCD3,
        run: r#"env PYTHONPATH=. python3 -u "$SOURCES/python/holder_etcd3.py""#,
        lock: "/locks/python-etcd3",
    },
    Library {
        name: "etcd3gw",
        install: install::ETCD3GW,
        run: r#"env PYTHONPATH=. python3 -u "$SOURCES/python/holder_etcd3gw.py""#,
        lock: "/locks/etcd3gw",
    },
    Library {
        name: "node-etcd3",
        install: install::NODE_ETCD3,
        run: "node holder.mjs",
        lock: "app/locks/node-etcd3",
    },
    Library {
        name: "curl",
        install: "curl --version; jq --version",
        run: r#"bash "$SOURCES/shell/holder.sh""#,
        lock: "app/locks/curl/",
    },
];

const OTHER_TEAM: &str = "
users:
  - {name: billing, passwordEnv: BILLING_PASSWORD, roles: [billing]}
roles:
  - name: billing
    permissions:
      - {access: readwrite, prefix: billing/}
";

/// The lease and the creation revision of every key that has a lease.
type LeasedKeys = BTreeMap<String, (i64, i64)>;

struct Scenario {
    holders: Holders,
    cluster: Cluster,
    /// The values that `app/step` has had.
    steps: Vec<String>,
    /// The members' counters of refused calls that were above zero.
    refusals: Vec<String>,
}

impl Scenario {
    async fn start() -> Result<Scenario> {
        let lifetime = format!("--auth-token-ttl={}", LIFETIME.as_secs());
        let flags = [lifetime.as_str(), "--bcrypt-cost=4", LONG_ELECTION_TIMEOUT];
        let cluster = Cluster::start(3, &flags).await?;
        go::add_users(&cluster, "readwrite")?;
        let grant = "kvctl --user=root:root role grant-permission app --prefix readwrite /locks/";
        printed::at(&cluster.members[0], grant)?;
        let holders = Holders::start(&LIBRARIES, &cluster).await?;
        Ok(Scenario { holders, cluster, steps: Vec::new(), refusals: Vec::new() })
    }

    /// Returns a new client, because an idle one would lose its token and add to the refusals.
    fn root(&self) -> Result<Client> {
        Ok(Client::builder(self.cluster.client_urls()).user("root", "root").build()?)
    }

    /// Writes `step`, and waits until the `watchers` of every holder have seen all steps so far.
    async fn announce(&mut self, step: &str, watchers: &[&str]) -> Result<()> {
        wait::until(step, DEADLINE, || async { Ok(self.root()?.set("app/step", step).await?) })
            .await?;
        self.steps.push(step.to_owned());
        let mut lines = Vec::new();
        for watcher in watchers {
            lines.extend(self.steps.iter().map(|step| format!("{watcher}: {step}")));
        }
        self.holders.expect(step, &lines).await;
        Ok(())
    }

    async fn announce_to_both(&mut self, step: &str) -> Result<()> {
        self.announce(step, &["first", "second"]).await
    }

    /// Records the calls that a member has refused since it started. An invalid token is Unauthenticated,
    /// and an outdated or missing one is InvalidArgument.
    fn record_refusals(&mut self, index: usize) -> Result<()> {
        let member = &self.cluster.members[index];
        let metrics = http::get(&member.client_address(), "/metrics")?.body;
        for code in ["Unauthenticated", "InvalidArgument"] {
            let series = format!("grpc_server_handled_total{{grpc_code=\"{code}\"");
            ensure!(metrics.contains(&series), "{} does not count {code}", member.name());
            for line in metrics.lines() {
                if line.starts_with(&series) && !line.ends_with(" 0") {
                    self.refusals.push(format!("{} refused calls: {line}", member.name()));
                }
            }
        }
        Ok(())
    }

    async fn leased_keys(&self) -> Result<LeasedKeys> {
        let response = self.root()?.get("", GetOptions::new().prefix()).await?;
        let leased = response.kvs.iter().filter(|kv| kv.lease != 0);
        Ok(leased
            .map(|kv| (String::from_utf8_lossy(&kv.key).into(), (kv.lease, kv.create_revision)))
            .collect())
    }

    async fn only_watch(&mut self) -> Result<()> {
        self.announce("started", &["first"]).await?;
        tokio::time::sleep(3 * LIFETIME).await;
        self.announce("idle", &["first"]).await
    }

    /// Makes the holders wait for their locks for longer than an idle token lasts.
    async fn contend_for_locks(&mut self) -> Result<()> {
        let root = self.root()?;
        for library in &LIBRARIES {
            root.set(library.lock, "held by the test").await?;
        }
        self.announce_to_both("lock").await?;
        self.holders.expect("lock", &["waiting"]).await;
        tokio::time::sleep(2 * LIFETIME).await;
        ensure!(!self.holders.has_any_printed("locked"), "a holder did not wait for its lock");
        let root = self.root()?;
        for library in &LIBRARIES {
            root.delete(library.lock, DeleteOptions::new()).await?;
        }
        self.holders.expect("the locks are free", &["locked"]).await;
        Ok(())
    }

    async fn kill_leader(&mut self) -> Result<()> {
        // `Cluster::leader` calls Status, which requires a login.
        let leader = wait::until("a leader", DEADLINE, || async {
            let is_leader = |it: &Member| it.metric("etcd_server_is_leader").is_ok_and(|n| n > 0.0);
            self.cluster.members.iter().position(is_leader).context("no member leads")
        })
        .await?;
        self.record_refusals(leader)?;
        self.cluster.members[leader].kill()?;
        self.announce_to_both("the leader is killed").await?;
        self.cluster.restart(leader).await?;
        self.announce_to_both("the old leader is back").await
    }

    async fn restart_in_turn(&mut self) -> Result<()> {
        for index in 0..3 {
            self.record_refusals(index)?;
            self.cluster.members[index].terminate(DEADLINE).await?;
            self.announce_to_both(&format!("m{index} is stopped")).await?;
            self.cluster.restart(index).await?;
            self.announce_to_both(&format!("m{index} is restarted")).await?;
        }
        Ok(())
    }

    /// Replaces m0, which was restarted first and therefore has the most connections.
    async fn replace_member(&mut self) -> Result<()> {
        self.record_refusals(0)?;
        self.cluster.members[0].kill()?;
        std::fs::remove_dir_all(self.cluster.members[0].data_dir())?;
        self.announce_to_both("m0 is lost").await?;
        let flags = wait::until("the replacement", DEADLINE, || async {
            printed::at(&self.cluster.members[1], "kvctl --user=root:root member replace m0")
        })
        .await?;
        printed::add_settings(&mut self.cluster.members[0], &flags);
        self.cluster.restart(0).await?;
        self.announce_to_both("m0 is replaced").await
    }

    async fn add_other_team(&mut self) -> Result<()> {
        let file = self.cluster.folder().join("auth.yaml");
        std::fs::write(&file, OTHER_TEAM)?;
        let apply = format!(
            "BILLING_PASSWORD=other kvctl --user=root:root --command-timeout=60s auth apply '{}'",
            file.display()
        );
        let changes = printed::at(&self.cluster.members[1], &apply)?;
        ensure!(changes.contains(r#"add user "billing""#), "{changes}");
        self.announce_to_both("another team is added").await
    }

    /// Checks that each remaining holder still has its two keys from `before`, and renews their leases.
    async fn check_leases(&self, before: &LeasedKeys) -> Result<()> {
        // A new leader extends all leases, so a lease that exists may have lost its holder long ago.
        let start = Instant::now();
        for library in self.holders.remaining() {
            let name = library.name;
            let keys: Vec<_> = before.iter().filter(|(key, _)| key.contains(name)).collect();
            ensure!(keys.len() == 2, "{name} must have a key and a lock: {before:?}");
            for (key, state) in keys {
                wait::until(&format!("a renewal for {key}"), DEADLINE, || async {
                    let waited = start.elapsed().as_secs();
                    let lease = self.root()?.lease_time_to_live(state.0, false).await?;
                    let age = u64::try_from(lease.granted_ttl - lease.ttl)?;
                    ensure!(lease.ttl > 0 && age < waited, "{lease:?}");
                    Ok(())
                })
                .await?;
                ensure!(self.leased_keys().await?.get(key) == Some(state), "{key} was lost");
            }
        }
        Ok(())
    }

    async fn run(&mut self) -> Result<()> {
        self.only_watch().await?;
        self.contend_for_locks().await?;
        let leased_keys = self.leased_keys().await?;
        self.kill_leader().await?;
        self.restart_in_turn().await?;
        self.replace_member().await?;
        self.add_other_team().await?;
        // A new leader also extends all tokens. Only now does it show whether resumed streams count as use.
        let (leases, ()) =
            tokio::join!(self.check_leases(&leased_keys), tokio::time::sleep(2 * LIFETIME));
        leases?;
        self.announce_to_both("unlock").await?;
        self.holders.expect("unlock", &["released"]).await;
        (0..3).try_for_each(|index| self.record_refusals(index))
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs programs beside Rust: make foreign"]
async fn every_library_stays_logged_in() -> Result<()> {
    let mut scenario = Scenario::start().await?;
    let result = scenario.run().await;
    let mut failures = scenario.holders.failures().to_vec();
    failures.append(&mut scenario.refusals);
    failures.extend(result.err().map(|error| format!("{error:#}")));
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}
