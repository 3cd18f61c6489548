//! Snapshots between kvd and a real etcd, both ways, and the data directory of an etcd that was
//! killed. Every key, revision, lease, user and role must arrive, and HashKV must be the same at
//! every remaining revision.
//!
//! The etcd is the one in `KVD_ETCD_BIN`, or else the installed one, such as Debian's.

use std::path::Path;
use std::process::{Command, Output};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use kvd_api::pb::etcdserverpb::auth_client::AuthClient;
use kvd_api::pb::etcdserverpb::maintenance_client::MaintenanceClient;
use kvd_api::pb::etcdserverpb::{AuthenticateRequest, HashKvRequest};
use kvd_base::seed::seed;
use kvd_client::{
    Client, Compare, DeleteOptions, GetOptions, KeyValue, Op, PermissionType, PutOptions, Span, Txn,
};
use kvd_tests::http;
use kvd_tests::kvctl::Kvctl;
use kvd_tests::member::{binary, copy_dir};
use kvd_tests::panics::CheckedOutput;
use kvd_tests::ports::Port;
use kvd_tests::printed;
use kvd_tests::process::{Process, kvd};
use kvd_tests::programs::{self, etcd};
use kvd_tests::wait::{self, DEADLINE};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tonic::Request;
use tonic::metadata::MetadataValue;
use tonic::transport::Endpoint;

const OPERATIONS: u64 = 250;
const LEASES: i64 = 3;
/// Flags for a cluster with a single member, which data directories are made for.
const ONE: [&str; 6] = [
    "--name",
    "one",
    "--initial-cluster",
    "one=http://127.0.0.1:2",
    "--initial-advertise-peer-urls",
    "http://127.0.0.1:2",
];

/// Returns the tool beside `etcd` that works on snapshots: etcdutl, or before etcd 3.5 etcdctl.
fn snapshot_tool(etcd: &Path) -> Command {
    let etcdutl = etcd.with_file_name("etcdutl");
    Command::new(if etcdutl.exists() { etcdutl } else { etcd.with_file_name("etcdctl") })
}

/// A kvd or etcd server that is the only member of its cluster.
pub(super) struct Server {
    process: Process,
    client: Port,
    _peer: Port,
}

impl Server {
    /// Starts `command` with etcd's flags on `data` and waits until it serves.
    async fn start(mut command: Command, folder: &Path, data: &str) -> Result<Server> {
        let client = Port::reserve()?;
        let peer = Port::reserve()?;
        let url = |port: &Port| format!("http://127.0.0.1:{}", port.number());
        for (flag, value) in [
            ("--name", "one".to_owned()),
            ("--data-dir", data.to_owned()),
            ("--listen-client-urls", url(&client)),
            ("--advertise-client-urls", url(&client)),
            ("--listen-peer-urls", url(&peer)),
            ("--initial-advertise-peer-urls", url(&peer)),
            ("--initial-cluster", format!("one={}", url(&peer))),
        ] {
            command.args([flag, &value]);
        }
        let process = Process::start(command, folder, &format!("{data}.log"))?;
        let server = Server { process, client, _peer: peer };
        let address = format!("127.0.0.1:{}", server.client.number());
        let ready = wait::until("it serves", DEADLINE, || async {
            let version = http::get(&address, "/version")?;
            ensure!(version.status == 200, "{version:?}");
            Ok(())
        });
        ready.await.with_context(|| server.process.log())?;
        Ok(server)
    }

    pub(super) async fn of_kvd(folder: &Path, data: &str) -> Result<Server> {
        Server::start(kvd(&[])?, folder, data).await
    }

    pub(super) async fn of_etcd(etcd: &Path, folder: &Path, data: &str) -> Result<Server> {
        Server::start(Command::new(etcd), folder, data).await
    }

    pub(super) fn url(&self) -> String {
        format!("http://127.0.0.1:{}", self.client.number())
    }

    /// Returns a client of the user `root`.
    fn root(&self) -> Result<Client> {
        let client = Client::builder([self.url()]).user("root", "secret");
        Ok(client.request_timeout(Duration::from_secs(30)).build()?)
    }

    pub(super) async fn stop(mut self) -> Result<()> {
        self.process.signal(rustix::process::Signal::TERM)?;
        self.process.wait_exit(DEADLINE).await?;
        Ok(())
    }
}

/// The content of a store, as clients see it.
#[derive(Debug, PartialEq)]
struct Content {
    revision: i64,
    /// Hashes by revision, from the first after the compacted one to the newest.
    hashes: Vec<(i64, u32)>,
    pairs: Vec<KeyValue>,
    /// ID, granted time and keys of each lease.
    leases: Vec<(i64, i64, Vec<Vec<u8>>)>,
    users: Vec<(String, Vec<String>)>,
    roles: Vec<(String, String)>,
}

/// Writes a random history with leases, users and a compaction, and turns auth on.
async fn fill(server: &Server, seed: u64) -> Result<()> {
    let client = Client::builder([server.url()]).build()?;
    let mut random = StdRng::seed_from_u64(seed);
    for lease in 1..=LEASES {
        client.lease_grant(1_000 * lease, lease).await?;
    }
    for operation in 0..OPERATIONS {
        let key = format!("key/{:02}", random.random_range(0..60));
        if random.random_ratio(1, 5) {
            let end = Span::Range(format!("{key}~").into());
            let options = if random.random_ratio(1, 4) {
                DeleteOptions::new().span(end)
            } else {
                DeleteOptions::new()
            };
            client.delete(key, options).await?;
        } else {
            let mut value = vec![0; random.random_range(0..200)];
            random.fill(&mut value[..]);
            let options = if random.random_ratio(1, 4) {
                PutOptions::new().lease(random.random_range(1..=LEASES))
            } else {
                PutOptions::new()
            };
            client.put(key, value, options).await?;
        }
        if operation == OPERATIONS / 2 {
            let revision =
                client.get("key", GetOptions::new()).await?.header.unwrap_or_default().revision;
            client.compact(revision - 20, true).await?;
        }
    }
    for (user, password, role) in [("root", "secret", "root"), ("ann", "b", "some")] {
        client.user_add(user, password).await?;
        client.role_add(role).await?;
        client.user_grant_role(user, role).await?;
    }
    let key = "key/".into();
    let end = "key0".into();
    client.role_grant_permission("some", PermissionType::Readwrite, key, end).await?;
    client.auth_enable().await?;
    Ok(())
}

/// Returns the hash at each revision after the compacted one, up to `revision`.
async fn hashes(server: &Server, revision: i64) -> Result<Vec<(i64, u32)>> {
    let channel = Endpoint::from_shared(server.url())?.connect().await?;
    // One login serves all requests, because checking a password is slow by design.
    let login = AuthenticateRequest { name: "root".to_owned(), password: "secret".to_owned() };
    let login = AuthClient::new(channel.clone()).authenticate(login).await?;
    let token: MetadataValue<_> = login.into_inner().token.parse()?;
    let mut maintenance =
        MaintenanceClient::with_interceptor(channel, move |mut request: Request<()>| {
            request.metadata_mut().insert("token", token.clone());
            Ok(request)
        });
    let newest = maintenance.hash_kv(HashKvRequest { revision: 0 }).await?.into_inner();
    let mut hashes = Vec::new();
    // etcd may refuse the hash of the compacted revision itself.
    for at in newest.compact_revision.max(0) + 1..=revision {
        let hash = maintenance.hash_kv(HashKvRequest { revision: at }).await?.into_inner();
        ensure!(hash.compact_revision == newest.compact_revision, "{hash:?}");
        hashes.push((at, hash.hash));
    }
    Ok(hashes)
}

async fn content(server: &Server) -> Result<Content> {
    let client = server.root()?;
    let all = client.get("\0", GetOptions::new().from_key()).await?;
    let revision = all.header.unwrap_or_default().revision;
    let hashes = hashes(server, revision).await?;
    let mut leases = Vec::new();
    for lease in client.leases().await?.leases {
        let details = client.lease_time_to_live(lease.id, true).await?;
        let mut keys: Vec<Vec<u8>> = details.keys.iter().map(|key| key.to_vec()).collect();
        keys.sort();
        leases.push((lease.id, details.granted_ttl, keys));
    }
    leases.sort();
    let mut users = Vec::new();
    for user in client.user_list().await?.users {
        let roles = client.user_get(&user).await?.roles;
        users.push((user, roles));
    }
    let mut roles = Vec::new();
    let role_names = client.role_list().await?.roles;
    // The permissions of `root` are not stored, and etcd 3.4 does not return them.
    for role in role_names.into_iter().filter(|role| role != "root") {
        let permissions = client.role_get(&role).await?.perm;
        roles.push((role, format!("{permissions:?}")));
    }
    Ok(Content { revision, hashes, pairs: all.kvs, leases, users, roles })
}

/// Compares two stores.
fn same(actual: &Content, expected: &Content) -> Result<()> {
    let left = actual;
    let right = expected;
    ensure!(left.revision == right.revision, "{} {}", left.revision, right.revision);
    ensure!(left.hashes == right.hashes, "{:?}\n{:?}", left.hashes, right.hashes);
    ensure!(left.leases == right.leases, "{:?}\n{:?}", left.leases, right.leases);
    ensure!(left.users == right.users, "{:?}\n{:?}", left.users, right.users);
    ensure!(left.roles == right.roles, "{:?}\n{:?}", left.roles, right.roles);
    ensure!(left.pairs == right.pairs, "{:?}\n{:?}", left.pairs, right.pairs);
    Ok(())
}

fn succeed(output: std::io::Result<Output>) -> Result<String> {
    let output = output?;
    ensure!(output.status.success(), "{output:?}");
    Ok(String::from_utf8(output.stdout)?)
}

/// Saves a snapshot of `server` by `kvctl`.
fn save(server: &Server, file: &Path) -> Result<()> {
    let kvctl = Kvctl::at(&server.url()).flags(&["--user", "root:secret"]);
    kvctl.succeed(&["snapshot", "save", &file.display().to_string()]).map(drop)
}

/// Restores `file` into `data` by `command`, which is `etcdutl` or `kvutl`.
fn restore(mut command: Command, file: &Path, data: &Path) -> Result<()> {
    command.args(["snapshot", "restore"]).arg(file);
    command.arg("--data-dir").arg(data).args(ONE);
    succeed(command.checked_output()).map(drop)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd"]
async fn a_snapshot_of_etcd_becomes_a_cluster_of_kvd() -> Result<()> {
    let etcd = &etcd()?;
    let folder = tempfile::tempdir()?;
    let theirs = Server::of_etcd(etcd, folder.path(), "theirs").await?;
    fill(&theirs, seed()).await?;
    let expected = content(&theirs).await?;
    ensure!(expected.hashes.len() > 100, "{}", expected.hashes.len());
    let file = folder.path().join("theirs.db");
    save(&theirs, &file)?;
    theirs.stop().await?;
    let data = folder.path().join("ours");
    restore(Command::new(binary("kvutl")?), &file, &data)?;
    let ours = Server::of_kvd(folder.path(), "ours").await?;
    same(&content(&ours).await?, &expected)?;
    ours.stop().await
}

/// Makes writes of every kind that etcd acknowledges but does not yet write to its database.
async fn write_last(server: &Server) -> Result<()> {
    let client = server.root()?;
    client.user_add("eve", "pw").await?;
    client.user_grant_role("eve", "some").await?;
    client.user_change_password("ann", "new").await?;
    client.role_add("gone").await?;
    client.role_delete("gone").await?;
    client.lease_grant(5_000, 99).await?;
    client.lease_revoke(1).await?;
    for number in 0..100 {
        let key = format!("key/last/{:02}", number % 30);
        let options = PutOptions::new().lease(if number % 7 == 0 { 99 } else { 0 });
        client.put(key, number.to_string(), options).await?;
    }
    let span = Span::Range("key/last/04".into());
    let delete = DeleteOptions::new().span(span);
    let txn = Txn::new()
        .when([Compare::value("key/last/09").equal("99")])
        .and_then([
            Op::put("key/last/50", "then", PutOptions::new()),
            Op::delete("key/last/00", delete),
        ])
        .or_else([Op::put("key/last/50", "else", PutOptions::new())]);
    ensure!(client.txn(txn).await?.succeeded, "the other branch ran");
    client.delete("key/last/09", DeleteOptions::new()).await?;
    Ok(())
}

/// Kills an etcd whose newest writes are only in its log. Then compares the result of `kvutl
/// migrate` with the data that etcd itself recovers from a copy.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd"]
async fn the_data_of_a_killed_etcd_becomes_a_cluster_of_kvd() -> Result<()> {
    let etcd = &etcd()?;
    let folder = tempfile::tempdir()?;
    let mut command = Command::new(etcd);
    command.arg("--backend-batch-interval=10m");
    let mut killed = Server::start(command, folder.path(), "killed").await?;
    fill(&killed, seed()).await?;
    write_last(&killed).await?;
    killed.process.signal(rustix::process::Signal::KILL)?;
    killed.process.wait_exit(DEADLINE).await?;

    let source = folder.path().join("killed");
    copy_dir(&source, &folder.path().join("theirs"))?;
    // kvd refuses etcd's directory, and prints the command that converts it.
    let ports = [Port::reserve()?, Port::reserve()?];
    let listen = |port: &Port| format!("http://127.0.0.1:{}", port.number());
    let mut command = kvd(&ONE)?;
    command.args(["--data-dir", "killed", "--listen-peer-urls", &listen(&ports[0])]);
    for flag in ["--listen-client-urls", "--advertise-client-urls"] {
        command.args([flag, &listen(&ports[1])]);
    }
    let refusal = String::from_utf8(command.current_dir(folder.path()).checked_output()?.stderr)?;
    let line = printed::command(&refusal, "kvutl migrate")?.replace("OTHER", "ours");
    ensure!(line.contains(" --initial-cluster='one=http://127.0.0.1:2' "), "{line}");
    let said = printed::succeed(printed::shell(&line)?.current_dir(folder.path()))?;
    println!("{said}");
    let taken = said.split_once("entries taken from it: ");
    let taken = taken.and_then(|(_, rest)| rest.lines().next());
    let taken: usize = taken.context("how many entries were taken")?.parse()?;
    ensure!(taken > 100, "{said}");
    let mut diff = Command::new("diff");
    diff.arg("-r").arg(&source).arg(folder.path().join("theirs"));
    succeed(diff.checked_output()).context("the source was changed")?;

    let theirs = Server::of_etcd(etcd, folder.path(), "theirs").await?;
    let expected = content(&theirs).await?;
    theirs.stop().await?;
    let ours = Server::of_kvd(folder.path(), "ours").await?;
    same(&content(&ours).await?, &expected)?;
    for (user, password) in [("eve", "pw"), ("ann", "new")] {
        let client = Client::builder([ours.url()]).user(user, password);
        let client = client.request_timeout(Duration::from_secs(30)).build()?;
        let answer = client.get("key/last/50", GetOptions::new()).await?;
        ensure!(answer.kvs[0].value == "then", "{answer:?}");
    }
    ours.stop().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd, etcdctl"]
async fn a_snapshot_of_kvd_becomes_a_cluster_of_etcd() -> Result<()> {
    let etcd = etcd()?;
    let folder = tempfile::tempdir()?;
    let ours = Server::of_kvd(folder.path(), "ours").await?;
    fill(&ours, seed()).await?;
    let expected = content(&ours).await?;
    ensure!(expected.hashes.len() > 100, "{}", expected.hashes.len());
    // The manual's way back: etcd 3.6 refuses a newer storage version.
    if succeed(Command::new(&etcd).arg("--version").checked_output())?.contains("Version: 3.6.") {
        let line =
            format!("kvctl downgrade enable 3.6 --user=root:secret --endpoints={}", ours.url());
        printed::succeed(&mut printed::shell(&line)?)?;
    }
    // etcdctl and kvctl save snapshots of the same kvd server. Both files must have the same
    // status.
    let theirs = folder.path().join("a.db");
    let kvd_file = folder.path().join("b.db");
    let mut command = Command::new(etcd.with_file_name("etcdctl"));
    command.args(["--endpoints", &ours.url(), "--user", "root:secret"]);
    succeed(command.args(["snapshot", "save"]).arg(&theirs).checked_output())?;
    save(&ours, &kvd_file)?;
    ours.stop().await?;
    let status = |file: &Path| -> Result<serde_json::Value> {
        let mut command = snapshot_tool(&etcd);
        let arguments = ["snapshot", "status", "-w", "json"];
        let text = succeed(command.args(arguments).arg(file).checked_output())?;
        let mut status: serde_json::Value = serde_json::from_str(&text)?;
        // The hash includes the position of the log, which has changed between the two snapshots.
        status["hash"].take();
        Ok(status)
    };
    let first = status(&theirs)?;
    let second = status(&kvd_file)?;
    ensure!(first == second, "{first} {second}");
    let data = folder.path().join("theirs");
    restore(snapshot_tool(&etcd), &kvd_file, &data)?;
    let restored = Server::of_etcd(&etcd, folder.path(), "theirs").await?;
    same(&content(&restored).await?, &expected)?;
    restored.stop().await
}

/// Tests databases in the format of etcd 3.6 and 3.5, from which etcd's own tool has removed
/// everything newer. Such a file has no hash at its end, because no server wrote it.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs KVD_ETCD_BIN"]
async fn databases_of_older_storage_versions_become_clusters_of_kvd() -> Result<()> {
    let etcd = programs::folder("KVD_ETCD_BIN")?;
    let folder = tempfile::tempdir()?;
    let theirs = Server::of_etcd(&etcd.join("etcd"), folder.path(), "theirs").await?;
    fill(&theirs, seed()).await?;
    let expected = content(&theirs).await?;
    theirs.stop().await?;
    let data = folder.path().join("theirs");
    let mut migrated = 0;
    for version in ["3.6", "3.5"] {
        let mut command = Command::new(etcd.join("etcdutl"));
        command.args(["migrate", "--target-version", version, "--data-dir"]);
        let output = command.arg(&data).checked_output()?;
        if !output.status.success() {
            println!("etcdutl does not migrate to {version}: {output:?}");
            continue;
        }
        migrated += 1;
        let ours = format!("ours-{version}");
        let mut command = Command::new(binary("kvutl")?);
        command.args(["snapshot", "restore", "--skip-hash-check"]);
        command.arg(data.join("member/snap/db"));
        command.arg("--data-dir").arg(folder.path().join(&ours));
        succeed(command.args(ONE).checked_output())?;
        let server = Server::of_kvd(folder.path(), &ours).await?;
        println!("of storage version {version}");
        same(&content(&server).await?, &expected)?;
        server.stop().await?;
    }
    ensure!(migrated > 0, "etcdutl migrated to no version");
    Ok(())
}
