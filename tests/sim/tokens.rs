//! Logins and the expiry of tokens, in simulated time.
//!
//! A token in use stays valid through faults, an idle one ends on time, and an ended one never comes back.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use futures_util::future::try_join_all;
use kvd_api::error::WireError;
use kvd_api::pb::etcdserverpb::auth_client::AuthClient;
use kvd_api::pb::etcdserverpb::kv_client::KvClient;
use kvd_api::pb::etcdserverpb::watch_client::WatchClient;
use kvd_api::pb::etcdserverpb::{
    AuthUserAddRequest, AuthUserGrantRoleRequest, AuthenticateRequest, RangeRequest, WatchRequest,
};
use kvd_tests::requests;
use kvd_tests::workload::Way;
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::time::{sleep, timeout};
use tonic::{Code, Request};

use crate::checks::{self, connect};
use crate::damage::Run;
use crate::faults::{Fault, Kind};
use crate::users;

/// The members' `--auth-token-ttl`.
pub const LIFETIME: Duration = Duration::from_secs(10);
/// Longer than a member waits for a quorum.
const PATIENCE: Duration = Duration::from_secs(15);
const USER: &str = "alice";
const FAULTS: usize = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Answer {
    Accepted,
    Invalid,
    Unavailable,
}

/// Plays a run to its end, and returns its summary.
pub async fn play(random: StdRng) -> Result<String> {
    let mut run = Run::start(random).await?;
    let channel = connect(&run.ways[0]).await?;
    let mut auth = AuthClient::new(channel.clone());
    users::enable(channel).await?;
    let user =
        AuthUserAddRequest { name: USER.into(), password: "pw".into(), ..Default::default() };
    auth.user_add(user).await?;
    auth.user_grant_role(AuthUserGrantRoleRequest { user: USER.into(), role: "root".into() })
        .await?;

    let ended = expire_on_time(&run).await?;
    log_in_repeatedly(&run, &ended).await?;
    cut_a_follower_off(&mut run).await?;
    lose_the_quorum(&mut run).await?;
    suffer_faults(&mut run, &ended).await?;
    Ok(format!("tokens kept through {FAULTS} faults, {}", run.cluster.check_logs()?))
}

/// Checks both bounds of a token's lifetime, and that a stream counts as use. Returns an ended token.
async fn expire_on_time(run: &Run) -> Result<String> {
    let follower = &run.ways[follower(run)?];
    let [rarely_used, streamed] = [log_in(run).await?, log_in(run).await?];
    let requests = with_token(tokio_stream::pending::<WatchRequest>(), &streamed)?;
    let _stream = WatchClient::new(connect(follower).await?).watch(requests).await?;
    let use_rarely = async {
        for way in run.ways.iter().take(3) {
            sleep(LIFETIME.mul_f64(0.98)).await;
            ensure!(ask(way, &rarely_used).await? == Answer::Accepted, "a token ended early");
        }
        Ok(())
    };
    // These start at different times, so that one of them meets the worst phase of the members' timers.
    let leave_idle = try_join_all((0..10).map(async |number| {
        sleep(LIFETIME / 100 * number).await;
        let token = log_in(run).await?;
        sleep(LIFETIME / 2).await;
        ensure!(ask(follower, &token).await? == Answer::Accepted);
        sleep(LIFETIME.mul_f64(1.5)).await;
        expect_everywhere(run, &token, Answer::Invalid).await.context("an idle token")?;
        Ok(token)
    }));
    let ((), mut ended) = tokio::try_join!(use_rarely, leave_idle)?;
    expect_everywhere(run, &streamed, Answer::Accepted).await.context("a stream's token")?;
    ended.pop().context("a token")
}

/// A login returns the token that it was sent with, and counts as its use, unless that token has `ended`.
async fn log_in_repeatedly(run: &Run, ended: &str) -> Result<()> {
    let token = log_in(run).await?;
    for way in run.ways.iter().take(2) {
        ensure!(log_in_again(way, ended).await? != ended, "an ended token has come back");
        sleep(LIFETIME.mul_f64(0.8)).await;
        ensure!(log_in_again(way, &token).await? == token, "a login has replaced a valid token");
    }
    expect_everywhere(run, &token, Answer::Accepted).await.context("after repeated logins")?;
    expect_everywhere(run, ended, Answer::Invalid).await.context("after repeated logins")
}

/// A member that is cut off serves the token that is in use there, and cannot judge the other one.
async fn cut_a_follower_off(run: &mut Run) -> Result<()> {
    let leader = run.cluster.leader().context("a login has succeeded")?;
    let follower = follower(run)?;
    let [used_there, used_elsewhere] = [log_in(run).await?, log_in(run).await?];
    expect_everywhere(run, &used_elsewhere, Answer::Accepted).await?;
    Fault::of(Kind::Isolated, follower).begin(&mut run.cluster, &mut run.random, 5 * LIFETIME)?;
    for _ in 0..4 {
        ensure!(ask(&run.ways[follower], &used_there).await? == Answer::Accepted);
        ensure!(ask(&run.ways[leader], &used_elsewhere).await? == Answer::Accepted);
        sleep(LIFETIME / 3).await;
    }
    let answer = ask(&run.ways[follower], &used_elsewhere).await?;
    ensure!(answer == Answer::Unavailable, "a member that is cut off answered {answer:?}");
    heal(run).await
}

/// The time without a quorum does not count, whether or not the leader stays.
async fn lose_the_quorum(run: &mut Run) -> Result<()> {
    let token = log_in(run).await?;
    let survivor = run.random.random_range(0..run.ways.len());
    for (index, machine) in run.cluster.machines.iter_mut().enumerate() {
        if index != survivor {
            machine.kill(&run.cluster.world)?;
        }
    }
    sleep(2 * LIFETIME).await;
    heal(run).await?;
    sleep(LIFETIME / 2).await;
    expect_everywhere(run, &token, Answer::Accepted).await.context("after a quorum loss")
}

/// Uses a token at every member during random faults, beside one that has ended.
async fn suffer_faults(run: &mut Run, ended: &str) -> Result<()> {
    let token = log_in(run).await?;
    for _ in 0..FAULTS {
        let fault = Fault::draw(&mut run.random, run.ways.len(), run.cluster.leader());
        let duration = LIFETIME.mul_f64(run.random.random_range(0.3..1.5));
        fault.begin(&mut run.cluster, &mut run.random, duration)?;
        let ways = run.ways.clone();
        let clients = try_join_all(ways.iter().map(|way| keep_using(way, &token, ended)));
        let recovery = async {
            sleep(duration).await;
            heal(run).await
        };
        tokio::select! {
            result = clients => drop(result.with_context(|| format!("{fault:?}"))?),
            result = recovery => result?,
        }
        expect_everywhere(run, &token, Answer::Accepted).await.context("after a fault")?;
        expect_everywhere(run, ended, Answer::Invalid).await.context("after a fault")?;
    }
    Ok(())
}

/// Returns only if a member refuses `token` or accepts `ended`.
async fn keep_using(way: &Way, token: &str, ended: &str) -> Result<()> {
    loop {
        for (token, wrong) in [(token, Answer::Invalid), (ended, Answer::Accepted)] {
            // A fault may break the connection or delay the answer.
            if let Ok(Ok(answer)) = timeout(LIFETIME / 10, ask(way, token)).await {
                ensure!(answer != wrong, "a member answered {answer:?}");
            }
        }
        sleep(LIFETIME / 10).await;
    }
}

async fn heal(run: &mut Run) -> Result<()> {
    run.cluster.heal(&mut run.random)?;
    run.all_agree().await?;
    checks::same_hashes(&run.ways).await.map(drop)
}

fn follower(run: &Run) -> Result<usize> {
    Ok((run.cluster.leader().context("a write has succeeded")? + 1) % run.ways.len())
}

async fn log_in(run: &Run) -> Result<String> {
    let login = AuthenticateRequest { name: USER.into(), password: "pw".into() };
    let mut auth = AuthClient::new(connect(&run.ways[0]).await?);
    Ok(auth.authenticate(login).await?.into_inner().token)
}

async fn log_in_again(way: &Way, token: &str) -> Result<String> {
    let login = AuthenticateRequest { name: USER.into(), password: "pw".into() };
    let mut auth = AuthClient::new(connect(way).await?);
    Ok(auth.authenticate(with_token(login, token)?).await?.into_inner().token)
}

fn with_token<T>(message: T, token: &str) -> Result<Request<T>> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("token", token.parse()?);
    Ok(request)
}

/// Makes a read that needs no quorum by itself.
async fn ask(way: &Way, token: &str) -> Result<Answer> {
    let read = with_token(RangeRequest { serializable: true, ..requests::get("key") }, token)?;
    match timeout(PATIENCE, KvClient::new(way().await?).range(read)).await? {
        Ok(_) => Ok(Answer::Accepted),
        Err(status) if WireError::of(&status) == Some(WireError::InvalidAuthToken) => {
            Ok(Answer::Invalid)
        }
        Err(status) if status.code() == Code::Unavailable => Ok(Answer::Unavailable),
        Err(status) => bail!(status),
    }
}

async fn expect_everywhere(run: &Run, token: &str, expected: Answer) -> Result<()> {
    for (way, machine) in run.ways.iter().zip(&run.cluster.machines) {
        let answer = ask(way, token).await?;
        ensure!(answer == expected, "m{} answered {answer:?}, not {expected:?}", machine.number);
    }
    Ok(())
}
