//! A member whose backup has a delta for every ten seconds of many days.
//!
//! The test writes that history itself, and puts it in the place of the member's first full backup. Only its
//! log indexes are unlike real ones: many deltas share one, because a real log would take too long to grow.

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, ready};
use kvd_api::pb::mvccpb::KeyValue;
use kvd_backup::{
    Catalog, Entry, Hash, KeyId, Keyring, Kind, ListedObject, Objects, Repository, Segment,
    SegmentWriter,
};
use kvd_mvcc::Table;
use kvd_tests::cluster::Cluster;
use kvd_tests::kvctl::Kvctl;
use kvd_tests::member::Member;
use kvd_tests::wait::DEADLINE;
use parking_lot::Mutex;
use prost::Message;

use super::bucket::Bucket;
use super::{URL, kvutl, status, wait_fresh};

const DAY: i64 = 24 * 3600;
const DELTAS_PER_DAY: i64 = DAY / 10;
/// The log indexes of a day. The first one is that of the full backup.
const INDEXES_PER_DAY: i64 = 10;
const KEY: &str = "beat";
/// The most memory that a longer history may cost.
const GROWTH_MIB_MAX: u64 = 32;

/// Selects whether the member also verifies its backup, which reads thousands of objects.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Verification {
    On,
    Off,
}

/// A destination that only keeps the last object.
#[derive(Debug, Default)]
struct LastObject(Mutex<(String, Bytes)>);

impl Objects for LastObject {
    fn put<'a>(&'a self, name: &'a str, body: Bytes) -> BoxFuture<'a, kvd_backup::Result<()>> {
        *self.0.lock() = (name.to_owned(), body);
        ready(Ok(())).boxed()
    }

    fn get<'a>(&'a self, _: &'a str) -> BoxFuture<'a, kvd_backup::Result<Bytes>> {
        unreachable!("a writer only puts")
    }

    fn list<'a>(&'a self, _: &'a str) -> BoxFuture<'a, kvd_backup::Result<Vec<ListedObject>>> {
        unreachable!("a writer only puts")
    }

    fn folders(&self) -> BoxFuture<'_, kvd_backup::Result<Vec<String>>> {
        unreachable!("a writer only puts")
    }

    fn delete<'a>(&'a self, _: &'a [String]) -> BoxFuture<'a, kvd_backup::Result<()>> {
        unreachable!("a writer only puts")
    }
}

/// Returns the entries of a segment. Each revision sets [`KEY`] to its time, and a full backup follows a
/// compaction, so every segment has one record.
fn entries(segment: &Segment) -> Vec<Entry> {
    let Segment { index, revision, seconds, .. } = *segment;
    let key = Bytes::from([&revision.to_be_bytes()[..], b"_", &[0; 8]].concat());
    let pair = KeyValue {
        key: KEY.into(),
        value: seconds.to_string().into(),
        create_revision: 2,
        mod_revision: revision,
        version: revision - 1,
        lease: 0,
    };
    let value = Bytes::from(pair.encode_to_vec());
    let hash = crc32c::crc32c(&[b"key", &key[..], &value].concat());
    let mut entries = vec![Entry::Record { key: key.clone(), value }];
    if segment.kind == Kind::Full {
        entries.push(Entry::AllTables { index, revision });
        entries.extend(["finishedCompactRev", "scheduledCompactRev"].map(|row| Entry::Edit {
            index,
            revision,
            table: Table::Meta as u8,
            key: row.into(),
            value: Some(key.clone()),
        }));
    }
    entries.push(Entry::Time { revision, seconds });
    if segment.kind == Kind::Full {
        entries.push(Entry::Hash(Hash { revision, compacted: revision, hash }));
    }
    entries
}

async fn add_segment(bucket: &Bucket, history: &str, segment: Segment) -> Result<()> {
    let object = Arc::<LastObject>::default();
    let repository = Repository::new(object.clone(), Keyring::default());
    let mut writer = SegmentWriter::new(&repository, history, segment, None);
    for entry in entries(&segment) {
        writer.add(&entry).await?;
    }
    writer.finish().await?;
    let (name, body) = std::mem::take(&mut *object.0.lock());
    let written = SystemTime::UNIX_EPOCH + Duration::from_secs(segment.seconds.unsigned_abs());
    bucket.add_dated(name, Bytes::copy_from_slice(&body), written);
    Ok(())
}

/// Replaces the bucket's first full backup by `days` of history that end with the same revision, time and ID.
/// Returns that time.
async fn prepend_history(bucket: &Bucket, days: i64) -> Result<i64> {
    let first_name =
        bucket.names().into_iter().find(|it| it.contains("/full/")).context("a backup")?;
    let (history, _) = first_name.split_once("/full/").context("a history")?;
    let listed = ListedObject { name: first_name.clone(), size: 1, written: 0 };
    let end = Catalog::of(history, vec![listed]).segments()[0].segment;
    bucket.change(|objects| objects.remove(&first_name));
    let count = days * DELTAS_PER_DAY;
    let mut head =
        Segment { revision: end.revision - count, seconds: end.seconds - days * DAY, id: 0, ..end };
    for number in 0..count {
        let day_index = (number / DELTAS_PER_DAY * INDEXES_PER_DAY + 1).unsigned_abs();
        let number_in_day = number % DELTAS_PER_DAY;
        let since = head.revision;
        if number_in_day == 0 {
            let full =
                Segment { kind: Kind::Full, index: day_index, since, parent: head.id, ..head }
                    .with_new_id(KeyId::NONE);
            add_segment(bucket, history, full).await?;
            head = if number == 0 { full } else { head };
        }
        let index_in_day = 1 + number_in_day * (INDEXES_PER_DAY - 1) / DELTAS_PER_DAY;
        let delta = Segment {
            kind: Kind::Delta,
            index: day_index + index_in_day.unsigned_abs(),
            revision: since + 1,
            since,
            seconds: head.seconds + 10,
            parent: head.id,
            id: end.id,
        };
        head = if number + 1 == count { delta } else { delta.with_new_id(KeyId::NONE) };
        add_segment(bucket, history, head).await?;
    }
    Ok(end.seconds)
}

/// Returns a stopped member with a backup, whose revision and log index lie beyond `days` of history.
async fn prepare_member(bucket: &Bucket, days: i64) -> Result<Cluster> {
    let empty = Cluster::start(1, &[]).await?;
    let snapshot = empty.folder().join("snapshot").display().to_string();
    Kvctl::of(&empty.members[0]).succeed(&["snapshot", "save", &snapshot])?;
    let mut cluster = Cluster::prepare(1, &["--unsafe-no-fsync"])?;
    let member = &cluster.members[0];
    let restore = format!(
        "snapshot restore {snapshot} --data-dir={} --name={} --initial-cluster={} \
         --initial-advertise-peer-urls={} --initial-cluster-token=test --bump-revision=10000000 \
         --mark-compacted",
        member.data_dir().display(),
        member.name(),
        cluster.initial_cluster(),
        member.peer_url()
    );
    let output = kvutl(&Vec::from_iter(restore.split(' ')), &[])?;
    ensure!(output.status.success(), "{output:?}");
    cluster.start_all().await?;
    let member = &mut cluster.members[0];
    for _ in 0..days * INDEXES_PER_DAY {
        member.put(KEY, "now").await?;
    }
    Kvctl::of(member).succeed(&["compaction", "now"])?;
    member.terminate(DEADLINE).await?;
    bucket.give_to(member);
    member.add_arguments(&["--backup-to", URL, "--backup-verify-interval=0"]);
    cluster.start_all().await?;
    let member = &mut cluster.members[0];
    wait_fresh(member).await?;
    member.put(KEY, "later").await?;
    // The first verification would read every object.
    Kvctl::patient(member).succeed(&["backup", "verify"])?;
    Kvctl::patient(member).succeed(&["backup", "now"])?;
    member.terminate(DEADLINE).await?;
    Ok(cluster)
}

fn peak_mib(member: &Member) -> Result<u64> {
    Ok(member.peak_memory()? >> 20)
}

/// Lets a member audit and clean up `days` of history, of which two have expired. Then restores the
/// oldest hour that is left. Returns the peak memory of both in MiB.
async fn measure(days: i64, verification: Verification) -> Result<[u64; 2]> {
    let deadline = DEADLINE * (4 + u32::try_from(days)? / 4);
    let bucket = Bucket::start().await?;
    let mut cluster = prepare_member(&bucket, days).await?;
    let window_start = prepend_history(&bucket, days).await? - (days - 2) * DAY;
    let keep = format!("--backup-keep={}h", (days - 2) * 24 + 12);
    cluster.members[0].add_arguments(&[&keep]);
    if verification == Verification::On {
        cluster.members[0].add_arguments(&["--backup-verify-interval=10s"]);
    }
    bucket.take_request_counts();
    let started_at = Instant::now();
    cluster.start_all().await?;
    let start_time = started_at.elapsed();
    let member = &mut cluster.members[0];
    member.wait_log("removed expired objects", deadline).await?;
    if verification == Verification::On {
        member.wait_log("verified the backup", deadline).await?;
        ensure!(status(member)?["proof"]["ok"] == true, "{}", member.log());
    }
    let serving_mib = peak_mib(member)?;
    let (requests, listings) = bucket.take_request_counts();
    ensure!(member.metric("kvd_backup_restorable")? == 1.0, "{}", status(member)?);
    member.kill()?;
    // The window begins in the second day, so only the first day has gone. The member has added a few deltas.
    let deltas = bucket.change(|it| it.keys().filter(|name| name.contains("/part/")).count());
    let extra_deltas = i64::try_from(deltas)? - (days - 1) * DELTAS_PER_DAY;
    ensure!((0..10).contains(&extra_deltas), "{deltas} deltas are left");

    let at = format!("--restore-at=@{}", window_start + 3603);
    let mut restored = Cluster::prepare(1, &["--restore-from", URL, &at])?;
    bucket.give_to(&mut restored.members[0]);
    restored.spawn(0)?;
    let member = &mut restored.members[0];
    member.wait_ready(deadline).await?;
    let value = Kvctl::of(member).succeed(&["get", KEY, "--print-value-only"])?;
    ensure!(value.trim() == (window_start + 3600).to_string(), "{value}");
    let restoring_mib = peak_mib(member)?;
    println!(
        "{days} days: serves after {start_time:.1?}; {serving_mib} MiB and {requests} requests, of which \
         {listings} list; {restoring_mib} MiB to restore"
    );
    Ok([serving_mib, restoring_mib])
}

async fn compare(few_days: i64, many_days: i64, verification: Verification) -> Result<()> {
    let few = measure(few_days, verification).await?;
    let many = measure(many_days, verification).await?;
    let is_level = few.iter().zip(many).all(|(few, many)| many <= few + GROWTH_MIB_MAX);
    ensure!(is_level, "{few:?} MiB for {few_days} days, and {many:?} MiB for {many_days}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn memory_does_not_grow_with_the_history() -> Result<()> {
    compare(3, 14, Verification::Off).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes and gigabytes: make year"]
async fn a_year_of_deltas_needs_as_little_memory_as_two_weeks() -> Result<()> {
    compare(14, 365, Verification::On).await
}
