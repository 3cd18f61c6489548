//! Applies the entries of etcd's log to a new store, with the code that applies kvd's own log.

use std::path::Path;
use std::sync::Arc;

use bytes::{BufMut, BytesMut};
use kvd_base::ids::{LogIndex, Term};
use kvd_mvcc::{EngineKind, Position, Store, Table, Writer};
use kvd_raft::{Commands, Committed, Payload, StateMachine};
use kvd_state::apply::{Alarms, Answers, Applier, ApplierParts, Following, Reply};
use kvd_state::auth::{Auth, Settings};
use kvd_state::leases::Leases;
use kvd_telemetry::metrics::{DetailLevel, Metrics};
use prost::Message;

use super::cluster::Cluster;
use super::messages::Entry;
use super::request::{TERM, command};
use crate::failure::{Failure, Outcome};

/// Number of entries that are applied together.
const BATCH: usize = 1_000;

/// Drops the results, because no client waits for them.
struct Unanswered;

impl Answers for Unanswered {
    fn answer(&self, _results: &mut Vec<(u64, Result<Reply, kvd_state::Error>)>) {}

    fn has_waiter(&self, _request_id: u64) -> bool {
        false
    }
}

/// Applies `entries` to the store in `dir`. The store's position in kvd's own log stays `position`.
/// Updates the members and versions in `cluster`. Calls `inspect` with the final store and returns its
/// result.
///
/// Fails if an entry cannot be read, or the store fails.
pub(crate) fn replay<T>(
    dir: &Path,
    engine: EngineKind,
    position: &Position,
    entries: &[&Entry],
    cluster: &mut Cluster,
    inspect: impl FnOnce(&Store) -> T,
) -> Outcome<T> {
    let options = kvd_mvcc::Options { engine, ..kvd_mvcc::Options::default() };
    let (store, mut writer) = kvd_mvcc::open(dir, options)?;
    drop_limits(&store, &mut writer, position);
    let result = apply(&store, writer, position, entries, cluster).map(|()| inspect(&store));
    store.close();
    result
}

/// Removes the quotas and rate limits of an etcd that was restored from a snapshot of kvd. etcd has ignored
/// them, so they must not refuse the writes in its log.
fn drop_limits(store: &Store, writer: &mut Writer, position: &Position) {
    for table in [Table::Quotas, Table::RateLimits] {
        for (key, _) in store.table_scan(table) {
            writer.table_delete(table, &key);
        }
    }
    writer.drop_unused_meters();
    writer.commit(position.clone());
}

fn apply(
    store: &Store,
    writer: Writer,
    position: &Position,
    entries: &[&Entry],
    cluster: &mut Cluster,
) -> Outcome {
    let mut applier = Applier::new(ApplierParts {
        writer,
        store: store.clone(),
        alarms: Arc::new(Alarms::restore(store)?),
        following: Arc::new(Following::restore(store, false)?),
        leases: Arc::new(Leases::restore(store)?),
        auth: Arc::new(Auth::restore(store, &Settings::default())?),
        rate_limits: Arc::default(),
        answers: Arc::new(Unanswered),
        on_applied: Arc::new(|_| {}),
        metrics: Arc::new(Metrics::new(DetailLevel::Basic, env!("CARGO_PKG_VERSION"))),
    });
    for batch in entries.chunks(BATCH) {
        let mut committed = Vec::new();
        for entry in batch {
            if let Some(command) = command(entry, cluster)? {
                committed.push(Committed {
                    index: LogIndex(entry.index),
                    term: Term(TERM),
                    payload: Payload::Commands(framed(&command.encode_to_vec())?),
                });
            }
        }
        let Position { index, bytes } = position.clone();
        applier.apply(&committed, kvd_raft::Position { index: LogIndex(index), bytes })?;
    }
    Ok(store.flush()?)
}

/// Frames a command as in an entry of kvd's log.
fn framed(command: &[u8]) -> Outcome<Commands> {
    let mut framed = BytesMut::with_capacity(command.len() + 12);
    framed.put_u64_le(0);
    framed.put_u32_le(u32::try_from(command.len())?);
    framed.put_slice(command);
    Commands::decode(framed.freeze())
        .ok_or_else(|| Failure::new("cannot encode a log entry as a kvd command"))
}
