//! Certificates and authorities are replaced under load, without a restart and without a failed
//! request.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use kvd_api::pb::etcdserverpb::PutRequest;
use kvd_api::pb::etcdserverpb::kv_client::KvClient;
use kvd_api::pb::mvccpb::KeyValue;
use kvd_tests::cluster::{Cluster, LONG_ELECTION_TIMEOUT};
use kvd_tests::pki::{Authority, Issued, Leaf, Secret};
use kvd_tests::requests;
use kvd_tests::secure::Identity;
use kvd_tests::wait::{self, DEADLINE, SHORT_DEADLINE};
use prost::Message;
use tokio::sync::watch;
use tokio::time::MissedTickBehavior;

const CHANGED: &str = "the TLS files have changed; new connections use them";
/// Clients of each member. Each has its own connection.
const CLIENTS: u32 = 12;
/// Requests per second of all clients together, if the machine is fast enough.
const RATE: u32 = 1_000;
/// Requests to wait for after each change: a second of the load.
const ENOUGH: u64 = 1_000;

/// The files of all members, in one folder, like a Secret that is mounted into all pods.
struct Files {
    secret: Secret,
    leaf: Issued,
    trusted: String,
}

impl Files {
    fn swap(&mut self) -> Result<()> {
        self.secret.swap(&[
            ("tls.crt", self.leaf.cert.as_bytes()),
            ("tls.key", self.leaf.key.as_bytes()),
            ("ca.crt", self.trusted.as_bytes()),
        ])
    }
}

fn arguments(secret: &Secret) -> Vec<String> {
    let cert = secret.path("tls.crt");
    let key = secret.path("tls.key");
    let ca = secret.path("ca.crt");
    [
        ("--cert-file", &cert),
        ("--key-file", &key),
        ("--trusted-ca-file", &ca),
        ("--peer-cert-file", &cert),
        ("--peer-key-file", &key),
        ("--peer-trusted-ca-file", &ca),
    ]
    .into_iter()
    .flat_map(|(flag, value)| [flag.to_owned(), value.clone()])
    .chain(["--client-cert-auth", "--peer-client-cert-auth"].map(str::to_owned))
    .chain(["--tls-recheck-interval=2s", LONG_ELECTION_TIMEOUT].map(str::to_owned))
    .collect()
}

/// Puts and gets at one member until told to stop, always with the current identity.
async fn load(
    address: String,
    client_number: u32,
    mut identity: watch::Receiver<Identity>,
    stop: Arc<AtomicBool>,
    done: Arc<AtomicU64>,
) -> Result<()> {
    let mut turn = 0_u64;
    let first = identity.borrow_and_update().clone();
    let mut client = KvClient::new(first.channel(&address).await?);
    // Each turn makes two requests. A slow machine makes fewer turns.
    let mut turns = tokio::time::interval(Duration::from_secs(1) * (2 * 3 * CLIENTS) / RATE);
    turns.set_missed_tick_behavior(MissedTickBehavior::Delay);
    while !stop.load(Ordering::Relaxed) {
        if identity.has_changed()? {
            let fresh = identity.borrow_and_update().clone();
            client = KvClient::new(fresh.channel(&address).await?);
        }
        turns.tick().await;
        let key = format!("{address}/{client_number}/{}", turn % 100).into_bytes();
        let value = turn.to_string().into_bytes();
        let put = PutRequest {
            key: key.clone().into(),
            value: value.clone().into(),
            ..PutRequest::default()
        };
        client.put(put).await.with_context(|| format!("put {turn} at {address}"))?;
        let range = requests::get(key);
        let reply =
            client.range(range).await.with_context(|| format!("get {turn} at {address}"))?;
        let pair = reply.into_inner().kvs.into_iter().next().context("the pair")?;
        ensure!(KeyValue::decode(pair)?.value == value, "a stale read at {address}");
        turn += 1;
        done.fetch_add(2, Ordering::Relaxed);
    }
    Ok(())
}

/// Waits until both ports of every member have loaded change number `count`.
async fn wait_taken(cluster: &Cluster, count: usize) -> Result<()> {
    wait::until("the change of the files", DEADLINE, || async {
        for member in &cluster.members {
            let taken = member.log().matches(CHANGED).count();
            ensure!(taken >= 2 * count, "{} has {taken}", member.name());
        }
        Ok(())
    })
    .await
}

/// Waits until the load has made `requests` more requests.
async fn wait_load(done: &AtomicU64, requests: u64) -> Result<()> {
    let target = done.load(Ordering::Relaxed) + requests;
    wait::closely_until("the load", DEADLINE, || async {
        let done = done.load(Ordering::Relaxed);
        ensure!(done >= target, "{done} of {target} requests");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_authority_is_exchanged_under_load_without_a_failed_request() -> Result<()> {
    let old = Authority::new("old")?;
    let new = Authority::new("new")?;
    let folder = tempfile::tempdir()?;
    let leaf = old.issue(&Leaf::new("member", 1))?;
    let secret = Secret::new(
        &folder.path().join("secret"),
        &[
            ("tls.crt", leaf.cert.as_bytes()),
            ("tls.key", leaf.key.as_bytes()),
            ("ca.crt", old.pem().as_bytes()),
        ],
    )?;
    let words = arguments(&secret);
    let line: Vec<&str> = words.iter().map(String::as_str).collect();
    let mut cluster = Cluster::prepare_with_tls(3, &line, (true, true))?;
    cluster.start_all().await?;
    let pids: Vec<_> = cluster.members.iter().map(|m| m.pid()).collect();
    let mut files = Files { secret, leaf, trusted: old.pem() };

    let old_leaf = old.issue(&Leaf::new("client", 100))?;
    let both = format!("{}{}", old.pem(), new.pem());
    let before = Identity::new(&old.pem(), Some(&old_leaf))?;
    let (switch, identity) = watch::channel(before);
    let stop = Arc::new(AtomicBool::new(false));
    let done = Arc::new(AtomicU64::new(0));
    let mut clients = Vec::new();
    for member in &cluster.members {
        for number in 0..CLIENTS {
            let load = load(
                member.client_address(),
                number,
                identity.clone(),
                Arc::clone(&stop),
                Arc::clone(&done),
            );
            clients.push(tokio::spawn(load));
        }
    }
    let begun = Instant::now();
    wait_load(&done, ENOUGH).await?;
    // This client never changes its certificate, and keeps a connection open.
    let late = Identity::new(&both, Some(&old_leaf))?;
    let mut late_client = KvClient::new(late.channel(&cluster.members[0].client_address()).await?);
    late_client.range(requests::get("k")).await?;

    // First all trust both authorities. Then members and clients get new certificates. At last the
    // old authority is removed.
    files.trusted = both.clone();
    files.swap()?;
    wait_taken(&cluster, 1).await?;
    wait_load(&done, ENOUGH).await?;
    files.leaf = new.issue(&Leaf::new("member", 2))?;
    files.swap()?;
    // Clients trust both authorities while some members may still have old certificates.
    switch.send(Identity::new(&both, Some(&new.issue(&Leaf::new("client", 101))?))?)?;
    wait_taken(&cluster, 2).await?;
    switch.send(Identity::new(&new.pem(), Some(&new.issue(&Leaf::new("client", 102))?))?)?;
    wait_load(&done, ENOUGH).await?;
    files.trusted = new.pem();
    files.swap()?;
    wait_taken(&cluster, 3).await?;
    // The members close the old client's connection and refuse new ones.
    cluster.members[0].wait_log("its certificate is no longer accepted", DEADLINE).await?;
    wait::until("the end of the old client", SHORT_DEADLINE, || {
        let mut client = late_client.clone();
        async move {
            let range = requests::get("k");
            let answer = client.range(range).await;
            ensure!(answer.is_err(), "it is still served");
            Ok(())
        }
    })
    .await?;
    let mut fresh = KvClient::new(late.channel(&cluster.members[0].client_address()).await?);
    let refused = fresh.range(requests::get("k")).await;
    ensure!(refused.is_err(), "a new connection of the old client is served");
    wait_load(&done, ENOUGH).await?;

    let made = done.load(Ordering::Relaxed);
    let took = begun.elapsed();
    let rate = made as f64 / took.as_secs_f64();
    eprintln!("{made} requests in {took:?}, {rate:.0} a second");
    stop.store(true, Ordering::Relaxed);
    for client in clients {
        client.await??;
    }
    for (member, pid) in cluster.members.iter().zip(pids) {
        ensure!(member.pid() == pid, "{} was restarted", member.name());
        let errors = member.log().matches("\"level\":\"error\"").count();
        ensure!(errors == 0, "{} logged errors", member.name());
    }
    // The peer ports refuse the old certificate, too.
    let hashes = cluster.members.iter().map(|m| m.peer_address());
    for address in hashes {
        let answer = Identity::new(&both, Some(&old_leaf))?.get(&address, "/version").await;
        ensure!(answer.is_err(), "the peer port answers the old certificate: {answer:?}");
    }
    Ok(())
}
