//! Real API servers keep their pods in three members, which are killed and restarted, or take over from etcd.
//!
//! It needs `kube-apiserver` and `kubectl`.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use kvd_kubernetes::api_server::ApiServer;
use kvd_tests::cluster::{Cluster, READY_DEADLINE};
use kvd_tests::kvctl::Kvctl;
use kvd_tests::panics::CheckedOutput;
use kvd_tests::programs::etcd;
use kvd_tests::{http, mirror, wait};
use serde_json::json;

/// Time between two faults.
const CALM: Duration = Duration::from_secs(3);

/// kubeadm sets it, too: a quiet watch then continues behind a compaction.
const FLAGS: &[&str] = &["--watch-progress-notify-interval=1s"];
/// Errors that an API server also logs with etcd: a request was on its way to a leader that died.
const USUAL_ERRORS: [&str; 2] = ["etcdserver: request timed out", "etcdserver: leader changed"];

/// The results of a client that creates objects.
#[derive(Default)]
struct Created {
    names: Vec<String>,
    failures: Vec<String>,
}

/// Creates objects until `stop` is set, and lists them now and then.
///
/// Fails if a list lacks an object that was created before it.
fn create(api: &ApiServer, prefix: &str, stop: &AtomicBool) -> Result<Created> {
    let mut created = Created::default();
    for number in 0_u32.. {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let name = format!("{prefix}-{number}");
        match api.create(&name) {
            Ok(()) => created.names.push(name),
            Err(error) => created.failures.push(format!("{error:#}")),
        }
        if number % 50 == 0
            && let Ok((listed, _)) = api.list()
        {
            let missing = created.names.iter().find(|name| !listed.contains(name));
            ensure!(missing.is_none(), "{missing:?} is missing in a list");
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    Ok(created)
}

/// The member that the API server of [`kill_remote_leader`] is not connected to.
const REMOTE: usize = 2;

/// Makes the member [`REMOTE`] the leader, kills it and restarts it.
async fn kill_remote_leader(cluster: &mut Cluster, api: &ApiServer) -> Result<()> {
    let header = cluster.members[REMOTE].status().await?.header;
    let id = format!("{:x}", header.context("a header")?.member_id);
    wait::until("the handover", READY_DEADLINE, || async {
        let leader = cluster.leader().await?;
        if leader != REMOTE {
            let moved = cluster.members[leader].kvctl(&["move-leader", &id])?;
            bail!("member {leader} led: {moved:?}");
        }
        Ok(())
    })
    .await?;
    tokio::time::sleep(CALM / 3).await;
    let logged = api.log().len();
    cluster.members[REMOTE].kill()?;
    api.list()?;
    tokio::time::sleep(CALM).await;
    // The API server also logs the errors of its own requests, and those that it retries.
    let log = api.log().split_off(logged);
    ensure!(!log.contains("etcdserver: "), "{log}");
    cluster.restart(REMOTE).await
}

/// Kills the leader, restarts it, and then restarts one member after the other, as an update does.
async fn faults(cluster: &mut Cluster) -> Result<()> {
    let leader = cluster.leader().await?;
    cluster.members[leader].kill()?;
    tokio::time::sleep(CALM).await;
    cluster.restart(leader).await?;
    tokio::time::sleep(CALM).await;
    for index in 0..cluster.members.len() {
        cluster.members[index].terminate(READY_DEADLINE).await?;
        cluster.restart(index).await?;
        tokio::time::sleep(CALM).await;
    }
    Ok(())
}

/// Creates pods through the first of `apis` while `events` happen. A watch of the last one must see each pod
/// once, and none of them may list again. Returns the result of `events`, and the failed requests.
fn under_load<T>(
    apis: &[&ApiServer],
    prefix: &str,
    events: impl Future<Output = Result<T>>,
) -> Result<(T, Vec<String>)> {
    let writing = apis[0];
    let watching = apis[apis.len() - 1];
    let (before, version) = watching.list()?;
    // Service accounts have two caches, so they are listed twice at the start.
    let lists_before = apis.iter().map(|api| api.repeated_lists()).collect::<Result<Vec<_>>>()?;
    let stop = AtomicBool::new(false);
    let last = format!("{prefix}-last");
    let (created, event_counts, result) = std::thread::scope(|threads| {
        let writer = threads.spawn(|| create(writing, prefix, &stop));
        let watcher = threads.spawn(|| watching.watch_until(version, &last));
        let result =
            tokio::task::block_in_place(|| tokio::runtime::Handle::current().block_on(events));
        stop.store(true, Ordering::Relaxed);
        let created = writer.join().ok().context("the writer panicked")?;
        writing.create(&last)?;
        let event_counts = watcher.join().ok().context("the watcher panicked")?;
        anyhow::Ok((created?, event_counts?, result))
    })
    .with_context(|| writing.log())?;
    let result = result?;
    let Created { names, failures } = created;
    println!("{prefix}: {} pods, failed requests: {failures:#?}", names.len());
    let missed: Vec<&String> =
        names.iter().filter(|name| event_counts.get(*name) != Some(&1)).collect();
    ensure!(missed.is_empty(), "not seen once: {missed:?}");
    ensure!(watching.list()?.0.len() > before.len() + names.len());
    for (api, before) in apis.iter().zip(lists_before) {
        let lists = api.repeated_lists()?;
        ensure!(lists == before, "listed again: {lists:#?}, before {before:#?}");
        let log = api.log();
        let errors = log
            .lines()
            .filter(|line| line.contains("etcdserver: ") || line.contains("watch chan error"));
        let unusual: Vec<&str> =
            errors.filter(|line| !USUAL_ERRORS.iter().any(|usual| line.contains(usual))).collect();
        ensure!(unusual.is_empty(), "{unusual:#?}");
    }
    Ok((result, failures))
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs kube-apiserver, kubectl"]
async fn an_api_server_lists_nothing_again_while_members_are_killed() -> Result<()> {
    let mut cluster = Cluster::start(3, FLAGS).await?;
    let api = ApiServer::start(&cluster.client_urls()[..REMOTE]).await?;
    let ((), failures) = under_load(&[&api], "failover", kill_remote_leader(&mut cluster, &api))?;
    ensure!(failures.is_empty(), "{failures:#?}");
    under_load(&[&api], "faults", faults(&mut cluster))?;
    objects_are_readable(&api, &cluster)
}

/// Checks that kvctl shows the objects that the API server has written as YAML, without the data of Secrets.
fn objects_are_readable(api: &ApiServer, cluster: &Cluster) -> Result<()> {
    let kvctl = |line: &str| {
        let output = cluster.members[0].kvctl(&line.split(' ').collect::<Vec<_>>())?;
        ensure!(output.status.success(), "{line}: {output:?}");
        Ok(String::from_utf8(output.stdout)?)
    };
    let secret = |password| {
        let metadata = json!({ "name": "db", "labels": { "app": "shop" } });
        json!({ "metadata": metadata, "stringData": { "password": password } })
    };
    api.call("POST", "/api/v1/namespaces/default/secrets", &secret("hunter2"))?;
    api.call("PUT", "/api/v1/namespaces/default/secrets/db", &secret("hunter3"))?;
    for (line, part) in [
        (
            "get /registry/pods/default/faults-last --pretty",
            "kind: Pod\nmetadata:\n  name: faults-last\n",
        ),
        ("history /registry/secrets/default/db --diff", "+  password: <hidden"),
        ("find shop /registry/secrets/", "/registry/secrets/default/db: app: shop"),
    ] {
        let text = kvctl(line)?;
        ensure!(text.contains(part) && !text.contains("hunter"), "{line}: {text}");
    }
    let text = kvctl("get /registry/secrets/default/db --pretty --show-secrets")?;
    ensure!(text.contains("password: hunter3"), "{text}");
    let all = kvctl("get /registry/ --prefix --pretty")?;
    ensure!(!all.contains("k8s\0") && !all.contains("damaged: mark"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs kube-apiserver, kubectl, etcd"]
async fn api_servers_move_from_etcd_one_by_one_without_a_failed_request() -> Result<()> {
    let old = Cluster::start_program(Some(&etcd()?), 1, &[]).await?;
    let unmoved = ApiServer::start(&old.client_urls()).await?;
    let ((new, first), while_copying) = under_load(&[&unmoved], "copy", async {
        let follow = format!("--follow={}", old.client_urls().join(","));
        let new = Cluster::start(3, &[FLAGS, &[&follow]].concat()).await?;
        for member in &new.members {
            wait::until("the copy", READY_DEADLINE, || async {
                ensure!(http::get(&member.client_address(), "/readyz")?.status == 200);
                Ok(())
            })
            .await?;
        }
        let first = ApiServer::start(&new.client_urls()).await?;
        Ok((new, first))
    })?;
    let (second, while_moving) = under_load(&[&unmoved, &first], "move", async {
        let refused = new.members[0].kvctl(&["follow", "take-over"])?;
        let reason = String::from_utf8(refused.stderr)?;
        ensure!(reason.contains("first point the remaining clients at this cluster"), "{reason}");
        ApiServer::start(&new.client_urls()).await
    })?;
    drop(unmoved);
    let ((), while_taking_over) = under_load(&[&first, &second], "take-over", async {
        Kvctl::of(&new.members[0]).succeed(&["follow", "take-over", "--quiet-for=2s"])?;
        drop(old);
        // The API servers compact in this time.
        tokio::time::sleep(2 * CALM).await;
        Ok(())
    })?;
    let failures = [while_copying, while_moving, while_taking_over].concat();
    ensure!(failures.is_empty(), "{failures:#?}");
    Ok(())
}

/// Creates pods until `is_done`. Returns the acknowledged ones with their resource versions.
fn create_versioned(
    api: &ApiServer,
    prefix: &str,
    is_done: impl Fn(usize) -> bool,
) -> Vec<(String, u64)> {
    let mut pods = Vec::new();
    for number in (0..).take_while(|number| !is_done(*number)) {
        let name = format!("{prefix}-{number}");
        let container = json!({ "name": "app", "image": "app" });
        let pod = json!({ "metadata": { "name": name }, "spec": { "containers": [container] } });
        let answer = api.call("POST", "/api/v1/namespaces/default/pods", &pod).ok();
        let version =
            answer.and_then(|pod| pod["metadata"]["resourceVersion"].as_str()?.parse().ok());
        pods.extend(version.map(|version| (name, version)));
        std::thread::sleep(Duration::from_millis(20));
    }
    pods
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs kube-apiserver, kubectl, etcd"]
async fn an_api_server_moves_to_kvd_and_back_to_an_etcd() -> Result<()> {
    let old = Cluster::start_program(Some(&etcd()?), 1, &[]).await?;
    let api = ApiServer::start(&old.client_urls()).await?;
    let mut pods = create_versioned(&api, "etcd", |count| count == 20);
    let follow = format!("--follow={}", old.client_urls().join(","));
    let kvd = Cluster::start(3, &[FLAGS, &[&follow]].concat()).await?;
    drop(api);
    let api = ApiServer::start(&kvd.client_urls()).await?;
    wait::until("the cutover", 2 * READY_DEADLINE, || async {
        Kvctl::of(&kvd.members[0]).succeed(&["follow", "take-over", "--quiet-for=2s"])?;
        Ok(())
    })
    .await?;
    drop(old);
    pods.extend(create_versioned(&api, "kvd", |count| count == 20));

    let mut new = mirror::restore_etcd(&kvd, 1, &[])?;
    let mut running = mirror::start(&kvd, &new, &["run"])?;
    new.start_all().await?;
    running.wait_log("hashes equal", 2 * READY_DEADLINE).await?;
    let (_, watched_from) = api.list()?;
    let stop = AtomicBool::new(false);
    let (mirrored, went_back) = std::thread::scope(|threads| {
        let writer =
            threads.spawn(|| create_versioned(&api, "mirror", |_| stop.load(Ordering::Relaxed)));
        let went_back =
            mirror::command(&kvd, &new, &["go-back"]).and_then(|mut it| Ok(it.checked_output()?));
        stop.store(true, Ordering::Relaxed);
        (writer.join(), went_back)
    });
    let went_back = went_back?;
    ensure!(went_back.status.success(), "{went_back:?}\n{}", running.log());
    let mirrored = mirrored.ok().context("the writer panicked")?;
    ensure!(!mirrored.is_empty() && api.create("fenced").is_err());
    pods.extend(mirrored);
    drop(api);

    let api = ApiServer::start(&new.client_urls()).await?;
    drop((kvd, running));
    pods.extend(create_versioned(&api, "back", |count| count == 20));
    let (listed, version) = api.list()?;
    for prefix in ["etcd", "kvd", "back"] {
        ensure!(pods.iter().any(|(name, _)| name.starts_with(prefix)), "{pods:?}");
    }
    ensure!(pods.iter().all(|(name, _)| listed.contains(name)), "{pods:?}\n{listed:?}");
    ensure!(pods.is_sorted_by(|one, next| one.1 < next.1), "{pods:?}");
    ensure!(version.parse::<u64>()? > watched_from.parse()?);
    Ok(())
}

/// Creates a ConfigMap with `bytes` of data, or replaces it if `path` ends with its name.
fn write_config(api: &ApiServer, path: &str, name: &str, bytes: usize) -> Result<()> {
    let data = format!("{}{}", "x".repeat(bytes), rand::random::<u8>() % 10);
    let object = json!({ "metadata": { "name": name }, "data": { "data": data } });
    let method = if path.ends_with(name) { "PUT" } else { "POST" };
    api.call(method, path, &object).map(drop)
}

/// Has a control plane fill its quota. Then it floods while it renews its lease and deletes a namespace.
async fn fill_and_flood(noisy: &ApiServer) -> Result<()> {
    const LEASE: &str =
        "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/kube-controller-manager";
    const DOOMED: &str = "/api/v1/namespaces/doomed";
    const CONFIGS: &str = "/api/v1/namespaces/default/configmaps";
    let get = |path| noisy.call("GET", path, &json!(null));
    let patience = Duration::from_secs(120);
    let controllers = noisy.start_controller_manager()?;
    let elected = wait::until("a leader", patience, || async { get(LEASE) }).await?;
    noisy.call("POST", "/api/v1/namespaces", &json!({ "metadata": { "name": "doomed" } }))?;
    let container = json!({ "name": "app", "image": "app" });
    let pod = json!({ "metadata": { "name": "pod" }, "spec": { "containers": [container] } });
    noisy.call("POST", &format!("{DOOMED}/pods"), &pod)?;
    for bytes in [100_000, 5_000, 0] {
        let mut results =
            (0..100).map(|it| write_config(noisy, CONFIGS, &format!("c{bytes}-{it}"), bytes));
        let refusal = results.find_map(Result::err).context("no refusal")?.to_string();
        ensure!(
            refusal.contains("database space exceeded") && refusal.contains("/noisy/"),
            "{refusal}"
        );
    }
    let stop = AtomicBool::new(false);
    let flood = || {
        let mut refusals = 0;
        while !stop.load(Ordering::Relaxed) {
            let rewritten =
                write_config(noisy, &format!("{CONFIGS}/c100000-0"), "c100000-0", 100_000);
            refusals +=
                usize::from(rewritten.is_err_and(|it| it.to_string().contains("of history")));
        }
        refusals
    };
    let beside_flood = async {
        // Twice the time after which a leader gives up.
        tokio::time::sleep(Duration::from_secs(20)).await;
        noisy.call("DELETE", DOOMED, &json!(null))?;
        wait::until("the end of the namespace", patience, || async {
            ensure!(
                get(DOOMED).is_err_and(|it| it.to_string().contains(": 404 ")),
                "{}",
                controllers.log()
            );
            Ok(())
        })
        .await
    };
    let (result, refusals) = std::thread::scope(|threads| {
        let flooding = threads.spawn(flood);
        let result = tokio::task::block_in_place(|| {
            tokio::runtime::Handle::current().block_on(beside_flood)
        });
        stop.store(true, Ordering::Relaxed);
        (result, flooding.join())
    });
    result?;
    let refusals = refusals.ok().context("the flood panicked")?;
    println!("{refusals} writes were refused for their history");
    let before = &elected["spec"];
    let after = &get(LEASE)?["spec"];
    let log = controllers.log();
    ensure!(refusals > 0 && after["renewTime"] != before["renewTime"]);
    ensure!(!log.contains("leaderelection lost"), "{log}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes a minute: make tenants"]
async fn a_control_plane_fills_its_quota_and_floods_beside_another() -> Result<()> {
    let cluster = Cluster::start(3, FLAGS).await?;
    let quiet = ApiServer::start(&cluster.client_urls()).await?;
    let noisy = ApiServer::start_below(&cluster.client_urls(), "/noisy").await?;
    let set = ["quota", "set", "/noisy/", "--bytes=2MB", "--history-bytes=3MB"];
    Kvctl::of(&cluster.members[0]).succeed(&set)?;
    let ((), failures) = under_load(&[&quiet], "quiet", fill_and_flood(&noisy))?;
    ensure!(failures.is_empty(), "{failures:#?}");
    Ok(())
}
