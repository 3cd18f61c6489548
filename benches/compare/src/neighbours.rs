//! A quiet client alone, and beside a neighbour that does one thing at full speed.
//!
//! Both use the same member, each with connections of its own. The quiet client does a put and a get every
//! 20 ms, and beside a storm of logins it logs in instead.

use std::fmt::Write;
use std::time::{Duration, Instant};

use anyhow::Result;
use bytes::Bytes;
use futures_util::stream::{self, StreamExt};
use hdrhistogram::Histogram;
use kvd_api::pb::etcdserverpb::auth_client::AuthClient;
use kvd_api::pb::etcdserverpb::kv_client::KvClient;
use kvd_api::pb::etcdserverpb::request_op::Request as Op;
use kvd_api::pb::etcdserverpb::watch_client::WatchClient;
use kvd_api::pb::etcdserverpb::watch_request::RequestUnion;
use kvd_api::pb::etcdserverpb::{
    AuthenticateRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, WatchCreateRequest,
    WatchRequest,
};
use serde::Serialize;
use tokio::task::JoinSet;

use crate::load;
use crate::secure::{Auth, Connection, PASSWORD, Security, USER};
use crate::servers::{Cluster, Kind, Start};

/// Time between two puts of the quiet client.
const PAUSE: Duration = Duration::from_millis(20);
/// Time for the neighbour to reach its full speed.
const RAMP_UP: Duration = Duration::from_millis(500);
/// Number and size of the values that the neighbour lists.
const LISTED: (usize, usize) = (6_000, 8_000);

/// The things that a neighbour does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Noise {
    /// Keeps 1,000 puts of 100 kB in flight.
    Puts,
    /// Lists 48 MB in a loop.
    Lists,
    /// Does the same in a transaction with a put.
    TxnLists,
    /// Has 10,000 watchers of the quiet client's key, and reads no events.
    Watches,
    /// Keeps 50 logins in flight.
    Logins,
}

impl Noise {
    const ALL: [Noise; 5] = [
        Noise::Puts,
        Noise::Lists,
        Noise::TxnLists,
        Noise::Watches,
        Noise::Logins,
    ];

    /// Returns the number of connections, and of loops on each.
    fn loops(self) -> (usize, usize) {
        match self {
            Noise::Puts => (10, 100),
            Noise::Lists | Noise::TxnLists => (1, 1),
            Noise::Watches => (10, 10),
            Noise::Logins => (1, 50),
        }
    }
}

/// The quiet client's times in one phase.
#[derive(Clone, Copy, Debug, Serialize)]
struct Phase {
    p50_us: u64,
    p99_us: u64,
    errors: u64,
}

/// The effect of one neighbour on one server.
#[derive(Clone, Debug, Serialize)]
pub struct Neighbour {
    noise: String,
    server: String,
    members: usize,
    alone: Phase,
    beside: Phase,
    /// Resident bytes of all members at the end.
    memory: u64,
}

/// Measures each kind of neighbour with a cluster of its own, for `length` alone and `length` beside it.
///
/// Errors: when a cluster does not start or cannot be filled.
pub async fn measure(kind: &Kind, start: Start<'_>, length: Duration) -> Result<Vec<Neighbour>> {
    let mut results = Vec::new();
    for noise in Noise::ALL {
        let auth = if noise == Noise::Logins {
            Auth::Simple
        } else {
            Auth::None
        };
        let security = Security { auth, tls: false };
        let cluster = Cluster::start(kind, Start { security, ..start }).await?;
        if matches!(noise, Noise::Lists | Noise::TxnLists) {
            load::fill(&cluster, LISTED.0, LISTED.1).await?;
        }
        let connection = cluster.connect(0).await?;
        let alone = quiet(&connection, noise, length).await?;
        let (mut loops, (connections, each)) = (JoinSet::new(), noise.loops());
        for _ in 0..connections {
            let connection = cluster.connect(0).await?;
            for _ in 0..each {
                loops.spawn(noisy(connection.clone(), noise));
            }
        }
        tokio::time::sleep(RAMP_UP).await;
        let result = Neighbour {
            noise: format!("{noise:?}").to_lowercase(),
            server: kind.name().to_owned(),
            members: start.members,
            alone,
            beside: quiet(&connection, noise, length).await?,
            memory: cluster.memory()?,
        };
        // A neighbour that has ended has not been measured.
        if let Some(ended) = loops.try_join_next() {
            ended??;
        }
        loops.shutdown().await;
        eprintln!("{result:?}");
        results.push(result);
    }
    Ok(results)
}

fn put(key: &'static str, value: Bytes) -> PutRequest {
    PutRequest {
        key: key.into(),
        value,
        ..PutRequest::default()
    }
}

fn range(key: &'static str, range_end: &'static str) -> RangeRequest {
    RangeRequest {
        key: key.into(),
        range_end: range_end.into(),
        ..RangeRequest::default()
    }
}

async fn log_in(connection: &Connection) -> Result<(), tonic::Status> {
    let (name, password) = (USER.to_owned(), PASSWORD.to_owned());
    let mut auth = AuthClient::new(connection.clone());
    auth.authenticate(AuthenticateRequest { name, password })
        .await
        .map(drop)
}

async fn quiet(connection: &Connection, noise: Noise, length: Duration) -> Result<Phase> {
    let mut kv = KvClient::new(connection.clone());
    let (mut times, mut errors) = (Histogram::<u64>::new(3)?, 0);
    let end = Instant::now() + length;
    for is_put in [true, false].into_iter().cycle() {
        let began = Instant::now();
        let result = match (noise, is_put) {
            (Noise::Logins, _) => log_in(connection).await,
            (_, true) => kv.put(put("quiet", "value".into())).await.map(drop),
            (_, false) => kv.range(range("quiet", "")).await.map(drop),
        };
        times.record(u64::try_from(began.elapsed().as_micros())?)?;
        errors += u64::from(result.is_err());
        if Instant::now() >= end {
            break;
        }
        tokio::time::sleep(PAUSE / 2).await;
    }
    Ok(Phase {
        p50_us: times.value_at_quantile(0.5),
        p99_us: times.value_at_quantile(0.99),
        errors,
    })
}

/// Makes noise until it is aborted. It repeats requests that the server refuses.
async fn noisy(connection: Connection, noise: Noise) -> Result<()> {
    let mut kv = KvClient::new(connection.clone()).max_decoding_message_size(usize::MAX);
    let value = Bytes::from(vec![7; 100_000]);
    let ops = [
        Op::RequestPut(put("noisy", Bytes::new())),
        Op::RequestRange(range("key/", "key0")),
    ];
    let txn = TxnRequest {
        success: ops.map(|op| RequestOp { request: Some(op) }).into(),
        ..TxnRequest::default()
    };
    loop {
        let result = match noise {
            Noise::Puts => kv.put(put("noisy", value.clone())).await.map(drop),
            Noise::Lists => kv.range(range("key/", "key0")).await.map(drop),
            Noise::TxnLists => kv.txn(txn.clone()).await.map(drop),
            Noise::Logins => log_in(&connection).await,
            Noise::Watches => return watch_without_reading(connection).await,
        };
        if result.is_err() {
            tokio::time::sleep(PAUSE).await;
        }
    }
}

async fn watch_without_reading(connection: Connection) -> Result<()> {
    let create = WatchCreateRequest {
        key: "quiet".into(),
        ..WatchCreateRequest::default()
    };
    let request_union = Some(RequestUnion::CreateRequest(create));
    let requests = stream::repeat(WatchRequest { request_union }).take(100);
    let mut watches = WatchClient::new(connection);
    let _unread = watches.watch(requests.chain(stream::pending())).await?;
    std::future::pending().await
}

/// Returns the table of the results, or nothing if there are none.
pub fn markdown(results: &[Neighbour]) -> String {
    let mut text = String::new();
    if !results.is_empty() {
        text.push_str(
            "\n| neighbour | members | server | alone p50 us | alone p99 us | beside p50 us | beside p99 us | \
             errors | MiB |\n|---|---|---|---|---|---|---|---|---|\n",
        );
    }
    for one in results {
        let Neighbour {
            noise,
            server,
            members,
            alone,
            beside,
            memory,
        } = one;
        let row = writeln!(
            text,
            "| {noise} | {members} | {server} | {} | {} | {} | {} | {} | {} |",
            alone.p50_us,
            alone.p99_us,
            beside.p50_us,
            beside.p99_us,
            alone.errors + beside.errors,
            memory >> 20,
        );
        row.unwrap_or_default();
    }
    text
}
