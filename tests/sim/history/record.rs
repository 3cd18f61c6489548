//! Makes calls and records them, together with the events that watchers receive.

use std::sync::Mutex;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use kvd_api::error::WireError;
use kvd_api::pb::etcdserverpb::kv_client::KvClient;
use kvd_api::pb::etcdserverpb::request_op::Request;
use kvd_api::pb::etcdserverpb::response_op::Response as WireResponse;
use kvd_api::pb::etcdserverpb::watch_client::WatchClient;
use kvd_api::pb::etcdserverpb::watch_request::RequestUnion;
use kvd_api::pb::etcdserverpb::{CompactionRequest, WatchCreateRequest, WatchRequest};
use kvd_api::pb::mvccpb::event::EventType;
use kvd_api::wire::WatchResponse;
use tokio::time::timeout;
use tokio_stream::StreamExt;
use tonic::Status;
use tonic::transport::Channel;

use super::check::{Call, EMPTY, check};
use super::model::{Change, Response};
use crate::net::lock;

/// The history of one cluster, which all its clients share.
#[derive(Default)]
pub struct History(Mutex<Record>);

#[derive(Default)]
struct Record {
    calls: Vec<Call>,
    /// The events of each revision after [`EMPTY`].
    revisions: Vec<Vec<Change>>,
    /// The highest revision in any response or event.
    known_revision: i64,
    /// The highest revision that a client has asked to compact.
    compacted_revision: i64,
    /// Descriptions of the calls that got an error or no response.
    failures: Vec<String>,
    /// The first violation that was evident at once.
    violation: Option<String>,
}

/// Returns the request that watches all keys after the revision `floor`.
pub fn watch_all(floor: i64) -> WatchRequest {
    let create = WatchCreateRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        start_revision: floor + 1,
        progress_notify: true,
        ..WatchCreateRequest::default()
    };
    WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
}

impl History {
    /// Makes a call and records it. Returns `None` if it fails or takes longer than `patience`.
    pub async fn call(
        &self,
        channel: &Channel,
        request: Request,
        patience: Duration,
    ) -> Option<Response> {
        let number = lock(&self.0).begin(request.clone());
        let result = timeout(patience, send(channel, request)).await;
        let result = result.unwrap_or_else(|_| Err(Status::deadline_exceeded("no response")));
        let mut record = lock(&self.0);
        let response = record.end(number, result);
        record.note_violation(response).flatten()
    }

    /// Records a response to a watcher of [all keys](watch_all) that knows the revisions up to `floor`.
    /// Returns its new floor.
    ///
    /// Errors: the response breaks a rule.
    pub fn note_events(&self, floor: i64, response: &WatchResponse) -> Result<i64> {
        let mut record = lock(&self.0);
        let floor = record.add_events(floor, response);
        record.note_violation(floor).context("a watcher has received a wrong response")
    }

    /// Watches the revisions after `floor`, up to `last`.
    ///
    /// Errors: the call fails, or a response breaks a rule.
    pub async fn watch(&self, channel: &Channel, mut floor: i64, last: i64) -> Result<()> {
        if floor >= last {
            return Ok(());
        }
        let requests = tokio_stream::once(watch_all(floor)).chain(tokio_stream::pending());
        let mut client = WatchClient::new(channel.clone()).max_decoding_message_size(usize::MAX);
        let mut responses = client.watch(requests).await?.into_inner();
        while floor < last {
            let response = responses.message().await?.context("the watch has ended")?;
            floor = self.note_events(floor, &response)?;
            // Another client has compacted these revisions, so the record has them.
            if response.canceled {
                return Box::pin(self.watch(channel, floor, last)).await;
            }
        }
        Ok(())
    }

    /// Records the events up to `revision`, and then compacts them.
    pub async fn compact(&self, channel: &Channel, revision: i64, physical: bool) -> Result<()> {
        let recorded = lock(&self.0).last_revision();
        self.watch(channel, recorded, revision).await?;
        let compacted = lock(&self.0).compacted_revision;
        lock(&self.0).compacted_revision = compacted.max(revision);
        KvClient::new(channel.clone()).compact(CompactionRequest { revision, physical }).await?;
        Ok(())
    }

    /// Returns the highest revision that any client has seen.
    pub fn known_revision(&self) -> i64 {
        lock(&self.0).known_revision.max(EMPTY)
    }

    /// Returns the last recorded revision that deletes a key.
    pub fn last_deletion(&self) -> Option<i64> {
        let deletes =
            |changes: &Vec<Change>| changes.iter().any(|it| matches!(it, Change::Delete(_)));
        Some(EMPTY + 1 + lock(&self.0).revisions.iter().rposition(deletes)? as i64)
    }

    /// Reports whether the recorded events of `revision` delete `key`.
    pub fn deletes(&self, revision: i64, key: &[u8]) -> bool {
        let is_deletion = |change: &Change| matches!(change, Change::Delete(it) if it == key);
        lock(&self.0).changes_at(revision).is_some_and(|changes| changes.iter().any(is_deletion))
    }

    /// Describes the calls that got an error or no response.
    pub fn failures(&self) -> Vec<String> {
        lock(&self.0).failures.clone()
    }

    /// Errors: a violation was evident without the [check](History::check) of the whole history.
    pub fn check_so_far(&self) -> Result<()> {
        lock(&self.0).violation.clone().map_or(Ok(()), |violation| bail!(violation))
    }

    /// Fetches the missing events and checks the whole history. Returns a summary.
    ///
    /// Errors: the first violation, or the events cannot be fetched.
    pub async fn check(&self, channel: &Channel) -> Result<String> {
        let recorded = lock(&self.0).last_revision();
        let fetched = self.watch(channel, recorded, self.known_revision()).await;
        self.check_so_far()?;
        fetched?;
        let record = lock(&self.0);
        check(&record.calls, &record.revisions)?;
        let responses = record.calls.iter().filter(|it| it.outcome.is_some()).count();
        Ok(format!("{responses} responses, {} revisions", record.last_revision()))
    }
}

impl Record {
    fn last_revision(&self) -> i64 {
        EMPTY + self.revisions.len() as i64
    }

    fn changes_at(&self, revision: i64) -> Option<&Vec<Change>> {
        self.revisions.get(usize::try_from(revision - EMPTY - 1).ok()?)
    }

    fn note_violation<T>(&mut self, result: Result<T>) -> Option<T> {
        if let Err(error) = &result {
            self.violation.get_or_insert(format!("{error:#}"));
        }
        result.ok()
    }

    /// Returns the number of the call.
    fn begin(&mut self, request: Request) -> usize {
        self.calls.push(Call { request, known_revision: self.known_revision, outcome: None });
        self.calls.len() - 1
    }

    /// Returns `None` if the call has failed.
    fn end(
        &mut self,
        number: usize,
        result: Result<WireResponse, Status>,
    ) -> Result<Option<Response>> {
        let call = &mut self.calls[number];
        let status = match result {
            Ok(response) => {
                let revision = revision_of(&response).context("a response has no header")?;
                let response = convert(response)?;
                self.known_revision = self.known_revision.max(revision);
                call.outcome = Some((revision, response.clone()));
                return Ok(Some(response));
            }
            Err(status) => status,
        };
        match (&call.request, WireError::of(&status)) {
            (Request::RequestRange(range), Some(WireError::Compacted)) => ensure!(
                (1..self.compacted_revision).contains(&range.revision),
                "no client has compacted the revision of {call:?}"
            ),
            (Request::RequestRange(range), Some(WireError::FutureRevision)) => ensure!(
                range.serializable || range.revision > call.known_revision,
                "a stale read: the member lacks the revision of {call:?}"
            ),
            (request, _) => self.failures.push(format!("{request:?}: {}", status.message())),
        }
        Ok(None)
    }

    fn add_events(&mut self, mut floor: i64, response: &WatchResponse) -> Result<i64> {
        if response.canceled {
            ensure!(
                (floor + 2..=self.compacted_revision).contains(&response.compact_revision),
                "a watcher at revision {floor} is cancelled without a cause: {response:?}"
            );
            return Ok(response.compact_revision - 1);
        }
        let mut changes = Vec::new();
        for event in response.decode_events()? {
            let is_delete = event.r#type() == EventType::Delete;
            let pair = event.kv.context("an event has no pair")?;
            let revision = pair.mod_revision;
            changes.push((
                revision,
                if is_delete { Change::Delete(pair.key) } else { Change::Put(pair) },
            ));
        }
        if changes.is_empty() && !response.created {
            let progress = response.header.as_ref().context("a response has no header")?.revision;
            ensure!(progress <= floor, "a watcher at revision {floor} is notified of {progress}");
        }
        // All events of a revision must come in one response.
        for group in changes.chunk_by(|a, b| a.0 == b.0) {
            let revision = group[0].0;
            ensure!(revision == floor + 1, "a watcher at revision {floor} receives {revision}");
            let received = Vec::from_iter(group.iter().map(|(_, change)| change.clone()));
            match self.changes_at(revision) {
                Some(recorded) => ensure!(
                    *recorded == received,
                    "watchers differ at revision {revision}: {recorded:?} and {received:?}"
                ),
                None => self.revisions.push(received),
            }
            floor = revision;
        }
        self.known_revision = self.known_revision.max(floor);
        Ok(floor)
    }
}

async fn send(channel: &Channel, request: Request) -> Result<WireResponse, Status> {
    let mut kv = KvClient::new(channel.clone());
    Ok(match request {
        Request::RequestRange(it) => WireResponse::ResponseRange(kv.range(it).await?.into_inner()),
        Request::RequestPut(it) => WireResponse::ResponsePut(kv.put(it).await?.into_inner()),
        Request::RequestDeleteRange(it) => {
            WireResponse::ResponseDeleteRange(kv.delete_range(it).await?.into_inner())
        }
        Request::RequestTxn(it) => WireResponse::ResponseTxn(kv.txn(it).await?.into_inner()),
    })
}

fn revision_of(response: &WireResponse) -> Option<i64> {
    let header = match response {
        WireResponse::ResponseRange(it) => &it.header,
        WireResponse::ResponsePut(it) => &it.header,
        WireResponse::ResponseDeleteRange(it) => &it.header,
        WireResponse::ResponseTxn(it) => &it.header,
    };
    Some(header.as_ref()?.revision)
}

fn convert(response: WireResponse) -> Result<Response> {
    Ok(match response {
        WireResponse::ResponseRange(it) => {
            Response::Range { pairs: it.decode_kvs()?, count: it.count, more: it.more }
        }
        WireResponse::ResponsePut(it) => Response::Put { previous: it.prev_kv },
        WireResponse::ResponseDeleteRange(it) => {
            Response::Delete { count: it.deleted, previous: it.prev_kvs }
        }
        WireResponse::ResponseTxn(it) => {
            let responses = it.responses.into_iter().filter_map(|it| it.response).map(convert);
            Response::Txn { succeeded: it.succeeded, responses: responses.collect::<Result<_>>()? }
        }
    })
}
