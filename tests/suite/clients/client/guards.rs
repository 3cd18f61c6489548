//! Guards must refuse every write by a client that does not hold the lock or lead the election.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use kvd_client::{Client, Compare, Election, Error, Mutex, Op, PutOptions, Session, Txn};
use tokio::time::timeout;

use super::{SHORT_DEADLINE, start, wait_keys};

/// Reports whether a write under `guard` succeeds.
async fn writes(client: &Client, guard: impl IntoIterator<Item = Compare>) -> Result<bool> {
    let put = Op::put("written", "", PutOptions::new());
    let txn = Txn::new().when(guard).and_then([put]);
    Ok(client.txn(txn).await?.succeeded)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lock_or_term_that_is_over_is_no_permission() -> Result<()> {
    let (_cluster, client) = start().await?;
    let session = Session::new(&client, 60).await?;
    let mut mutex = Mutex::new(&session, "l");
    ensure!(!writes(&client, mutex.is_owner()).await?, "never locked");
    mutex.lock().await?;
    ensure!(writes(&client, mutex.is_owner()).await?, "the owner");
    mutex.unlock().await?;
    ensure!(!writes(&client, mutex.is_owner()).await?, "unlocked");

    let mut election = Election::new(&session, "e");
    ensure!(!writes(&client, election.is_leader()).await?, "no candidate");
    election.campaign("a").await?;
    ensure!(writes(&client, election.is_leader()).await?, "the leader");
    election.resign().await?;
    ensure!(!writes(&client, election.is_leader()).await?, "resigned");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lock_that_took_too_long_owns_nothing() -> Result<()> {
    let (_cluster, client) = start().await?;
    let one = Session::new(&client, 60).await?;
    let two = Session::new(&client, 60).await?;
    let mut holder = Mutex::new(&one, "l");
    let mut late = Mutex::new(&two, "l");
    holder.lock().await?;
    let waited = timeout(Duration::from_millis(300), late.lock()).await;
    ensure!(waited.is_err(), "two hold the lock");
    ensure!(!writes(&client, late.is_owner()).await?, "two may write");
    ensure!(matches!(late.unlock().await, Err(Error::NotLocked)));
    wait_keys(&client, "l/", 1).await?;
    holder.unlock().await?;
    let mut next = Mutex::new(&one, "l");
    timeout(SHORT_DEADLINE, next.lock()).await.context("somebody who gave up is waited for")??;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_campaign_that_took_too_long_leads_nobody() -> Result<()> {
    let (_cluster, client) = start().await?;
    let one = Session::new(&client, 60).await?;
    let two = Session::new(&client, 60).await?;
    let mut leader = Election::new(&one, "e");
    let mut late = Election::new(&two, "e");
    leader.campaign("a").await?;
    let waited = timeout(Duration::from_millis(300), late.campaign("b")).await;
    ensure!(waited.is_err(), "two lead");
    let result = late.proclaim("c").await;
    ensure!(matches!(result, Err(Error::NotLeader)), "{result:?}");
    ensure!(!writes(&client, late.is_leader()).await?, "two may write");
    wait_keys(&client, "e/", 1).await?;
    ensure!(leader.leader().await?.kvs[0].value == "a");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_guard_unlocks_when_it_is_dropped_and_tells_when_it_is_lost() -> Result<()> {
    let (_cluster, client) = start().await?;
    let session = Session::new(&client, 60).await?;
    let fails = async || -> Result<()> {
        let guard = session.lock("l").await?;
        ensure!(writes(&client, [guard.is_owner()]).await?, "the owner");
        Err(Error::Canceled)?
    };
    ensure!(fails().await.is_err());
    wait_keys(&client, "l/", 0).await?;

    // Two tasks with one session are two owners.
    let first = session.lock("l").await?;
    ensure!(matches!(session.try_lock("l").await, Err(Error::Locked)));
    let other = session.clone();
    let second = tokio::spawn(async move { other.lock("l").await });
    wait_keys(&client, "l/", 2).await?;
    ensure!(!second.is_finished(), "two tasks hold one lock");
    let token = first.fencing_token();
    let guard = first.is_owner();
    first.unlock().await?;
    let second = timeout(SHORT_DEADLINE, second).await???;
    ensure!(second.fencing_token() > token);
    ensure!(!writes(&client, [guard]).await?, "the former owner wrote");

    let mut term = session.campaign("e", "a").await?;
    term.proclaim("b").await?;
    let over = async { tokio::join!(second.lost(), term.lost()) };
    ensure!(timeout(Duration::from_millis(100), over).await.is_err());
    client.lease_revoke(session.lease()).await?;
    timeout(SHORT_DEADLINE, async { tokio::join!(second.lost(), term.lost()) })
        .await
        .context("nobody told that the lock is lost")?;
    ensure!(!writes(&client, [second.is_owner()]).await?, "lost");
    ensure!(matches!(term.proclaim("c").await, Err(Error::NotLeader)));
    Ok(())
}

/// A service that keeps its session together with the lock that it made with it.
struct Service {
    session: Session,
    lock: Mutex<'static>,
    election: Election<'static>,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_struct_holds_a_session_with_its_lock_and_election() -> Result<()> {
    let (_cluster, client) = start().await?;
    let session = Session::new(&client, 60).await?;
    let mut service = Service {
        lock: Mutex::new(&session, "l"),
        election: Election::new(&session, "e"),
        session,
    };
    service.lock.lock().await?;
    service.election.campaign("a").await?;
    let Service { session, lock, .. } = service;
    session.close().await?;
    ensure!(!writes(&client, lock.is_owner()).await?, "after the end");
    wait_keys(&client, "l/", 0).await
}
