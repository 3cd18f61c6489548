//! Random damage to the files of a store alone. Each read is right or fails, and `inspect` finds what a read
//! finds.

use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use kvd_base::seed::env_number;
use kvd_mvcc::{EngineKind, Error, LogicalDigest, Options, Position, RangeOptions, Store, Table};
use kvd_tests::damage;
use kvd_tests::member::copy_dir;
use rand::SeedableRng;
use rand::rngs::StdRng;

use super::{KEYS, key, value};

const LAST_INDEX: u64 = 40;

fn options(engine: EngineKind) -> Options {
    Options { engine, cache_bytes: 0, segment_bytes_min: 128 << 10, ..Options::default() }
}

/// Writes a history with long values, deletions, a table and a compaction. Returns the logical digest.
fn write_history(dir: &Path, engine: EngineKind) -> Result<Option<LogicalDigest>> {
    let (store, mut writer) = kvd_mvcc::open(dir, options(engine))?;
    for index in 1..=LAST_INDEX {
        let first = index as usize * 41;
        let mut txn = writer.txn();
        for number in first..first + 50 {
            let value = value(number).repeat(if number % 97 == 0 { 60 } else { 1 });
            txn.put(key(number % KEYS).into(), value.into(), index as i64 % 3)?;
        }
        txn.delete_range(key(first / 2).as_bytes(), b"", false)?;
        txn.end();
        for number in first..first + 10 {
            writer.table_put(Table::AuthRoles, key(number).into(), value(number).into());
        }
        if index == 30 {
            writer.compact(28)?;
        }
        writer.end_entry(index);
        writer.commit(Position { index, bytes: Bytes::new() });
    }
    store.wait_compacted(28);
    Ok(store.logical_digest(LAST_INDEX)?)
}

/// Reads a store in all ways. Returns a hash of each answer, or its error.
fn read(store: &Store) -> Vec<kvd_mvcc::Result<u32>> {
    let range = |key: &[u8], end: &[u8]| {
        let pairs = store.range(key, end, &RangeOptions::default())?.kvs;
        Ok(crc32c::crc32c(&pairs.concat()))
    };
    let snapshot = || {
        let mut reader = store.snapshot()?;
        let mut crc = 0;
        while let Some(chunk) = reader.next_chunk()? {
            crc = crc32c::crc32c_append(crc, &chunk);
        }
        Ok(crc)
    };
    let gets = (0..KEYS).step_by(7).map(|number| range(key(number).as_bytes(), b""));
    gets.chain([range(b"", b"\0"), store.hash(), snapshot()]).collect()
}

/// Returns true if the store has noticed damage.
fn is_noticed(store: &Store, expected: &[u32]) -> Result<bool> {
    let scrubbed = store.scrub(&mut || true);
    let mut has_failed = false;
    for (answer, expected) in read(store).into_iter().zip(expected) {
        has_failed |= answer.is_err();
        ensure!(!answer.is_ok_and(|answer| answer != *expected), "a wrong answer");
    }
    match scrubbed {
        Ok(()) if has_failed => bail!("a read fails after the scrub has passed"),
        Ok(()) => Ok(false),
        Err(Error::Corrupt { .. }) => Ok(true),
        Err(error) => bail!("damage is reported as another fault: {error}"),
    }
}

fn damage_at_random(engine: EngineKind) -> Result<()> {
    let folder = tempfile::tempdir()?;
    let whole = folder.path().join("whole");
    let digest = write_history(&whole, engine)?;
    let (store, _) = kvd_mvcc::open(&whole, options(engine))?;
    ensure!(digest.is_some() && store.logical_digest(LAST_INDEX)? == digest);
    let expected = read(&store).into_iter().collect::<Result<Vec<_>, _>>()?;
    store.close();
    let first = env_number("KVD_SEED").unwrap_or(1);
    let mut noticed = 0;
    // sled runs the system's `sync` at each open.
    let usual = if engine == EngineKind::Sled { 4 } else { 40 };
    for seed in first..first + env_number("KVD_STORE_DAMAGES").unwrap_or(usual) {
        let copy = tempfile::tempdir_in(folder.path())?;
        let dir = copy.path().join("store");
        let inspected = copy.path().join("inspected");
        copy_dir(&whole, &dir)?;
        let what = damage::strike(&dir, &mut StdRng::seed_from_u64(seed))?;
        println!("{engine}, KVD_SEED={seed}: {what}");
        copy_dir(&dir, &inspected)?;
        let is_found = match kvd_mvcc::open(&dir, options(engine)) {
            Err(Error::Corrupt { .. } | Error::NewerFormat { .. }) => true,
            Err(error) => bail!("damage is reported as another fault: {error}"),
            // The engine has gone back to an earlier flush. The member then applies its log, or repairs
            // itself.
            Ok((store, _)) if store.applied().is_none_or(|it| it.index < LAST_INDEX) => continue,
            Ok((store, _)) => is_noticed(&store, &expected)?,
        };
        let passes = kvd_mvcc::inspect(&inspected).is_ok_and(|it| it.problems.is_empty());
        ensure!(!(passes && is_found), "the inspection has missed it");
        noticed += u32::from(is_found);
    }
    ensure!(noticed > 0, "no damage had an effect");
    Ok(())
}

#[test]
fn a_damaged_redb_store_answers_right_or_not_at_all() -> Result<()> {
    damage_at_random(EngineKind::Redb)
}

#[test]
fn a_damaged_sled_store_answers_right_or_not_at_all() -> Result<()> {
    damage_at_random(EngineKind::Sled)
}

/// sled retries for ever if a slot has another leaf than it expects.
#[test]
fn a_sled_store_with_misplaced_leaves_is_refused() -> Result<()> {
    let folder = tempfile::tempdir()?;
    write_history(folder.path(), EngineKind::Sled)?;
    for path in damage::files(&folder.path().join("db/1/slabs"))? {
        let slot: usize = path.file_name().context("a name")?.to_string_lossy().parse()?;
        let mut slots = std::fs::read(&path)?;
        slots.rotate_left(slot);
        std::fs::write(&path, slots)?;
    }
    let refusal = kvd_mvcc::open(folder.path(), options(EngineKind::Sled)).err();
    ensure!(matches!(refusal, Some(Error::Corrupt { .. })), "{refusal:?}");
    Ok(())
}
