//! Offers a cluster more requests than it can serve, and counts those that it answers before their deadline.
//!
//! A closed loop first measures the server's capacity. An open loop then offers a multiple of it, followed by
//! half of it. Nobody retries. The members get a CPU limit, because the generator could not outrun them
//! otherwise.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures_util::future::join_all;
use kvd_api::pb::etcdserverpb::kv_client::KvClient;
use kvd_tests::cgroup::Cgroup;
use kvd_tests::requests;
use serde::Serialize;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::load;
use crate::secure::Connection;
use crate::servers::{Cluster, Kind, Start};
use crate::usage::percentile_ms;

const DEADLINE: Duration = Duration::from_secs(3);
const CONNECTIONS: usize = 30;
/// A list returns all keys, or 5 MB.
const KEYS: usize = 5000;
const VALUE_BYTES: usize = 1000;

/// The options of the workload.
#[derive(Clone, Debug, clap::Args)]
pub struct SurgeOptions {
    /// Requests to offer, comma-separated.
    #[arg(long, value_enum, value_delimiter = ',', default_values = ["put", "get", "list"])]
    surge_requests: Vec<Operation>,
    /// Multiples of the capacity to offer, comma-separated.
    #[arg(long, value_delimiter = ',', default_values_t = [1, 2, 3])]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=10))]
    surge_factors: Vec<u32>,
    /// CPU limit of each member, in percent of a core. Requires permission to create cgroups.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..))]
    surge_cpu_percent: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, clap::ValueEnum)]
enum Operation {
    Put,
    Get,
    List,
}

/// The result of one surge.
#[derive(Clone, Debug, Serialize)]
pub struct Surge {
    server: &'static str,
    members: usize,
    cpu_percent: u32,
    request: Operation,
    factor: u32,
    /// Answers per second in the closed loop.
    capacity: f64,
    /// Timely answers as a percentage of the capacity. The first deadline of the surge is left out, because
    /// the queues are filling.
    timely_percent: f64,
    /// Time from the end of the surge until the last failed request was due. `None` if the failures
    /// continued into the last second.
    recovery_seconds: Option<f64>,
    /// If this is not far below the deadline, the generator was overloaded, and the result is invalid.
    generator_lag_p99_ms: f64,
}

struct Attempt {
    due: Instant,
    lag: Duration,
    /// `None` if the request failed or was late.
    answered_at: Option<Instant>,
}

fn with_deadline<T>(message: T, deadline: Instant) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.set_timeout(deadline.saturating_duration_since(Instant::now()));
    request
}

impl Operation {
    async fn attempt(self, mut kv: KvClient<Connection>, number: usize, due: Instant) -> Attempt {
        let lag = due.elapsed();
        let deadline = due + DEADLINE;
        let key = load::key(number % KEYS);
        let call = async {
            let (range, count) = match self {
                Operation::Put => {
                    let put = load::put(number % KEYS, vec![b'v'; VALUE_BYTES].into());
                    return kv.put(with_deadline(put, deadline)).await.is_ok();
                }
                Operation::Get => (requests::get(key), 1),
                Operation::List => (requests::range("key/", "key0"), KEYS),
            };
            let response = kv.range(with_deadline(range, deadline)).await;
            response.is_ok_and(|response| response.get_ref().kvs.len() == count)
        };
        let is_timely = timeout_at(deadline, call).await == Ok(true) && Instant::now() <= deadline;
        Attempt { due, lag, answered_at: is_timely.then(Instant::now) }
    }
}

/// Returns the answers per second with a fixed number of requests in flight.
async fn capacity(clients: &[KvClient<Connection>], request: Operation, at_once: usize) -> f64 {
    let start = Instant::now();
    let counts =
        join_all(clients.iter().cycle().take(at_once).enumerate().map(async |(number, kv)| {
            let mut count = 0;
            while start.elapsed() < 2 * DEADLINE {
                let attempt = request.attempt(kv.clone(), number, Instant::now()).await;
                count += u32::from(attempt.answered_at.is_some());
            }
            count
        }))
        .await;
    f64::from(counts.iter().sum::<u32>()) / start.elapsed().as_secs_f64()
}

/// Sends requests without waiting for them. Each phase has an end and a rate per second.
async fn offer(
    clients: &[KvClient<Connection>],
    request: Operation,
    phases: [(Instant, f64); 2],
) -> Vec<Attempt> {
    let mut attempts = JoinSet::new();
    let mut due = Instant::now();
    for (end, rate) in phases {
        while due < end {
            sleep_until(due).await;
            let number = attempts.len();
            attempts.spawn(request.attempt(clients[number % clients.len()].clone(), number, due));
            due += Duration::from_secs_f64(1.0 / rate);
        }
    }
    attempts.join_all().await
}

impl SurgeOptions {
    /// Measures each surge for `length` on a new cluster, and appends the results to `surges`.
    pub async fn run(
        &self,
        kinds: &[Kind],
        start: Start<'_>,
        length: Duration,
        surges: &mut Vec<Surge>,
    ) -> Result<()> {
        for &request in &self.surge_requests {
            for &factor in &self.surge_factors {
                for kind in kinds {
                    let surge = self.measure(kind, start, request, factor, length).await?;
                    eprintln!("{surge:?}");
                    surges.push(surge);
                }
            }
        }
        Ok(())
    }

    async fn measure(
        &self,
        kind: &Kind,
        start: Start<'_>,
        request: Operation,
        factor: u32,
        length: Duration,
    ) -> Result<Surge> {
        // Declared first, so that the members exit before their cgroups are removed.
        let mut cgroups = Vec::new();
        let mut cluster = Cluster::start(kind, start).await?;
        load::fill(&cluster, KEYS, VALUE_BYTES).await?;
        let mut clients = Vec::new();
        for number in 0..CONNECTIONS {
            let kv = KvClient::new(cluster.connect(number).await?);
            clients.push(kv.max_decoding_message_size(usize::MAX));
        }
        for process in cluster.process_ids() {
            let cgroup = Cgroup::throttle(process, self.surge_cpu_percent);
            cgroups
                .push(cgroup.context("the workload `surge` needs a CPU cgroup: run it as root")?);
        }
        // More requests in flight form larger batches, but may time out on a slow server.
        let capacity = match request {
            Operation::List => capacity(&clients, request, start.members).await,
            Operation::Put | Operation::Get => f64::max(
                capacity(&clients, request, 10 * CONNECTIONS).await,
                capacity(&clients, request, 40 * CONNECTIONS).await,
            ),
        };
        ensure!(
            capacity > 0.0,
            "{} answered nothing in time: raise --surge-cpu-percent",
            kind.name()
        );

        let begin = Instant::now() + DEADLINE;
        let end = begin + length;
        let phases = [(end, capacity * f64::from(factor)), (end + length, capacity / 2.0)];
        let attempts = offer(&clients, request, phases).await;
        cluster.check_running()?;
        let answers = attempts.iter().filter_map(|attempt| attempt.answered_at);
        let timely = answers.filter(|time| (begin..end).contains(time)).count();
        let failures = attempts.iter().filter(|attempt| attempt.answered_at.is_none());
        let recovery =
            failures.map(|it| it.due.saturating_duration_since(end)).max().unwrap_or_default();
        let mut lags = Vec::from_iter(attempts.iter().map(|attempt| attempt.lag));
        Ok(Surge {
            server: kind.name(),
            members: start.members,
            cpu_percent: self.surge_cpu_percent,
            request,
            factor,
            capacity,
            timely_percent: 100.0 * timely as f64 / length.as_secs_f64() / capacity,
            recovery_seconds: (recovery + Duration::from_secs(1) <= length)
                .then_some(recovery.as_secs_f64()),
            generator_lag_p99_ms: percentile_ms(&mut lags, 99),
        })
    }
}

/// Returns a table with a row for each surge.
pub fn markdown(surges: &[Surge]) -> String {
    if surges.is_empty() {
        return String::new();
    }
    let mut text =
        "\n| request | members | server | capacity op/s | offered | timely % of capacity \
        | recovery s | generator lag p99 ms |\n|---|---|---|---|---|---|---|---|\n"
            .to_owned();
    for surge in surges {
        text.push_str(&format!(
            "| {:?} | {} | {} | {:.1} | {}x | {:.0} | {} | {:.0} |\n",
            surge.request,
            surge.members,
            surge.server,
            surge.capacity,
            surge.factor,
            surge.timely_percent,
            surge.recovery_seconds.map_or("not recovered".to_owned(), |it| format!("{it:.1}")),
            surge.generator_lag_p99_ms,
        ));
    }
    text
}
