//! One power cut: makes an image of the disk, starts kvd on it and checks its data.

use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use kvd_api::pb::etcdserverpb::{PutRequest, RangeRequest};
use kvd_tests::requests;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::disk::{Disk, Lies};
use crate::history::{Change, History, Model, key_name, value_of};
use crate::image::{self, Survives};
use crate::member::{Ports, Process};
use crate::trace::{self, Trace};

/// The moment of a power cut, and the changes that survive it.
#[derive(Clone, Copy, Debug)]
pub struct Cut {
    /// Number of events before the cut.
    pub events: usize,
    pub survives: Survives,
}

/// The state of the store after a start on an image.
#[derive(Clone, Copy, Debug)]
pub struct Recovered {
    pub revision: i64,
    /// Number of revisions beyond the acknowledged ones.
    pub more: i64,
}

impl Cut {
    /// Draws a cut. Half of the cuts are within a few events of a sync or a change of names, where
    /// the most can go wrong.
    pub fn draw(seed: u64, trace: &Trace) -> (Cut, StdRng) {
        let mut random = StdRng::seed_from_u64(seed);
        let count = trace.events.len();
        let anywhere = random.random_range(1..=count);
        let events = if random.random_bool(0.5) {
            anywhere
        } else {
            let is_data = |change: &trace::Change| matches!(change, trace::Change::Write { .. });
            let next = (anywhere..count).find(|at| !is_data(&trace.events[*at].change));
            (next.unwrap_or(anywhere) + random.random_range(0..5)).saturating_sub(2)
        };
        let survives = Survives::draw(&mut random);
        (Cut { events: events.clamp(1, count), survives }, random)
    }
}

/// Cuts the power at `cut` on a disk that `lies`, and checks the data. Makes the image in the
/// folder `work`, which it creates and removes.
pub async fn check(
    engine: &str,
    (trace, history): (&Trace, &History),
    (cut, mut random): (&Cut, StdRng),
    lies: Lies,
    ports: &Ports,
    work: &Path,
) -> Result<Recovered> {
    std::fs::create_dir_all(work)?;
    let disk = Disk::after(trace, cut.events, lies)?;
    let root = work.join("disk");
    image::write(&disk, cut.survives, &mut random, &root)?;
    drop(disk);
    let position = trace.events[cut.events - 1].end;
    let data_dir = root.join("data");
    let log = work.join("log");
    let process = Process::start(engine, &data_dir, ports, &log, None).await?;
    let recovered = content(&process, history, position, &mut random).await?;
    let after = go_on(&process, history, recovered.revision).await?;
    process.kill(None)?;
    if random.random_bool(0.5) {
        let process = Process::start(engine, &data_dir, ports, &log, None).await?;
        let hash = process.hash(0).await?;
        ensure!((hash.hash_revision, hash.hash) == after, "changed by a restart: {hash:?}");
        process.kill(None)?;
    }
    std::fs::remove_dir_all(work)?;
    Ok(recovered)
}

/// Compares the data after a start with the answers that clients got before `position`.
async fn content(
    process: &Process,
    history: &History,
    position: u64,
    random: &mut StdRng,
) -> Result<Recovered> {
    let hash = process.hash(0).await?;
    let revision = hash.hash_revision;
    let answered = history.writes.iter().filter(|write| write.answered_at <= position);
    let (acknowledged, term) = answered.fold((1, 0), |(revision, term), write| {
        (write.revision.max(revision), write.term.max(term))
    });
    ensure!(
        revision >= acknowledged,
        "acknowledged revisions are lost: at {revision}, {acknowledged} was acknowledged"
    );
    for write in history.writes.iter().filter(|write| write.revision <= revision) {
        ensure!(write.sent_at <= position, "revision {} was not yet asked for", write.revision);
    }
    let last = history.writes.len() as i64 + 1;
    ensure!(revision <= last, "revision {revision} is of no history, which ends at {last}");
    compacted(history, hash.compact_revision, position)?;

    let model = Model::at(history, revision);
    let expected = model.hash(hash.compact_revision);
    same_pairs(process, &model, revision, term).await?;
    ensure!(hash.hash == expected, "at {revision}: {hash:?}, but the history has {expected}");
    for _ in 0..2 {
        let old = random.random_range(hash.compact_revision.max(1)..=revision);
        same_pairs(process, &model, old, term).await.with_context(|| format!("at {old}"))?;
    }
    Ok(Recovered { revision, more: revision - acknowledged })
}

fn compacted(history: &History, revision: i64, position: u64) -> Result<()> {
    let answered =
        history.compactions.iter().filter(|compaction| compaction.answered_at <= position);
    let least = answered.map(|compaction| compaction.revision).max().unwrap_or(0);
    if revision <= 0 && least == 0 {
        return Ok(());
    }
    ensure!(revision >= least, "compacted at {revision}, though {least} was acknowledged");
    let mut all = history.compactions.iter();
    let compaction = all.find(|compaction| compaction.revision == revision);
    match compaction {
        Some(compaction) if compaction.sent_at <= position => Ok(()),
        _ => bail!("compacted at {revision}, which nobody had asked for"),
    }
}

async fn same_pairs(process: &Process, model: &Model, revision: i64, term: u64) -> Result<()> {
    let request = RangeRequest { revision, ..requests::all_keys() };
    let response = process.kv().await?.range(request).await?.into_inner();
    let now = response.header.as_ref().map_or(0, |header| header.raft_term);
    ensure!(now >= term, "term {now}, though {term} was told");
    let pairs = response.decode_kvs()?;
    let expected: Vec<_> = model.pairs(revision).into_values().cloned().collect();
    if pairs == expected {
        return Ok(());
    }
    let describe = |pairs: &[kvd_api::pb::mvccpb::KeyValue]| {
        let each = pairs.iter().map(|pair| {
            let key = String::from_utf8_lossy(&pair.key);
            format!("{key}@{}/{}({} B)", pair.mod_revision, pair.version, pair.value.len())
        });
        each.collect::<Vec<_>>().join(" ")
    };
    bail!(
        "the pairs at {revision} are\n{}\nbut should be\n{}",
        describe(&pairs),
        describe(&expected)
    )
}

/// Writes after the power cut. Returns the new revision and hash.
async fn go_on(process: &Process, history: &History, revision: i64) -> Result<(i64, u32)> {
    let change = Change::Put { key: 0, id: u64::MAX, length: 100 };
    let key = key_name(0);
    let value = value_of(u64::MAX, 100);
    let request = PutRequest { key, value, ..PutRequest::default() };
    let response = process.kv().await?.put(request).await?.into_inner();
    let next_revision = response.header.context("a header")?.revision;
    ensure!(
        next_revision == revision + 1,
        "the write after {revision} has revision {next_revision}"
    );
    let hash = process.hash(0).await?;
    let mut model = Model::at(history, revision);
    model.apply(&[change]);
    let expected = model.hash(hash.compact_revision);
    ensure!(hash.hash == expected, "after a write: {hash:?}, but the history has {expected}");
    Ok((hash.hash_revision, hash.hash))
}
