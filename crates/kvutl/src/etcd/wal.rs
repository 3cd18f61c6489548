//! Reads etcd's write-ahead log.
//!
//! ```text
//! NUMBER-INDEX.wal   in hexadecimal: the number of the file, and the index after the last entry in
//!                    earlier files. If a new leader replaced entries, the file may begin with a
//!                    lower index. etcd fills the file with 64 MB of zeros before it writes records
//!
//! frame    length(8)  record  padding      padded to a multiple of 8 bytes; the length's highest
//!                                          byte is 0x80 | bytes of padding, or 0 without padding
//! record   kind, CRC-32C, data             the checksum covers all data since the first file
//! ```
//!
//! A crash may leave a torn frame at the end: the disk has written only a part of it. etcd never
//! acknowledged its content, so reading stops before it. Any other damage is an error, because
//! acknowledged writes may follow it.
//!
//! Source: etcd `server/storage/wal/{wal,decoder,encoder}.go`.

use std::collections::BTreeMap;
use std::fs;
use std::ops::Bound;
use std::path::{Path, PathBuf};

use anyhow::Context;
use bytes::Bytes;
use prost::Message;

use super::messages::{Entry, HardState, Metadata, Record, SnapshotRecord};
use crate::failure::{Failure, Outcome};

/// Kinds of records.
const METADATA: i64 = 1;
const ENTRY: i64 = 2;
const STATE: i64 = 3;
const CRC: i64 = 4;
const SNAPSHOT: i64 = 5;

/// Size of the length field at the start of a frame.
const LENGTH_BYTES: usize = 8;
/// The smallest unit that a disk writes. A torn frame lacks at least one sector.
const SECTOR_BYTES: usize = 512;

const REMEDY: &str = "use the data directory of another member of the etcd cluster. If there is \
                      none, restore member/snap/db with `kvutl snapshot restore \
                      --skip-hash-check`; the newest writes are then lost";

/// The entries of a log, with its owner and its state.
#[derive(Debug, Default)]
pub(crate) struct Log {
    /// The IDs of the member that wrote the log and of its cluster.
    pub(crate) metadata: Option<(u64, u64)>,
    /// The commit index that the member last recorded. Later entries may be committed, too.
    pub(crate) commit: u64,
    /// The index of the newest entry, even if that entry is in no file that was read.
    pub(crate) last: u64,
    /// The term of the newest entry. 0 if that entry is in no file that was read.
    pub(crate) last_term: u64,
    /// The index of the Raft snapshot that a leader sent in place of entries. 0 if there is none.
    pub(crate) received: u64,
    /// The file that ends with a torn frame.
    pub(crate) torn: Option<PathBuf>,
    entries: BTreeMap<u64, Entry>,
}

impl Log {
    /// Reads the log in `dir`. Skips files that only hold entries up to `after`.
    ///
    /// Fails if `dir` has no log, or a file is missing or damaged.
    pub(crate) fn read(dir: &Path, after: u64) -> Outcome<Log> {
        let files = files(dir)?;
        let first = files.iter().rposition(|file| file.first <= after.saturating_add(1));
        let files = &files[first.unwrap_or(0)..];
        for pair in files.windows(2) {
            if pair[0].number + 1 != pair[1].number {
                return Err(Failure::new(format!(
                    "{}: the log file before {} is missing: {REMEDY}",
                    dir.display(),
                    pair[1].path.display()
                )));
            }
        }
        let mut reader = Reader::default();
        for (position, file) in files.iter().enumerate() {
            let bytes = fs::read(&file.path).with_context(|| file.path.display().to_string())?;
            reader.log.last = reader.log.last.max(file.first.saturating_sub(1));
            reader.file(&file.path, bytes.into(), position + 1 == files.len())?;
        }
        Ok(reader.log)
    }

    /// Returns the entries after `index` that were read. Some may be missing.
    pub(super) fn range(&self, index: u64) -> impl Iterator<Item = &Entry> {
        let later = (Bound::Excluded(index), Bound::Unbounded);
        self.entries.range(later).map(|(_, entry)| entry)
    }

    /// Returns all entries after `index`, in order.
    ///
    /// Fails if an entry is missing, or the log ends before `index`.
    pub(crate) fn after(&self, index: u64) -> Outcome<Vec<&Entry>> {
        if self.last < index {
            return Err(Failure::new(format!(
                "the log ends with entry {}, but the database has entry {index}, so they do not belong \
                 together. If etcd ran with --wal-dir, specify that directory with --from-wal-dir. \
                 Otherwise, {REMEDY}",
                self.last
            )));
        }
        let entries: Vec<&Entry> = self.range(index).collect();
        let mut expected = index + 1;
        for entry in &entries {
            if entry.index != expected {
                return Err(gap(expected - 1, entry.index));
            }
            expected += 1;
        }
        if expected <= self.last {
            return Err(gap(expected - 1, self.last + 1));
        }
        Ok(entries)
    }
}

fn gap(before: u64, next: u64) -> Failure {
    Failure::new(format!(
        "the database and the log reach entry {before}, but the log continues with entry {next}: \
         log files were removed, or the database is an older copy. Put the original files back, \
         or {REMEDY}"
    ))
}

struct File {
    path: PathBuf,
    number: u64,
    first: u64,
}

/// Returns the log's files in order. Ignores other files, such as the ones that etcd prepares.
fn files(dir: &Path) -> Outcome<Vec<File>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir).with_context(|| describe_missing_log(dir))? {
        let path = entry.with_context(|| describe_missing_log(dir))?.path();
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let numbers = name.strip_suffix(".wal").and_then(|n| n.split_once('-'));
        let numbers =
            numbers.and_then(|(number, first)| Some((parse_hex(number)?, parse_hex(first)?)));
        if let Some((number, first)) = numbers {
            files.push(File { path, number, first });
        }
    }
    if files.is_empty() {
        return Err(Failure::new(describe_missing_log(dir)));
    }
    files.sort_by_key(|file| file.number);
    Ok(files)
}

fn parse_hex(text: &str) -> Option<u64> {
    u64::from_str_radix(text, 16).ok()
}

fn describe_missing_log(dir: &Path) -> String {
    format!(
        "{} contains no etcd log. If etcd ran with --wal-dir, specify that directory with --from-wal-dir",
        dir.display()
    )
}

#[derive(Default)]
struct Reader {
    log: Log,
    crc: u32,
}

/// A damaged or incomplete frame.
struct Broken {
    what: String,
    /// True if a crash can be the cause, provided that no later write follows.
    may_be_torn: bool,
}

impl Reader {
    fn file(&mut self, path: &Path, bytes: Bytes, is_last: bool) -> Outcome {
        let mut at = 0;
        loop {
            let broken = match frame(&bytes, at) {
                Ok(Some((record, end))) => match self.checked(&record) {
                    Ok(()) => {
                        self.record(record).map_err(|what| damaged(path, at, &what))?;
                        at = end;
                        continue;
                    }
                    Err(what) => Broken { what, may_be_torn: lacks_a_sector(&bytes, at, end) },
                },
                // If an earlier file is incomplete, the checksum in the next file does not match.
                Ok(None) if !is_last || is_zero(&bytes[at..]) => return Ok(()),
                Ok(None) => Broken {
                    what: "the log's records end at this offset, but more data follows".to_owned(),
                    may_be_torn: true,
                },
                Err(broken) => broken,
            };
            if !is_last || !broken.may_be_torn || was_synced(&bytes, at) {
                return Err(damaged(path, at, &broken.what));
            }
            self.log.torn = Some(path.to_owned());
            return Ok(());
        }
    }

    /// Verifies the checksum of a record, which covers all data up to its end.
    fn checked(&mut self, record: &Record) -> Result<(), String> {
        if record.kind == CRC {
            // The first file that is read begins with the checksum of the files before it.
            if self.crc != 0 && self.crc != record.crc {
                return Err("the end of the previous log file is missing".to_owned());
            }
            self.crc = record.crc;
            return Ok(());
        }
        let crc = crc32c::crc32c_append(self.crc, &record.data);
        if crc != record.crc {
            return Err("the checksum does not match".to_owned());
        }
        self.crc = crc;
        Ok(())
    }

    fn record(&mut self, record: Record) -> Result<(), String> {
        let log = &mut self.log;
        match record.kind {
            METADATA => {
                let metadata = Metadata::decode(record.data).map_err(|error| error.to_string())?;
                let ids = (metadata.member_id, metadata.cluster_id);
                if *log.metadata.get_or_insert(ids) != ids {
                    return Err("this part of the log belongs to another member".to_owned());
                }
            }
            ENTRY => {
                let entry = Entry::decode(record.data).map_err(|error| error.to_string())?;
                possible(entry.index)?;
                // A new leader may replace entries that were not committed.
                log.entries.split_off(&entry.index);
                (log.last, log.last_term) = (entry.index, entry.term);
                log.entries.insert(entry.index, entry);
            }
            STATE => {
                let state = HardState::decode(record.data).map_err(|error| error.to_string())?;
                log.commit = state.commit;
            }
            SNAPSHOT => {
                let snapshot =
                    SnapshotRecord::decode(record.data).map_err(|error| error.to_string())?;
                let index = possible(snapshot.index)?;
                // A snapshot of the member itself covers entries that it has, and terms never
                // decrease. Any other snapshot came from a leader and replaces the entries.
                let next = log.entries.range(index + 1..).next();
                if index > log.last || next.is_some_and(|(_, next)| next.term < snapshot.term) {
                    log.entries.clear();
                    (log.received, log.last, log.last_term) = (index, index, snapshot.term);
                }
            }
            CRC => {}
            kind => {
                return Err(format!(
                    "the record has type {kind}, which etcd 3.4 to 3.7 do not write"
                ));
            }
        }
        Ok(())
    }
}

/// Returns an index that another one can follow.
fn possible(index: u64) -> Result<u64, String> {
    match index {
        u64::MAX => Err("the entry index is out of range".to_owned()),
        index => Ok(index),
    }
}

fn damaged(path: &Path, at: usize, what: &str) -> Failure {
    Failure::new(format!(
        "{}: byte {at}: {what}. The log is damaged, and acknowledged writes may follow: {REMEDY}",
        path.display()
    ))
}

/// Returns the record at `at` and the offset of the next frame, or `None` if nothing is written
/// there.
fn frame(bytes: &Bytes, at: usize) -> Result<Option<(Record, usize)>, Broken> {
    let Some(length) = bytes.get(at..at + LENGTH_BYTES) else {
        return Ok(None);
    };
    let length = u64::from_le_bytes(length.try_into().expect("of 8 bytes"));
    if length == 0 {
        return Ok(None);
    }
    let padding = match length >> 63 {
        0 => 0,
        _ => (length >> 56) & 0x7,
    };
    let start = at + LENGTH_BYTES;
    let record = length & (u64::MAX >> 8);
    let left = (bytes.len() - start) as u64;
    if record + padding > left {
        return Err(Broken {
            what: format!("a record has {record} bytes, but the file has only {left} left"),
            may_be_torn: true,
        });
    }
    let end = start + (record + padding) as usize;
    let record = Record::decode(bytes.slice(start..start + record as usize)).map_err(|error| {
        Broken { what: error.to_string(), may_be_torn: lacks_a_sector(bytes, at, end) }
    })?;
    Ok(Some((record, end)))
}

fn is_zero(bytes: &[u8]) -> bool {
    bytes.iter().all(|byte| *byte == 0)
}

/// Reports whether a sector of the frame is all zeros, as it was before the frame was written.
fn lacks_a_sector(bytes: &[u8], at: usize, end: usize) -> bool {
    let mut from = at + LENGTH_BYTES;
    while from < end {
        let to = end.min((from / SECTOR_BYTES + 1) * SECTOR_BYTES);
        if is_zero(&bytes[from..to]) {
            return true;
        }
        from = to;
    }
    false
}

/// Reports whether the frame at `at` was synced to the disk. etcd may then have acknowledged it.
///
/// etcd writes entries, then perhaps its state, and syncs both before it writes more entries. An
/// entry after a state therefore belongs to a later write.
fn was_synced(bytes: &Bytes, mut at: usize) -> bool {
    let mut state_seen = false;
    while at + LENGTH_BYTES <= bytes.len() {
        match frame(bytes, at) {
            Ok(Some((record, end))) if is_whole(&record, end - at) => {
                if record.kind == ENTRY && state_seen {
                    return true;
                }
                state_seen |= record.kind == STATE;
                at = end;
            }
            _ => at += LENGTH_BYTES,
        }
    }
    false
}

/// Reports whether a decoded record is a real one and not arbitrary bytes. The checksum cannot
/// tell, because it also covers the records before it.
fn is_whole(record: &Record, frame_bytes: usize) -> bool {
    let data = record.data.clone();
    let has_content = match record.kind {
        ENTRY => Entry::decode(data).is_ok_and(|entry| entry.index > 0 && entry.term > 0),
        STATE => HardState::decode(data).is_ok_and(|state| state.term > 0),
        _ => false,
    };
    has_content && frame_bytes == LENGTH_BYTES + record.encoded_len().next_multiple_of(8)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::etcd::fuzzing;

    /// Writes logs as etcd does.
    struct Writer {
        bytes: Vec<u8>,
        crc: u32,
    }

    impl Writer {
        /// Begins a file after one that ended with the checksum `crc`.
        fn after(crc: u32) -> Writer {
            let mut writer = Writer { bytes: Vec::new(), crc };
            writer.frame(CRC, &[]);
            let metadata = Metadata { member_id: 7, cluster_id: 9 };
            writer.frame(METADATA, &metadata.encode_to_vec());
            writer
        }

        fn frame(&mut self, kind: i64, data: &[u8]) {
            self.crc = fuzzing::frame(kind, self.crc, data, &mut self.bytes);
        }

        fn entry(&mut self, term: u64, index: u64) {
            let entry = Entry { kind: 0, term, index, data: vec![0x5a; 1_000].into() };
            self.frame(ENTRY, &entry.encode_to_vec());
        }

        fn commit(&mut self, term: u64, commit: u64) {
            self.frame(STATE, &HardState { term, commit }.encode_to_vec());
        }

        fn snapshot(&mut self, term: u64, index: u64) {
            self.frame(SNAPSHOT, &SnapshotRecord { index, term }.encode_to_vec());
        }

        /// Writes the entries `from..=to`, each with a state after it.
        fn write(&mut self, term: u64, from: u64, to: u64) {
            for index in from..=to {
                self.entry(term, index);
                self.commit(term, index - 1);
            }
        }
    }

    /// Reads a log that consists of `files`, each given with the index in its name.
    fn read(files: &[(u64, &[u8])], after: u64) -> Outcome<Log> {
        let dir = tempfile::tempdir()?;
        for (number, (first, bytes)) in files.iter().enumerate() {
            let name = format!("{number:016x}-{first:016x}.wal");
            fs::write(dir.path().join(name), bytes)?;
        }
        fs::write(dir.path().join("0.tmp"), "kept ready")?;
        Log::read(dir.path(), after)
    }

    fn entries_after(log: &Log, after: u64) -> Vec<(u64, u64)> {
        let entries = log.after(after).unwrap();
        entries.iter().map(|e| (e.term, e.index)).collect()
    }

    /// Returns a log of 9 entries, followed by zeros as in a file of etcd.
    fn nine() -> Vec<u8> {
        let mut writer = Writer::after(0);
        writer.write(1, 1, 9);
        writer.bytes.resize(64 << 10, 0);
        writer.bytes
    }

    /// Returns the offset of the frame that holds the entry `index`.
    fn offset_of(bytes: &[u8], index: u64) -> usize {
        let bytes = Bytes::copy_from_slice(bytes);
        let mut at = 0;
        while let Ok(Some((record, end))) = frame(&bytes, at) {
            if record.kind == ENTRY && Entry::decode(record.data).unwrap().index == index {
                return at;
            }
            at = end;
        }
        panic!("no entry {index}");
    }

    #[test]
    fn entries_are_read_across_files_and_replaced_by_a_new_leader() {
        let mut first = Writer::after(0);
        first.write(1, 1, 5);
        let mut second = Writer::after(first.crc);
        second.write(2, 4, 6);
        let files: [(u64, &[u8]); 2] = [(0, &first.bytes), (6, &second.bytes)];
        let log = read(&files, 0).unwrap();
        assert_eq!(log.metadata, Some((7, 9)));
        assert_eq!((log.commit, log.last, log.last_term), (5, 6, 2));
        assert_eq!(entries_after(&log, 2), [(1, 3), (2, 4), (2, 5), (2, 6)]);
        assert!(log.after(6).unwrap().is_empty() && log.torn.is_none());
        // Only the files that are needed are read.
        let damaged: [(u64, &[u8]); 2] = [(0, b"\x01"), (6, &second.bytes)];
        assert_eq!(entries_after(&read(&damaged, 5).unwrap(), 5), [(2, 6)]);
        // The end of the first file is gone, at the border of a frame.
        let end = offset_of(&first.bytes, 5);
        let cut: [(u64, &[u8]); 2] = [(0, &first.bytes[..end]), (6, &second.bytes)];
        let error = read(&cut, 0).unwrap_err().to_string();
        assert!(error.contains("the end of the previous log file"), "{error}");
    }

    #[test]
    fn a_torn_end_was_never_acknowledged() {
        let whole = nine();
        assert!(read(&[(0, &whole)], 0).unwrap().torn.is_none());
        let at = offset_of(&whole, 9);
        // The disk has written only some sectors of the last write, or the file is cut.
        let mut cut = whole.clone();
        cut[at + 600..].fill(0);
        let mut hole = whole.clone();
        hole[at..at + 512].fill(0);
        for torn in [&cut[..], &hole[..], &whole[..at + 600]] {
            let log = read(&[(0, torn)], 0).unwrap();
            assert!(log.torn.is_some());
            assert_eq!(entries_after(&log, 6), [(1, 7), (1, 8)]);
        }
    }

    #[test]
    fn damage_before_later_writes_is_refused() {
        let whole = nine();
        let at = offset_of(&whole, 4);
        let mut flipped = whole.clone();
        flipped[at + 500] ^= 1;
        let mut hole = whole.clone();
        hole[at..at + 512].fill(0);
        let mut length = whole;
        length[at + 4] = 0xff;
        for damaged in [flipped, hole, length] {
            let error = read(&[(0, &damaged)], 0).unwrap_err().to_string();
            let name = format!("0000000000000000-0000000000000000.wal: byte {at}: ");
            assert!(error.contains(&name), "{error}");
            assert!(error.contains("another member"), "{error}");
        }
    }

    #[test]
    fn missing_entries_are_named() {
        let whole = nine();
        let log = read(&[(0, &whole)], 0).unwrap();
        let error = log.after(12).unwrap_err().to_string();
        assert!(error.contains("ends with entry 9"), "{error}");
        let mut late = Writer::after(3);
        late.write(1, 6, 8);
        let log = read(&[(6, &late.bytes)], 2).unwrap();
        let error = log.after(2).unwrap_err().to_string();
        assert!(error.contains("reach entry 2"), "{error}");
        assert!(error.contains("continues with entry 6"), "{error}");
        let error = read(&[], 0).unwrap_err().to_string();
        assert!(error.contains("--from-wal-dir"), "{error}");
    }

    #[test]
    fn a_snapshot_of_the_leader_replaces_what_was_before() {
        let mut writer = Writer::after(0);
        writer.write(1, 1, 5);
        writer.snapshot(1, 3);
        assert_eq!(entries_after(&read(&[(0, &writer.bytes)], 0).unwrap(), 4), [(1, 5)]);
        writer.snapshot(2, 20);
        let log = read(&[(0, &writer.bytes)], 0).unwrap();
        assert_eq!((log.received, log.last), (20, 20));
        let error = log.after(5).unwrap_err().to_string();
        assert!(error.contains("continues with entry 21"), "{error}");
        writer.write(2, 21, 22);
        // The log may hold entries of a former leader after the index of the snapshot.
        writer.snapshot(3, 21);
        writer.write(3, 22, 22);
        let log = read(&[(0, &writer.bytes)], 0).unwrap();
        assert_eq!(entries_after(&log, 21), [(3, 22)]);
    }
}
