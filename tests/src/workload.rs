//! Concurrent clients that read, write, swap and delete a few keys, and record the answers.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use kvd_api::pb::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use kvd_api::pb::etcdserverpb::kv_client::KvClient;
use kvd_api::pb::etcdserverpb::request_op::Request as Op;
use kvd_api::pb::etcdserverpb::{Compare, DeleteRangeRequest, PutRequest, RequestOp, TxnRequest};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::watch;
use tonic::metadata::AsciiMetadataValue;
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Status};

use crate::history::{Input, Operation, Output};
use crate::requests;
use crate::{linearizable, wait};

/// The request timeout of a client that should soon try another member.
pub const SHORT_TIMEOUT: Duration = Duration::from_secs(2);

/// Settings of a workload.
#[derive(Clone, Debug)]
pub struct Options {
    /// Number of concurrent clients.
    pub clients: usize,
    /// Number of keys that the clients share at a time.
    pub keys: usize,
    /// Seed of the clients' choices.
    pub seed: u64,
    /// Most operations on one key. After them a new key takes its place, which limits the cost of
    /// the check.
    pub operations: usize,
    /// Pause of a client between two operations.
    pub pause: Duration,
    /// Time after which a client stops waiting for an answer and records the outcome as unknown.
    pub patience: Duration,
}

/// The kinds of read that clients send.
#[derive(Clone, Copy, PartialEq)]
enum Reads {
    Gets,
    GetsAndComparisons,
}

/// A running workload.
#[derive(Debug)]
pub struct Workload {
    stop: Arc<AtomicBool>,
    acknowledged: Arc<AtomicU64>,
    failures: watch::Sender<Vec<String>>,
    keys: usize,
    clients: Vec<tokio::task::JoinHandle<Vec<(usize, Operation)>>>,
}

/// Connects to a member. Makes a new connection for each call.
pub type Way = Arc<dyn Fn() -> BoxFuture<'static, Result<Channel>> + Send + Sync>;

/// Returns the way to the member at a URL.
fn way_to(url: &str) -> Result<Way> {
    let endpoint = Endpoint::from_shared(url.to_owned())?
        .connect_timeout(Duration::from_millis(500))
        .tcp_nodelay(true);
    Ok(Arc::new(move || {
        let endpoint = endpoint.clone();
        Box::pin(async move { Ok(endpoint.connect().await?) })
    }))
}

/// The tokens of the logins of a user.
pub type Tokens = watch::Receiver<AsciiMetadataValue>;

type Kv = KvClient<InterceptedService<Channel, Login>>;

/// Adds a token to each request, if there is one.
#[derive(Clone)]
struct Login(Option<Tokens>);

impl Interceptor for Login {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(tokens) = &self.0 {
            let token = tokens.borrow().clone();
            request.metadata_mut().insert("token", token);
        }
        Ok(request)
    }
}

/// The recorded history of each key.
pub type Histories = BTreeMap<usize, Vec<Operation>>;

/// Returns the name of key number `key`.
pub fn key_name(key: usize) -> Bytes {
    Bytes::from(format!("register/{key}"))
}

impl Workload {
    /// Starts the clients against the members at `urls`. Each client uses them in turn.
    pub fn start(urls: &[String], options: &Options) -> Result<Workload> {
        let ways: Result<Vec<Way>> = urls.iter().map(|url| way_to(url)).collect();
        Ok(Workload::over(&ways?, options))
    }

    /// Like [`Self::start`], without transactions that only compare. etcd, and kvd before 0.9.0, answer those
    /// from stale data.
    pub fn without_comparisons(urls: &[String], options: &Options) -> Result<Workload> {
        let ways: Result<Vec<Way>> = urls.iter().map(|url| way_to(url)).collect();
        Ok(Workload::spawn(&ways?, &Login(None), Reads::Gets, options))
    }

    /// Starts the clients against the member at `url`. They send the newest of `tokens`.
    pub fn with_tokens(url: &str, tokens: Tokens, options: &Options) -> Result<Workload> {
        let login = Login(Some(tokens));
        Ok(Workload::spawn(&[way_to(url)?], &login, Reads::GetsAndComparisons, options))
    }

    /// Starts the clients. Each uses the members that `ways` lead to in turn.
    pub fn over(ways: &[Way], options: &Options) -> Workload {
        Workload::spawn(ways, &Login(None), Reads::GetsAndComparisons, options)
    }

    fn spawn(ways: &[Way], login: &Login, reads: Reads, options: &Options) -> Workload {
        let stop = Arc::new(AtomicBool::new(false));
        let acknowledged = Arc::new(AtomicU64::new(0));
        let failures = watch::Sender::default();
        let values = Arc::new(AtomicU64::new(1));
        let places: Arc<[AtomicUsize]> = (0..options.keys).map(|_| AtomicUsize::new(0)).collect();
        let start = Instant::now();
        let clients = (0..options.clients)
            .map(|number| {
                let client = Client {
                    number,
                    options: options.clone(),
                    random: StdRng::seed_from_u64(options.seed ^ (number as u64) << 32),
                    ways: ways.to_vec(),
                    connected: None,
                    login: login.clone(),
                    reads,
                    member: number % ways.len(),
                    values: Arc::clone(&values),
                    places: Arc::clone(&places),
                    acknowledged: Arc::clone(&acknowledged),
                    failures: failures.clone(),
                    start,
                };
                tokio::spawn(client.run(Arc::clone(&stop)))
            })
            .collect();
        Workload { stop, acknowledged, failures, keys: options.keys, clients }
    }

    /// Returns the number of acknowledged operations so far.
    pub fn acknowledged(&self) -> u64 {
        self.acknowledged.load(Ordering::Relaxed)
    }

    /// Waits until so many more operations are acknowledged.
    pub async fn progress(&self, operations: u64) -> Result<()> {
        let goal = self.acknowledged() + operations;
        wait::closely_until("progress", Duration::from_secs(60), || async {
            let last = self.failures.borrow().last().cloned();
            ensure!(self.acknowledged() > goal, "clients are stuck: {last:?}");
            Ok(())
        })
        .await
    }

    /// Describes the operations so far that got an error or no answer, reads included.
    pub fn failures(&self) -> Vec<String> {
        self.failures.borrow().clone()
    }

    /// Stops the clients and returns their histories. `earlier` has the histories of an earlier
    /// workload.
    pub async fn finish(self, earlier: &Histories) -> Result<Histories> {
        self.stop.store(true, Ordering::Relaxed);
        // Keys that no client has used are included, because their earlier values must still be
        // there.
        let keys = (0..self.keys).chain(earlier.keys().copied());
        let mut histories: Histories = keys.map(|key| (key, Vec::new())).collect();
        for client in self.clients {
            for (key, operation) in client.await.context("a client failed")? {
                histories.entry(key).or_default().push(operation);
            }
        }
        Ok(histories)
    }
}

/// Checks that every key's history is linearizable, including its final value.
pub fn verify(histories: &Histories) -> Result<()> {
    for (key, history) in histories {
        if let Err(reason) = linearizable::check(history) {
            bail!("key {key}: {reason}");
        }
    }
    Ok(())
}

/// Reads every key of `histories` from `url` and adds the read to its history. So the check fails
/// if an acknowledged write is lost.
pub async fn read_back(histories: &mut Histories, url: &str) -> Result<()> {
    read_back_over(histories, Endpoint::from_shared(url.to_owned())?.connect().await?).await
}

/// As [`read_back`], on an existing connection.
pub async fn read_back_over(histories: &mut Histories, channel: Channel) -> Result<()> {
    let mut kv = KvClient::with_interceptor(channel, Login(None));
    for (key, history) in histories.iter_mut() {
        let request = requests::get(key_name(*key));
        let response = kv.range(request).await?.into_inner();
        let value = response.decode_kvs()?.first().map(|kv| decode(&kv.value)).transpose()?;
        let last = history
            .iter()
            .map(|operation| if operation.answer == u64::MAX { 0 } else { operation.answer })
            .chain(history.iter().map(|operation| operation.call))
            .max()
            .unwrap_or(0);
        history.push(Operation {
            client: usize::MAX,
            input: Input::Get,
            output: Output::Value(value),
            call: last + 1,
            answer: last + 2,
        });
    }
    Ok(())
}

/// Returns the histories of `piece`, each with the end of `earlier` before it: the last value, as a
/// write, and the unanswered writes, which may still take effect.
pub fn continued(piece: &Histories, earlier: &Histories) -> Histories {
    let mut histories = piece.clone();
    for (key, history) in &mut histories {
        for operation in history.iter_mut() {
            operation.call += 10;
            operation.answer = operation.answer.saturating_add(10);
        }
        let Some(earlier) = earlier.get(key) else {
            continue;
        };
        if let Some(Operation { output: Output::Value(value), .. }) = earlier.last() {
            let (input, output) = match value {
                Some(value) => (Input::Put(*value), Output::Done),
                None => (Input::Delete, Output::Done),
            };
            history.insert(0, Operation { client: usize::MAX, input, output, call: 0, answer: 1 });
        }
        let late = earlier.iter().filter(|operation| operation.output == Output::Unknown);
        for operation in late {
            history.push(Operation { call: 2, answer: u64::MAX, ..operation.clone() });
        }
    }
    histories
}

struct Client {
    number: usize,
    options: Options,
    random: StdRng,
    ways: Vec<Way>,
    connected: Option<Kv>,
    login: Login,
    reads: Reads,
    member: usize,
    values: Arc<AtomicU64>,
    /// Number of operations that were begun in the place of each key.
    places: Arc<[AtomicUsize]>,
    acknowledged: Arc<AtomicU64>,
    failures: watch::Sender<Vec<String>>,
    start: Instant,
}

impl Client {
    async fn run(mut self, stop: Arc<AtomicBool>) -> Vec<(usize, Operation)> {
        let mut last_values: HashMap<usize, u64> = HashMap::new();
        let mut recorded = Vec::new();
        while !stop.load(Ordering::Relaxed) {
            if !self.options.pause.is_zero() {
                tokio::time::sleep(self.options.pause).await;
            }
            let Some(mut kv) = self.connect().await else {
                continue;
            };
            let key = self.key();
            let input = self.choose(last_values.get(&key).copied());
            let call = self.nanoseconds();
            let answer =
                tokio::time::timeout(self.options.patience, ask(&mut kv, key, &input)).await;
            let now = self.nanoseconds();
            let output = match answer {
                Ok(Ok(output)) => output,
                Ok(Err(status)) => {
                    self.fail(&input, status.message());
                    if certainly_not_done(&status) {
                        continue;
                    }
                    Output::Unknown
                }
                Err(_) => {
                    self.fail(&input, "no answer in time");
                    Output::Unknown
                }
            };
            let is_known = output != Output::Unknown;
            if !is_known && matches!(input, Input::Get | Input::Compare(_)) {
                continue;
            }
            if let Output::Value(value) = output {
                match value {
                    Some(value) => last_values.insert(key, value),
                    None => last_values.remove(&key),
                };
            }
            if is_known {
                self.acknowledged.fetch_add(1, Ordering::Relaxed);
            }
            let answer = if is_known { now } else { u64::MAX };
            let client = self.number;
            recorded.push((key, Operation { client, input, output, call, answer }));
        }
        recorded
    }

    fn key(&mut self) -> usize {
        let place = self.random.random_range(0..self.options.keys);
        let begun = self.places[place].fetch_add(1, Ordering::Relaxed);
        place + begun / self.options.operations * self.options.keys
    }

    fn choose(&mut self, current: Option<u64>) -> Input {
        let value = self.values.fetch_add(1, Ordering::Relaxed);
        match self.random.random_range(0..100) {
            40..50 if self.reads == Reads::GetsAndComparisons => Input::Compare(current),
            0..50 => Input::Get,
            50..75 => Input::Put(value),
            75..95 => Input::Swap { expected: current, value },
            _ => Input::Delete,
        }
    }

    async fn connect(&mut self) -> Option<Kv> {
        if self.connected.is_none() {
            let connecting = self.ways[self.member]();
            match tokio::time::timeout(Duration::from_secs(1), connecting).await {
                Ok(Ok(channel)) => {
                    self.connected = Some(KvClient::with_interceptor(channel, self.login.clone()));
                }
                _ => {
                    self.next_member();
                    tokio::time::sleep(Duration::from_millis(10)).await;
                }
            }
        }
        self.connected.clone()
    }

    fn fail(&mut self, input: &Input, reason: &str) {
        let failure = format!("{input:?} at member {}: {reason}", self.member);
        self.failures.send_modify(|failures| failures.push(failure));
        self.next_member();
    }

    fn next_member(&mut self) {
        self.connected = None;
        self.member = (self.member + 1) % self.ways.len();
    }

    fn nanoseconds(&self) -> u64 {
        u64::try_from(self.start.elapsed().as_nanos()).unwrap_or(u64::MAX - 1)
    }
}

/// Reports whether the member refused before it could have done anything.
fn certainly_not_done(status: &Status) -> bool {
    status.code() == Code::Unknown && status.message() == "etcdserver: too many requests"
}

async fn ask(kv: &mut Kv, key: usize, input: &Input) -> std::result::Result<Output, Status> {
    let key = key_name(key);
    match input {
        Input::Get => {
            let response = kv.range(requests::get(key)).await?;
            let kvs = response
                .into_inner()
                .decode_kvs()
                .map_err(|error| Status::internal(error.to_string()))?;
            let value = kvs.first().map(|kv| decode(&kv.value)).transpose();
            Ok(Output::Value(value.map_err(|error| Status::internal(error.to_string()))?))
        }
        Input::Put(value) => {
            kv.put(put(key, *value)).await?;
            Ok(Output::Done)
        }
        Input::Delete => {
            kv.delete_range(DeleteRangeRequest { key, ..DeleteRangeRequest::default() }).await?;
            Ok(Output::Done)
        }
        Input::Swap { expected, .. } | Input::Compare(expected) => {
            let (target, target_union) = match expected {
                Some(expected) => {
                    (CompareTarget::Value, TargetUnion::Value(Bytes::from(expected.to_string())))
                }
                None => (CompareTarget::Version, TargetUnion::Version(0)),
            };
            let compare = Compare {
                result: CompareResult::Equal as i32,
                target: target as i32,
                key: key.clone(),
                target_union: Some(target_union),
                ..Compare::default()
            };
            let mut txn = TxnRequest { compare: vec![compare], ..TxnRequest::default() };
            if let Input::Swap { value, .. } = input {
                txn.success.push(RequestOp { request: Some(Op::RequestPut(put(key, *value))) });
            }
            Ok(Output::Swapped(kv.txn(txn).await?.into_inner().succeeded))
        }
    }
}

fn put(key: Bytes, value: u64) -> PutRequest {
    PutRequest { key, value: Bytes::from(value.to_string()), ..PutRequest::default() }
}

fn decode(value: &[u8]) -> Result<u64> {
    Ok(std::str::from_utf8(value)?.parse()?)
}
