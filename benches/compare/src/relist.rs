//! The lists of an API server that restarts: it reads all resources concurrently, each in pages at one
//! revision.

use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use futures_util::future::try_join_all;
use kvd_api::pb::etcdserverpb::RangeRequest;
use kvd_api::pb::etcdserverpb::kv_client::KvClient;
use kvd_api::pb::mvccpb::KeyValue;
use kvd_tests::requests;
use prost::Message;
use serde::Serialize;
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::kubernetes::prefix_end;
use crate::secure::Connection;

/// The lists of one restart.
#[derive(Clone, Debug, Serialize)]
pub struct Relist {
    /// Time until all lists were complete, or one failed.
    pub seconds: f64,
    /// Keys in all lists, or 0 after an error.
    pub keys: i64,
    /// The reason why a list failed.
    pub error: Option<String>,
}

/// An API server that only lists.
pub struct Lister {
    /// The prefix and the connection of each resource.
    pub resources: Vec<(String, Connection)>,
    /// Keys per request.
    pub page_size: i64,
    /// Time from the start of a relist to the start of the next, unless the relist takes longer.
    pub interval: Duration,
}

impl Lister {
    /// Starts relists from now until `end`. A relist that is incomplete at `deadline` fails.
    pub async fn run(self, end: Instant, deadline: Instant) -> Vec<Relist> {
        let mut relists = Vec::new();
        loop {
            let start = Instant::now();
            let lists = self
                .resources
                .iter()
                .map(|(prefix, connection)| list(connection.clone(), prefix, self.page_size));
            let counts = timeout_at(deadline, try_join_all(lists))
                .await
                .unwrap_or_else(|_| Err(anyhow!("incomplete at the end of the run")));
            relists.push(Relist {
                seconds: start.elapsed().as_secs_f64(),
                keys: counts.iter().flatten().sum(),
                error: counts.err().map(|error| format!("{error:#}")),
            });
            let next = Instant::now().max(start + self.interval);
            if next >= end {
                return relists;
            }
            sleep_until(next).await;
        }
    }
}

/// Reads all keys below `prefix` with their values, and returns their number.
async fn list(connection: Connection, prefix: &str, page_size: i64) -> Result<i64> {
    let mut kv = KvClient::new(connection).max_decoding_message_size(usize::MAX);
    let mut request = RangeRequest {
        limit: page_size,
        ..requests::range(prefix.to_owned(), prefix_end(prefix)?)
    };
    let mut keys = 0;
    let mut total = 0;
    loop {
        let mut page = kv.range(request.clone()).await?.into_inner();
        if request.revision == 0 {
            request.revision = page.header.context("a header")?.revision;
            total = page.count;
        }
        keys += i64::try_from(page.kvs.len())?;
        if !page.more {
            ensure!(keys == total, "{prefix}: listed {keys} of {total} keys");
            return Ok(keys);
        }
        let last = KeyValue::decode(page.kvs.pop().context("a page is empty")?)?;
        request.key = [&last.key[..], &[0]].concat().into();
    }
}
