//! The two vote files: what a member must remember even if it loses its log.
//!
//! ```text
//!  wal/vote    ┌ record ┬ 000… ┬ sync mark ┐     in the log's directory; the mark is at byte 4096
//!  vote-copy   ┌ record ┬ memberships ┐          outside of it
//! ```
//! The record holds the vote, the [`Doubt`], and the end of the log when it was written. If the files differ,
//! the record with the higher generation number wins. At startup, at shutdown and when the doubt changes, the
//! files are synced one after the other, so that a crash cannot tear both.
//!
//! The log contains the vote too, because older releases ignore the vote files. A new vote is written to the
//! log and to both files. The log and `vote-copy` are synced in parallel, so that the extra sync does not
//! slow elections.
//!
//! The memberships are `crc u32 │ crc of the record u32 │ length u32 │ bytes │ zeros to the end of a page`.
//! An older release overwrites only the record. The record's CRC then differs, so the memberships are
//! ignored.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::{Buf, Bytes};

use crate::disk::{Disk, DiskFile};
use crate::error::{Error, Finding, Result};
use crate::mark::Mark;
use crate::options::Options;
use crate::record::{LogId, Vote, decode_flag, decode_optional_id, encode_optional_id};
use crate::segment::Identity;

/// Name of the vote file in the log's directory.
pub const VOTE_FILE: &str = "vote";

const DAMAGED_MESSAGE: &str = "the vote file is damaged";
const MAGIC: [u8; 8] = *b"KVDVOTE1";
const RECORD_BYTES: usize = 115;
/// The sync mark has a page of its own, so that writing it cannot tear the record.
const SYNC_MARK_OFFSET: usize = 4096;
/// The second vote file is padded to whole pages, so that its length rarely changes.
const PAGE_BYTES: usize = 4096;
/// The maximum number of bytes to read from a vote file.
const FILE_BYTES_MAX: u64 = 16 << 20;

/// Records that the log may have lost entries which this member had acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Doubt {
    /// The highest entry that may have been lost. The doubt is cleared once the log reaches this entry again.
    /// An index of `u64::MAX` stands for any entry of the term.
    pub bound: LogId,
    /// The last entry that is known to have been synced before the loss. `None` if a torn write can explain
    /// the loss.
    pub synced: Option<LogId>,
}

impl Doubt {
    /// The bound to use if the vote was lost too, so that the lost entries may be of any term.
    pub const ANY_TERM: LogId = Doubt::any_entry_of(u64::MAX);

    /// Returns a log ID that is higher than that of any real entry in `term`.
    pub const fn any_entry_of(term: u64) -> LogId {
        let index = u64::MAX;
        LogId { term, index }
    }

    /// Returns true if the member does not know in which terms it has voted.
    pub fn has_lost_vote(&self) -> bool {
        self.bound == Doubt::ANY_TERM
    }

    /// Lowers the highest possibly lost entry to at most `bound`. Returns `None`, meaning that no doubt
    /// remains, if `bound` is `None`.
    pub(crate) fn limited_to(self, bound: Option<LogId>) -> Option<Doubt> {
        Some(Doubt { bound: self.bound.min(bound?), synced: self.synced.min(bound) })
    }

    /// Returns `None` if a log that ends at `last` has regained every entry that may have been lost.
    /// Otherwise returns the doubt unchanged.
    pub(crate) fn unless_cleared_by(self, last: Option<LogId>) -> Option<Doubt> {
        (last < Some(self.bound)).then_some(self)
    }
}

impl std::fmt::Display for Doubt {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.bound {
            Doubt::ANY_TERM => write!(f, "its vote and entries of any term"),
            LogId { term, index: u64::MAX } => write!(f, "entries up to term {term}"),
            LogId { term, index } => write!(f, "entries up to {index} of term {term}"),
        }
    }
}

/// Specifies whether a sync mark must survive a power cut.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Durability {
    /// The mark may stay in the page cache.
    Buffered,
    /// The mark is on disk when the call returns.
    Synced,
}

/// The content of a vote file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct VoteRecord {
    pub(crate) vote: Option<Vote>,
    pub(crate) doubt: Option<Doubt>,
    /// The durable end of the log.
    pub(crate) mark: Mark,
    /// True after a clean shutdown, when nothing can have been written after `mark`.
    pub(crate) is_clean_shutdown: bool,
}

/// A vote record together with the bookkeeping that is stored next to it.
#[derive(Debug, Clone, Copy)]
struct StoredRecord {
    record: VoteRecord,
    /// Incremented by each write, so that the newer of two records can be recognised.
    generation: u64,
    /// True if the second vote file is expected to exist.
    has_copy: bool,
}

impl StoredRecord {
    fn encode(&self, identity: Identity) -> Vec<u8> {
        let VoteRecord { vote, doubt, mark, is_clean_shutdown } = self.record;
        let mut out = MAGIC.to_vec();
        for number in [identity.cluster_id, identity.member_id, self.generation, mark.sequence] {
            out.extend_from_slice(&number.to_le_bytes());
        }
        let term_and_node = vote.map(|vote| LogId { term: vote.term, index: vote.node });
        let bound = doubt.map(|it| it.bound);
        let synced = doubt.and_then(|it| it.synced);
        for id in [mark.last, term_and_node, bound, synced] {
            encode_optional_id(id, &mut out);
        }
        let committed = vote.is_some_and(|vote| vote.committed);
        out.extend([committed, is_clean_shutdown, self.has_copy].map(u8::from));
        let crc = crc32c::crc32c(&out);
        out.extend_from_slice(&crc.to_le_bytes());
        debug_assert_eq!(out.len(), RECORD_BYTES, "the next start could not read the record");
        out
    }

    /// Returns `None` if the bytes are damaged or belong to another member.
    fn decode(bytes: &[u8], identity: Identity) -> Option<StoredRecord> {
        let (content, crc) = bytes.get(..RECORD_BYTES)?.split_last_chunk()?;
        let mut rest = Bytes::copy_from_slice(content.strip_prefix(&MAGIC)?);
        let [cluster_id, member_id, generation, sequence] = [(); 4].map(|()| rest.get_u64_le());
        let owner = Identity { cluster_id, member_id };
        if crc32c::crc32c(content) != u32::from_le_bytes(*crc) || owner != identity {
            return None;
        }
        let [last, term_and_node, bound, synced] = [(); 4].map(|()| decode_optional_id(&mut rest));
        let [committed, is_clean_shutdown, has_copy] = [(); 3].map(|()| decode_flag(&mut rest));
        let committed = committed?;
        let synced = synced?;
        let record = VoteRecord {
            vote: term_and_node?.map(|id| Vote { term: id.term, node: id.index, committed }),
            doubt: bound?.map(|bound| Doubt { bound, synced }),
            mark: Mark { sequence, last: last? },
            is_clean_shutdown: is_clean_shutdown?,
        };
        Some(StoredRecord { record, generation, has_copy: has_copy? })
    }
}

/// The combined content of both vote files, as read at startup.
#[derive(Debug, Default)]
pub(crate) struct SavedVotes {
    /// The newer of the two files' records, with its `mark` updated from the sync mark. `None` for a new log,
    /// or one that only older releases have written.
    pub(crate) record: Option<VoteRecord>,
    /// True if `record.mark` was updated from an intact sync mark.
    pub(crate) has_sync_mark: bool,
    /// The files that are damaged or missing.
    pub(crate) findings: Vec<Finding>,
    /// The encoded memberships from the second vote file. Empty if they are missing or outdated.
    pub(crate) memberships: Bytes,
    generation: u64,
    has_copy: bool,
}

impl SavedVotes {
    /// Reads both files and changes nothing.
    pub(crate) fn read(options: &Options) -> Result<SavedVotes> {
        let mut files = Vec::new();
        for path in vote_file_paths(options) {
            let bytes = read_file(options.disk.as_ref(), &path)?;
            let stored_record =
                bytes.as_ref().and_then(|bytes| StoredRecord::decode(bytes, options.identity()));
            files.push((path, bytes, stored_record));
        }
        let newest_record = files
            .iter()
            .filter_map(|(_, _, stored_record)| *stored_record)
            .max_by_key(|stored_record| stored_record.generation);
        let mut saved_votes = SavedVotes::default();
        for (path, bytes, stored_record) in &files {
            let problem = match (bytes, stored_record) {
                (Some(_), None) => DAMAGED_MESSAGE,
                (None, _) if newest_record.is_some_and(|it| it.has_copy) => {
                    "the vote file is missing"
                }
                _ => continue,
            };
            saved_votes.findings.push(Finding::new(path, 0, problem));
        }
        let Some(StoredRecord { mut record, generation, has_copy }) = newest_record else {
            return Ok(saved_votes);
        };
        let mark_bytes = files[0].1.as_ref().and_then(|bytes| bytes.get(SYNC_MARK_OFFSET..));
        if let Some(mark) =
            mark_bytes.and_then(|bytes| Mark::decode(bytes, sync_mark_seed(generation)))
        {
            record.mark = mark;
            saved_votes.has_sync_mark = true;
        }
        // The record and the sync mark are on different pages, so a power cut can keep a new mark but lose
        // the record written with it. Such a mark still shows how far the log is durable.
        if let Some(mark) =
            mark_bytes.and_then(|bytes| Mark::decode(bytes, sync_mark_seed(generation + 1)))
            && mark.sequence > record.mark.sequence
        {
            record.mark = mark;
        }
        // Read the memberships from the second vote file. That file is written last, so accept it even if it
        // is one generation behind.
        if let Some((path, Some(bytes), Some(copy))) = files.get(1)
            && copy.generation + 1 >= generation
        {
            match decode_memberships(bytes) {
                Some(memberships) => saved_votes.memberships = memberships,
                None => saved_votes.findings.push(Finding::new(
                    path,
                    RECORD_BYTES as u64,
                    DAMAGED_MESSAGE,
                )),
            }
        }
        saved_votes.has_copy = has_copy;
        (saved_votes.record, saved_votes.generation) = (Some(record), generation);
        Ok(saved_votes)
    }
}

/// Reads the memberships last passed to [`Wal::save_memberships`](super::Wal::save_memberships), without
/// modifying any file. The result is empty if they were lost or are outdated.
pub fn saved_memberships(options: &Options) -> Result<Bytes> {
    Ok(SavedVotes::read(options)?.memberships)
}

/// Encodes the second vote file: the record, followed by the checksummed memberships.
fn encode_copy(record: &[u8], memberships: &[u8]) -> Vec<u8> {
    debug_assert_eq!(record.len(), RECORD_BYTES, "the memberships must directly follow the record");
    let length = (memberships.len() as u32).to_le_bytes();
    let record_crc = &record[RECORD_BYTES - 4..];
    let mut copy = [record, &[0; 4], record_crc, &length, memberships].concat();
    copy.resize(copy.len().next_multiple_of(PAGE_BYTES), 0);
    let (crc, content) = copy[RECORD_BYTES..].split_at_mut(4);
    crc.copy_from_slice(&crc32c::crc32c(content).to_le_bytes());
    copy
}

/// Decodes the memberships that follow the vote record in the second vote file. Returns `None` if they are
/// damaged, and empty bytes if they are absent or outdated.
fn decode_memberships(copy: &[u8]) -> Option<Bytes> {
    let (record, mut rest) = copy.split_at(RECORD_BYTES);
    if rest.iter().all(|byte| *byte == 0) {
        return Some(Bytes::new());
    }
    let crc = rest.try_get_u32_le().ok()?;
    let record_crc = rest.try_get_u32_le().ok()?;
    let length = rest.try_get_u32_le().ok()? as usize;
    let end = (copy.len() - rest.len() + length).next_multiple_of(PAGE_BYTES);
    let is_intact = crc32c::crc32c(copy.get(RECORD_BYTES + 4..end)?) == crc;
    let is_current = record.ends_with(&record_crc.to_le_bytes());
    is_intact.then(|| Bytes::copy_from_slice(if is_current { &rest[..length] } else { &[] }))
}

/// Writes the vote files.
#[derive(Debug)]
pub(crate) struct VoteFiles {
    /// The path and handle of each vote file, starting with the one in the log's directory. A handle is
    /// `None` until the first write.
    files: Vec<(PathBuf, Option<Arc<dyn DiskFile>>)>,
    disk: Arc<dyn Disk>,
    identity: Identity,
    generation: u64,
    /// True once the second vote file has been synced. Until then, its absence is not reported as damage.
    has_copy: bool,
    /// The encoded cluster memberships, which follow the record in the second vote file.
    pub(crate) memberships: Bytes,
}

impl VoteFiles {
    /// Creates a writer that continues from the generation in `saved_votes`.
    pub(crate) fn new(options: &Options, saved_votes: &SavedVotes) -> VoteFiles {
        VoteFiles {
            files: vote_file_paths(options).map(|path| (path, None)).collect(),
            disk: options.disk.clone(),
            identity: options.identity(),
            generation: saved_votes.generation,
            has_copy: saved_votes.has_copy,
            memberships: saved_votes.memberships.clone(),
        }
    }

    /// Makes `record` durable in both files. Creates a file if it is missing.
    pub(crate) fn save(&mut self, record: VoteRecord) -> Result<()> {
        let mut bytes = self.encode(record);
        for (path, file) in &mut self.files {
            *file = Some(
                write_file(self.disk.as_ref(), path, file.take(), &bytes)
                    .map_err(|error| Error::io("write the vote", path, error))?,
            );
            bytes = encode_copy(&bytes[..RECORD_BYTES], &self.memberships);
        }
        self.has_copy = true;
        Ok(())
    }

    /// Writes `record` to `wal/vote` and, if configured, to `vote-copy`, without syncing. Returns a closure
    /// that syncs `vote-copy`, or `wal/vote` if there is no copy.
    pub(crate) fn write(
        &mut self,
        record: VoteRecord,
    ) -> Result<impl FnOnce() -> Result<()> + Clone + Send + use<>> {
        let mut bytes = self.encode(record);
        for file_index in 0..self.files.len() {
            let (path, file) = self.open_file(file_index);
            file.write_at(&bytes, 0).map_err(|error| Error::io("write the vote", path, error))?;
            bytes = encode_copy(&bytes[..RECORD_BYTES], &self.memberships);
        }
        let (path, file) = self.open_file(self.files.len() - 1);
        let path = path.to_owned();
        let file = file.clone();
        Ok(move || file.sync_data().map_err(|error| Error::io("sync the vote", &path, error)))
    }

    /// Advances the generation, and encodes `record` with its sync mark for the vote file in the log's
    /// directory.
    fn encode(&mut self, record: VoteRecord) -> Vec<u8> {
        self.generation += 1;
        let stored_record = StoredRecord {
            record,
            generation: self.generation,
            has_copy: self.has_copy && self.files.len() > 1,
        };
        let mut bytes = stored_record.encode(self.identity);
        bytes.resize(SYNC_MARK_OFFSET, 0);
        bytes.extend_from_slice(&record.mark.encode(sync_mark_seed(self.generation)));
        bytes
    }

    fn open_file(&self, file_index: usize) -> (&Path, &Arc<dyn DiskFile>) {
        let (path, file) = &self.files[file_index];
        (path, file.as_ref().expect("the start has saved a record"))
    }

    /// Writes the sync mark, which records how far the log is synced. The frames before `mark` must be
    /// durable.
    pub(crate) fn write_mark(&self, mark: Mark, durability: Durability) -> Result<()> {
        let bytes = mark.encode(sync_mark_seed(self.generation));
        let (path, file) = self.open_file(0);
        file.write_at(&bytes, SYNC_MARK_OFFSET as u64)
            .and_then(|()| match durability {
                Durability::Buffered => Ok(()),
                Durability::Synced => file.sync_data(),
            })
            .map_err(|error| Error::io("write the sync mark", path, error))
    }
}

fn vote_file_paths(options: &Options) -> impl Iterator<Item = PathBuf> {
    std::iter::once(options.dir.join(VOTE_FILE)).chain(options.vote_copy.clone())
}

/// Returns the checksum seed for a sync mark, so that the mark is valid only with the vote record of this
/// generation.
fn sync_mark_seed(generation: u64) -> u32 {
    generation as u32
}

/// Reads a vote file from disk, bypassing the page cache. Returns `None` if it is missing.
fn read_file(disk: &dyn Disk, path: &Path) -> Result<Option<Vec<u8>>> {
    let file = match disk.open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        file => file.map_err(|error| Error::io("open", path, error))?,
    };
    file.drop_cache();
    let size = file.size().map_err(|error| Error::io("measure", path, error))?;
    let mut bytes = vec![0; size.min(FILE_BYTES_MAX) as usize];
    let read_result = file.read_at(&mut bytes, 0);
    bytes.truncate(read_result.map_err(|error| Error::io("read", path, error))?);
    Ok(Some(bytes))
}

/// Overwrites a file and syncs it. A new file gets its name only when its content is durable.
fn write_file(
    disk: &dyn Disk,
    path: &Path,
    open_file: Option<Arc<dyn DiskFile>>,
    bytes: &[u8],
) -> io::Result<Arc<dyn DiskFile>> {
    match open_file.map_or_else(|| disk.open(path), Ok) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        file => return write_and_sync(file?, bytes),
    }
    let temporary_path = path.with_extension("part");
    let file = write_and_sync(
        disk.open(&temporary_path).or_else(|_| disk.create(&temporary_path))?,
        bytes,
    )?;
    disk.rename(&temporary_path, path)?;
    disk.sync_dir(path.parent().unwrap_or(Path::new(".")))?;
    Ok(file)
}

fn write_and_sync(file: Arc<dyn DiskFile>, bytes: &[u8]) -> io::Result<Arc<dyn DiskFile>> {
    file.write_at(bytes, 0)?;
    file.sync_data().map(|()| file)
}
