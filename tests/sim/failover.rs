//! The moment of a failover, and what clients see during it and without a quorum. Simulated time makes the
//! moment exact, so this is no timed test.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures_util::future::join_all;
use kvd_api::pb::etcdserverpb::RangeRequest;
use kvd_api::pb::etcdserverpb::request_op::Request;
use kvd_tests::requests;
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::time::{Instant, sleep};

use crate::checks;
use crate::damage::Run;
use crate::faults::{Fault, Kind};
use crate::history::History;
use crate::net::Link;

/// Length of a pause that must not depose the leader. Random timeouts alone would end in half of them.
const SHORT_PAUSE: Duration = Duration::from_millis(1_100);
const SHORT_PAUSES: usize = 8;
/// Longest time until a follower takes a write, after its leader has fallen silent.
const AFTER_SILENCE: Duration = Duration::from_millis(1_500);
/// The same after its leader was killed.
const AFTER_KILL: Duration = Duration::from_millis(200);

/// Pauses the leader briefly and then for long, kills its successor, and returns the summary.
///
/// Errors: an election comes too early or too late.
pub async fn play(random: StdRng) -> Result<String> {
    let mut run = Run::start(random).await?;
    run.all_agree().await?;
    let leader = leader_of(&run)?;
    let terms = run.cluster.world.ledger.terms();
    for _ in 0..SHORT_PAUSES {
        run.cluster.machines[leader].pause(SHORT_PAUSE)?;
        sleep(SHORT_PAUSE + Duration::from_millis(run.random.random_range(900..1_000))).await;
    }
    ensure!(run.cluster.world.ledger.terms() == terms, "a short pause has deposed the leader");

    run.cluster.machines[leader].pause(2 * AFTER_SILENCE)?;
    let silence = write_beside(&run, leader, AFTER_SILENCE).await?;
    sleep(2 * AFTER_SILENCE).await;
    run.all_agree().await?;

    // One voter has long stopped following. Of three, the election needs its vote.
    let leader = leader_of(&run)?;
    let places = run.cluster.places();
    let cut = Link { cut: Some(Instant::now().into_std()), ..Link::default() };
    let pair = (places[leader], places[(leader + 2) % places.len()]);
    run.cluster.world.net.set(pair, cut);
    sleep(2 * AFTER_SILENCE).await;
    run.cluster.machines[leader].kill(&run.cluster.world)?;
    let kill = write_beside(&run, leader, AFTER_KILL).await?;
    run.cluster.heal(&mut run.random)?;
    run.all_agree().await?;
    kill_leader_under_load(&mut run).await?;
    isolate_member(&mut run).await?;
    let logs = run.cluster.check_logs()?;
    Ok(format!("silent {silence:?}, killed {kill:?}, {logs}"))
}

/// Errors: a request through another member fails.
async fn kill_leader_under_load(run: &mut Run) -> Result<()> {
    let leader = leader_of(run)?;
    let clients = checks::others_serve(&run.ways, leader, AFTER_KILL, Duration::from_millis(1));
    let kill = async {
        sleep(Duration::from_micros(run.random.random_range(10_000..50_000))).await;
        run.cluster.machines[leader].kill(&run.cluster.world)
    };
    tokio::try_join!(clients, kill)?;
    run.cluster.heal(&mut run.random)?;
    run.all_agree().await?;
    Ok(())
}

/// Errors: a member without a quorum refuses a serializable read, or serves another request.
async fn isolate_member(run: &mut Run) -> Result<()> {
    let victim = run.random.random_range(0..run.ways.len());
    let channel = checks::connect(&run.ways[victim]).await?;
    Fault::of(Kind::Isolated, victim).begin(
        &mut run.cluster,
        &mut run.random,
        3 * AFTER_SILENCE,
    )?;
    let requests = [
        Request::RequestRange(RangeRequest { serializable: true, ..requests::get("key") }),
        Request::RequestRange(requests::get("key")),
        Request::RequestTxn(requests::if_created_at("key", 0)),
        Request::RequestPut(requests::put("key", "value")),
    ];
    let history = History::default();
    // In the first round, the member does not know that it has lost its quorum.
    for _ in 0..3 {
        let calls = requests.iter().map(|it| history.call(&channel, it.clone(), AFTER_SILENCE));
        let responses = join_all(calls).await;
        ensure!(
            matches!(responses[..], [Some(_), None, None, None]),
            "a member without a quorum has answered {responses:?}"
        );
    }
    run.cluster.heal(&mut run.random)?;
    run.all_agree().await?;
    Ok(())
}

fn leader_of(run: &Run) -> Result<usize> {
    run.cluster.leader().context("a write has succeeded")
}

/// Writes through a follower of `leader`, and returns the time that it took.
async fn write_beside(run: &Run, leader: usize, limit: Duration) -> Result<Duration> {
    let begun = Instant::now();
    checks::serves(&run.ways[(leader + 1) % run.ways.len()]).await?;
    let took = begun.elapsed();
    ensure!(took < limit, "a write took {took:?}, more than {limit:?}");
    Ok(took)
}
