//! Clients that keep writing while a test changes the cluster.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use kvd_api::pb::etcdserverpb::kv_client::KvClient;
use kvd_tests::requests::put;
use tonic::transport::Endpoint;
use tonic::{Code, Status};

/// Clients that write one key each. They repeat each value until it is acknowledged, which does no
/// harm. No value may take longer than `patience`.
pub struct Writers {
    stop: Arc<AtomicBool>,
    running: Vec<tokio::task::JoinHandle<Result<u64>>>,
}

impl Writers {
    pub fn start(urls: Vec<String>, count: usize, patience: Duration) -> Writers {
        let stop = Arc::new(AtomicBool::new(false));
        let running = (0..count)
            .map(|number| {
                let stop = stop.clone();
                let urls = urls.clone();
                tokio::spawn(write_on(urls, number, patience, stop))
            })
            .collect();
        Writers { stop, running }
    }

    /// Returns the last value that each client has written.
    pub async fn finish(self) -> Result<Vec<u64>> {
        self.stop.store(true, Ordering::Relaxed);
        let mut last = Vec::new();
        for writer in self.running {
            last.push(writer.await??);
        }
        Ok(last)
    }
}

async fn write_on(
    urls: Vec<String>,
    number: usize,
    patience: Duration,
    stop: Arc<AtomicBool>,
) -> Result<u64> {
    let key = format!("writer/{number}");
    let mut endpoints = Vec::new();
    for url in urls {
        let endpoint = Endpoint::from_shared(url)?.connect_timeout(Duration::from_millis(500));
        endpoints.push(endpoint);
    }
    let mut turn = number;
    let mut value = 0;
    let mut connected = None;
    while !stop.load(Ordering::Relaxed) {
        value += 1;
        let began = Instant::now();
        let mut last = String::new();
        loop {
            ensure!(
                began.elapsed() < patience,
                "writer {number} was not answered for {patience:?}; last: {last}"
            );
            if connected.is_none() {
                turn += 1;
                match endpoints[turn % endpoints.len()].connect().await {
                    Ok(channel) => connected = Some(KvClient::new(channel)),
                    Err(error) => last = error.to_string(),
                }
            }
            let Some(kv) = &mut connected else {
                tokio::time::sleep(Duration::from_millis(5)).await;
                continue;
            };
            let answer = kv.put(put(&key, value.to_string()));
            match tokio::time::timeout(Duration::from_secs(3), answer).await {
                Ok(Ok(_)) => break,
                Ok(Err(status)) if is_passing(&status) => last = status.to_string(),
                Ok(Err(status)) => bail!("writer {number}: {status}"),
                Err(_) => last = "no answer in 3 s".into(),
            }
            connected = None;
        }
    }
    Ok(value)
}

/// Reports whether a client may retry on another member after this error.
fn is_passing(status: &Status) -> bool {
    let of_learner = status.message() == "etcdserver: rpc not supported for learner";
    of_learner || matches!(status.code(), Code::Unavailable | Code::Unknown | Code::Cancelled)
}
