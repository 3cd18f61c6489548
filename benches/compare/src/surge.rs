//! Offers a cluster more requests than it can serve, and counts those that it answers before their deadline.
//!
//! A closed loop first measures each server's capacity. An open loop then offers the same rates to all
//! servers: multiples of each capacity, followed by half of the lowest capacity. Nobody retries. The members
//! get a CPU limit, because the generator could not outrun them otherwise.
//!
//! Meanwhile, one client of each member renews a lease.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures_util::future::{join_all, try_join_all};
use futures_util::{StreamExt, stream};
use kvd_api::pb::etcdserverpb::kv_client::KvClient;
use kvd_api::pb::etcdserverpb::lease_client::LeaseClient;
use kvd_api::pb::etcdserverpb::maintenance_client::MaintenanceClient;
use kvd_api::pb::etcdserverpb::{LeaseGrantRequest, LeaseKeepAliveRequest, StatusRequest};
use kvd_tests::cgroup::Cgroup;
use kvd_tests::requests;
use serde::Serialize;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use crate::load;
use crate::secure::Connection;
use crate::servers::{Cluster, Kind, Start};
use crate::usage::percentile_ms;

const DEADLINE: Duration = Duration::from_secs(3);
/// The start of a surge is not measured, because the queues are filling and the server is adapting.
const SETTLING_TIME: Duration = Duration::from_secs(18);
const RECOVERY_TIME: Duration = Duration::from_secs(9);
const LEASE_TTL: Duration = Duration::from_secs(10);
const RENEWAL_RETRY_PAUSE: Duration = Duration::from_millis(500);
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
    /// Multiples of each server's capacity to offer to all servers, comma-separated.
    #[arg(long, value_delimiter = ',', default_values_t = [1.5, 3.0], value_parser = parse_factor)]
    surge_factors: Vec<f64>,
    /// CPU limit of each member, in percent of a core. Requires permission to create cgroups.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..))]
    surge_cpu_percent: u32,
}

fn parse_factor(text: &str) -> Result<f64> {
    let factor = text.parse().ok().filter(|factor| (0.1..=10.0).contains(factor));
    factor.context("use a number from 0.1 to 10")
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
    offered_per_second: f64,
    /// Answers per second in the closed loop.
    capacity: f64,
    /// Answers before their deadline, after the settling time.
    timely_per_second: f64,
    /// Time from the end of the surge until the last failed request was due. `None` if the failures
    /// continued into the last second.
    recovery_seconds: Option<f64>,
    /// The increase of the Raft term.
    elections: u64,
    /// Out of one lease per member.
    lost_leases: usize,
    /// If this is not far below the deadline, the generator was overloaded, and the result is invalid.
    generator_lag_p99_ms: f64,
}

/// A filled cluster with a CPU limit.
struct Target {
    clients: Vec<KvClient<Connection>>,
    cluster: Cluster,
    /// Declared last, so that the members exit before their cgroups are removed.
    cgroups: Vec<Cgroup>,
}

/// Requests per second.
struct Rates {
    capacity: f64,
    surge: f64,
    recovery: f64,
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
        join_all(clients.iter().cycle().take(at_once).enumerate().map(async |(first, kv)| {
            let mut count = 0;
            // Like the surge, this uses all keys in turn.
            let numbers = (first..).step_by(at_once);
            for number in numbers.take_while(|_| start.elapsed() < 2 * DEADLINE) {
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

/// Returns the highest Raft term of any member.
async fn raft_term(cluster: &Cluster, members: usize) -> Result<u64> {
    let mut term = 0;
    for number in 0..members {
        let mut maintenance = MaintenanceClient::new(cluster.connect(number).await?);
        term = term.max(maintenance.status(StatusRequest {}).await?.get_ref().raft_term);
    }
    Ok(term)
}

/// A lease with a connection of its own.
struct Lease {
    client: LeaseClient<Connection>,
    id: i64,
}

impl Lease {
    async fn grant(cluster: &Cluster, member: usize) -> Result<Lease> {
        let mut client = LeaseClient::new(cluster.connect(member).await?);
        let request = LeaseGrantRequest { ttl: LEASE_TTL.as_secs() as i64, id: 0 };
        let id = client.lease_grant(request).await?.get_ref().id;
        Ok(Lease { client, id })
    }

    /// Returns the new TTL, which is 0 if the lease has expired.
    async fn renew(&mut self) -> Result<i64> {
        let requests = stream::iter([LeaseKeepAliveRequest { id: self.id }]);
        let mut replies = self.client.lease_keep_alive(requests.chain(stream::pending())).await?;
        Ok(replies.get_mut().message().await?.context("the stream ended")?.ttl)
    }

    /// Renews the lease until `end`, and returns false if it is lost. As in etcd's Go client, a whole TTL
    /// without a renewal counts as a loss.
    async fn keep_until(mut self, end: Instant) -> bool {
        let mut expiry = Instant::now() + LEASE_TTL;
        while Instant::now() < end {
            match timeout_at(expiry, self.renew()).await {
                Ok(Ok(1..)) => {
                    expiry = Instant::now() + LEASE_TTL;
                    sleep(LEASE_TTL / 3).await;
                }
                Ok(Err(_)) if Instant::now() < expiry => sleep(RENEWAL_RETRY_PAUSE).await,
                _ => return false,
            }
        }
        true
    }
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
            let mut capacities = Vec::new();
            for kind in kinds {
                capacities.push(self.measure_capacity(kind, start, request).await?);
            }
            let recovery = capacities.iter().copied().fold(f64::INFINITY, f64::min) / 2.0;
            let mut offers: Vec<f64> = capacities
                .iter()
                .flat_map(|capacity| self.surge_factors.iter().map(move |factor| capacity * factor))
                .collect();
            offers.sort_by(f64::total_cmp);
            for surge in offers {
                for (kind, &capacity) in kinds.iter().zip(&capacities) {
                    let rates = Rates { capacity, surge, recovery };
                    let surge = self.measure(kind, start, request, rates, length).await?;
                    eprintln!("{surge:?}");
                    surges.push(surge);
                }
            }
        }
        Ok(())
    }

    async fn start_target(&self, kind: &Kind, start: Start<'_>) -> Result<Target> {
        let cluster = Cluster::start(kind, start).await?;
        load::fill(&cluster, KEYS, VALUE_BYTES).await?;
        let mut clients = Vec::new();
        for number in 0..CONNECTIONS {
            let kv = KvClient::new(cluster.connect(number).await?);
            clients.push(kv.max_decoding_message_size(usize::MAX));
        }
        let mut target = Target { clients, cluster, cgroups: Vec::new() };
        for process in target.cluster.process_ids() {
            let cgroup = Cgroup::throttle(process, self.surge_cpu_percent);
            target
                .cgroups
                .push(cgroup.context("the workload `surge` needs a CPU cgroup: run it as root")?);
        }
        Ok(target)
    }

    async fn measure_capacity(
        &self,
        kind: &Kind,
        start: Start<'_>,
        request: Operation,
    ) -> Result<f64> {
        let target = self.start_target(kind, start).await?;
        // More requests in flight form larger batches, but may time out on a slow server.
        let capacity = match request {
            Operation::List => capacity(&target.clients, request, start.members).await,
            Operation::Put | Operation::Get => f64::max(
                capacity(&target.clients, request, 10 * CONNECTIONS).await,
                capacity(&target.clients, request, 40 * CONNECTIONS).await,
            ),
        };
        ensure!(
            capacity > 0.0,
            "{} answered nothing in time: raise --surge-cpu-percent",
            kind.name()
        );
        Ok(capacity)
    }

    async fn measure(
        &self,
        kind: &Kind,
        start: Start<'_>,
        request: Operation,
        rates: Rates,
        length: Duration,
    ) -> Result<Surge> {
        let mut target = self.start_target(kind, start).await?;
        let first_term = raft_term(&target.cluster, start.members).await?;
        let grants = (0..start.members).map(|member| Lease::grant(&target.cluster, member));
        let leases = try_join_all(grants).await?;
        let begin = Instant::now() + SETTLING_TIME;
        let end = begin + length;
        let phases = [(end, rates.surge), (end + RECOVERY_TIME, rates.recovery)];
        let renewals = join_all(leases.into_iter().map(|it| it.keep_until(end + RECOVERY_TIME)));
        let (attempts, are_kept) = tokio::join!(offer(&target.clients, request, phases), renewals);
        target.cluster.check_running()?;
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
            offered_per_second: rates.surge,
            capacity: rates.capacity,
            timely_per_second: timely as f64 / length.as_secs_f64(),
            recovery_seconds: (recovery + Duration::from_secs(1) <= RECOVERY_TIME)
                .then_some(recovery.as_secs_f64()),
            elections: raft_term(&target.cluster, start.members).await? - first_term,
            lost_leases: are_kept.into_iter().filter(|is_kept| !is_kept).count(),
            generator_lag_p99_ms: percentile_ms(&mut lags, 99),
        })
    }
}

/// Returns a table with a row for each surge.
pub fn markdown(surges: &[Surge]) -> String {
    if surges.is_empty() {
        return String::new();
    }
    let mut text = "\n| request | members | server | capacity op/s | offered op/s | timely op/s \
        | recovery s | elections | lost leases | generator lag p99 ms |\n\
        |---|---|---|---|---|---|---|---|---|---|\n"
        .to_owned();
    for surge in surges {
        text.push_str(&format!(
            "| {:?} | {} | {} | {:.1} | {:.1} | {:.1} | {} | {} | {} | {:.0} |\n",
            surge.request,
            surge.members,
            surge.server,
            surge.capacity,
            surge.offered_per_second,
            surge.timely_per_second,
            surge.recovery_seconds.map_or("not recovered".to_owned(), |it| format!("{it:.1}")),
            surge.elections,
            surge.lost_leases,
            surge.generator_lag_p99_ms,
        ));
    }
    text
}
