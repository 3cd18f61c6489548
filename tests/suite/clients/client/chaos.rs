//! Owners of one lock that give up, pause and die at random. Every write under the lock is checked.
//!
//! The owners are separate processes. A paused one still believes that it holds the lock. Each
//! write puts the owner's fencing token into one key, under the guard of its lock. In the history
//! of that key, no token may follow a higher one. Each token must belong to the first key in the
//! queue at the revision of its write.
//!
//! `KVD_LOCK_SECONDS` sets the length of the run. `KVD_SEED` replays the choices of a run, but not
//! the schedule of its processes, which the machine decides.

use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use kvd_base::seed::env_number;
use kvd_client::{
    Client, GetOptions, LockGuard, Mutex, Op, PutOptions, Session, SortOrder, SortTarget, Txn,
    WatchOptions,
};
use kvd_tests::process::Process;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rustix::process::Signal;
use tokio::time::{sleep, timeout};

use super::{SHORT_DEADLINE, start, wait_keys};

/// Environment variable with the endpoint for the competing processes.
const ENDPOINT: &str = "KVD_LOCK_ENDPOINT";
const OWNERS: usize = 4;
/// Least number of holds in a run. Fewer would prove little.
const HOLDS_MIN: usize = 10;
/// Time to live of the leases. It is shorter than the longest pause of a process.
const TTL: i64 = 2;

fn owner(endpoint: &str, seed: u64, folder: &std::path::Path) -> Result<Process> {
    let mut command = Command::new(std::env::current_exe()?);
    command
        .args(["client::chaos::an_owner", "--exact", "--ignored", "--nocapture"])
        .env(ENDPOINT, endpoint)
        .env("KVD_SEED", seed.to_string())
        .stdin(Stdio::null());
    Process::start(command, folder, &format!("owner-{seed}.log"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn owners_that_give_up_stand_still_and_die_never_write_at_once() -> Result<()> {
    let seed = kvd_base::seed::seed();
    println!("seed {seed}: replay with KVD_SEED={seed} make suite SUITE=clients TEST=chaos");
    let length = Duration::from_secs(env_number("KVD_LOCK_SECONDS").unwrap_or(8));
    let mut random = StdRng::seed_from_u64(seed);
    let (cluster, client) = start().await?;
    let endpoint = cluster.members[0].client_url();
    let folder = cluster.folder();
    let mut seeds = seed..;
    let mut next = || owner(&endpoint, seeds.next().unwrap_or(seed), folder);
    let mut owners = Vec::new();
    for _ in 0..OWNERS {
        owners.push(next()?);
    }
    let holds = Arc::new(AtomicUsize::new(0));
    let history = tokio::spawn(check(client.clone(), Arc::clone(&holds)));
    let end = Instant::now() + length;
    while Instant::now() < end || holds.load(Ordering::Relaxed) < HOLDS_MIN {
        ensure!(!history.is_finished(), "{:?}", history.await);
        ensure!(end.elapsed() < 2 * SHORT_DEADLINE, "owners are stuck: {holds:?}");
        sleep(Duration::from_millis(random.random_range(50..500))).await;
        let one = random.random_range(0..OWNERS);
        if random.random_bool(0.4) {
            owners[one].signal(Signal::KILL)?;
            owners[one].wait_exit(SHORT_DEADLINE).await?;
            owners[one] = next()?;
        } else {
            owners[one].signal(Signal::STOP)?;
            // The longest pause is twice as long as a lease lasts.
            sleep(Duration::from_millis(random.random_range(50..4_000))).await;
            owners[one].signal(Signal::CONT)?;
        }
    }
    for one in &mut owners {
        one.signal(Signal::KILL)?;
        one.wait_exit(SHORT_DEADLINE).await?;
    }
    // The keys of the dead processes are deleted with their leases. Afterwards the queue must be
    // empty.
    let session = Session::new(&client, 60).await?;
    let last = timeout(SHORT_DEADLINE, session.lock("l")).await??;
    wait_keys(&client, "l/", 1).await?;
    write(&client, &last, "end").await?;
    let writes = timeout(SHORT_DEADLINE, history).await???;
    println!("{writes} writes under {holds:?} holds");
    Ok(())
}

/// Checks the history of the key that every owner writes, and counts the owners. Returns the number
/// of writes.
async fn check(client: Client, holds: Arc<AtomicUsize>) -> Result<usize> {
    let mut watch = client.watch("out", WatchOptions::new().revision(1)).await?;
    let mut writes = 0;
    let mut highest = 0;
    loop {
        for event in watch.next().await?.events {
            let kv = event.kv.context("a pair")?;
            let text = String::from_utf8(kv.value.to_vec())?;
            let (token, by) = text.split_once(' ').context("a token")?;
            let token: i64 = token.parse()?;
            ensure!(token >= highest, "{text} came after {highest}");
            holds.fetch_add(usize::from(token > highest), Ordering::Relaxed);
            highest = token;
            writes += 1;
            let options = GetOptions::new()
                .prefix()
                .revision(kv.mod_revision)
                .sort(SortTarget::Create, SortOrder::Ascend)
                .limit(1);
            let first = client.get("l/", options).await?.kvs.first().map(|kv| kv.create_revision);
            ensure!(first == Some(token), "{text} wrote while {first:?} held the lock");
            if by == "end" {
                return Ok(writes);
            }
        }
    }
}

/// Writes the token while the lock is held. Returns false if the lock is lost.
async fn write(client: &Client, guard: &LockGuard, by: &str) -> kvd_client::Result<bool> {
    let text = format!("{} {by}", guard.fencing_token());
    let put = Op::put("out", text, PutOptions::new());
    let txn = Txn::new().when([guard.is_owner()]).and_then([put]);
    Ok(client.txn(txn).await?.succeeded)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "a process of the test above, which kills it"]
async fn an_owner() -> Result<()> {
    let endpoint = std::env::var(ENDPOINT).context("started by hand")?;
    let mut random = StdRng::seed_from_u64(env_number("KVD_SEED").context("a seed")?);
    let client = Client::builder([endpoint]).build()?;
    loop {
        // Any error ends the session, as it would in a service.
        let outcome = compete(&client, &mut random).await;
        println!("{outcome:?}");
    }
}

async fn compete(client: &Client, random: &mut StdRng) -> Result<()> {
    let session = Session::new(client, TTL).await?;
    loop {
        let patience = Duration::from_millis(random.random_range(1..300));
        if random.random_bool(0.2) {
            // Gives up at a random moment, sometimes while it holds the lock.
            let mut mutex = Mutex::new(&session, "l");
            if let Ok(locked) = timeout(patience, mutex.lock()).await {
                locked?;
                drop(timeout(patience / 100, mutex.unlock()).await);
            }
            continue;
        }
        let Ok(guard) = timeout(patience, session.lock("l")).await else {
            continue;
        };
        let guard = guard?;
        for _ in 0..random.random_range(1..20) {
            ensure!(write(client, &guard, "owner").await?, "the lock is lost");
        }
        if random.random_bool(0.5) {
            guard.unlock().await?;
        }
    }
}
