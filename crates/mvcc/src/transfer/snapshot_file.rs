//! The snapshot file: the whole content at one revision, as a stream of frames with checksums.
//!
//! ```text
//! stream   "KVDSNAP" version(1)  frame  frame  …  end frame
//! frame    length(4)  crc(4)  kind(1)  entries…
//! kind     'h'  index(8) main(8) sub(8) bytes…            position and newest revision, first
//!          't'  (table(1) length(4) key length(4) value)* the small tables
//!          'k'  (length(1) revision key  length(4) value)*  the records, in order
//!          'e'  records(8) tables(8) frames(8)            counts, last
//!
//! length: of kind and entries; crc: CRC-32C of the frame's number (8), kind and entries.
//! Integers are big-endian.
//! ```
//!
//! The crc covers the frame's number, so a missing, repeated or moved frame is detected. The end
//! frame shows that the stream is complete.
//!
//! Sender and receiver each hash a record only once, for its on-disk CRC. The CRCs of its frame and of the
//! whole stream are [combined](combine) from that.

use std::io::{ErrorKind, Read};
use std::time::{Duration, Instant};

use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::backend::schema::{Table, record_crc};
use crate::error::{Error, Result};
use crate::integrity::crc_combine::combine;
use crate::integrity::local_digest::{Digest, Summary};
use crate::options::Position;
use crate::revision::{RevKey, Revision};
use crate::storage::generation::Generation;
use crate::storage::tables::{Tables, TablesLoader};

/// How often the receiver logs its progress while it reads a snapshot.
const PROGRESS: Duration = Duration::from_secs(5);
/// The name of a snapshot in errors.
const PLACE: &str = "the snapshot from a peer";
const MAGIC: &[u8; 7] = b"KVDSNAP";
const VERSION: u8 = 1;
/// A frame that claims to be larger than this is rejected as damaged. No request can create an entry nearly
/// as large.
const FRAME_BYTES_MAX: usize = 1 << 30;
/// Size in bytes of a frame's header: length, CRC and kind.
const HEAD_BYTES: usize = 9;
/// Maximum bytes allocated for a frame in advance, because its length field may be damaged.
const RESERVED_BYTES_MAX: usize = 8 << 20;
/// Number of bytes after which received records are synced.
const SYNC_BYTES: usize = 4 << 20;
pub(crate) const HEAD: u8 = b'h';
pub(crate) const TABLES: u8 = b't';
pub(crate) const RECORDS: u8 = b'k';
pub(crate) const END: u8 = b'e';

pub(crate) struct Frame {
    /// Space for the frame's header, followed by the entries.
    bytes: BytesMut,
    entries_crc: u32,
}

impl Frame {
    /// Returns an empty frame with capacity for `bytes` bytes of entries.
    pub(crate) fn with_capacity(bytes: usize) -> Frame {
        let mut bytes = BytesMut::with_capacity(HEAD_BYTES + bytes);
        bytes.put_bytes(0, HEAD_BYTES);
        Frame { bytes, entries_crc: 0 }
    }

    pub(crate) fn entries_bytes(&self) -> usize {
        self.bytes.len() - HEAD_BYTES
    }

    pub(crate) fn put_record(&mut self, summary: Summary, pair: &[u8]) {
        let start = self.bytes.len();
        let key = summary.key.as_bytes();
        self.bytes.put_u8(key.len() as u8);
        self.bytes.put_slice(key);
        self.bytes.put_u32(summary.length);
        self.entries_crc = append_record(self.entries_crc, &self.bytes[start..], summary);
        self.bytes.put_slice(pair);
    }
}

/// The state of a snapshot stream's encoder, which numbers the frames and adds their checksums.
#[derive(Default)]
pub(crate) struct Frames {
    pub(crate) count: u64,
}

impl Frames {
    /// Returns the magic number and version with which the stream begins.
    pub(crate) fn start() -> BytesMut {
        let mut start = BytesMut::from(&MAGIC[..]);
        start.put_u8(VERSION);
        start
    }

    pub(crate) fn seal(&mut self, kind: u8, body: &[u8]) -> Bytes {
        let mut frame = Frame::with_capacity(body.len());
        frame.bytes.put_slice(body);
        frame.entries_crc = crc32c::crc32c(body);
        self.finish(kind, frame)
    }

    /// Fills in the frame's header, and returns the encoded frame.
    pub(crate) fn finish(&mut self, kind: u8, mut frame: Frame) -> Bytes {
        let length = frame.entries_bytes() as u32;
        let mut head = &mut frame.bytes[..HEAD_BYTES];
        head.put_u32(1 + length);
        head.put_u32(combine(seed(self.count, kind), frame.entries_crc, length.into()));
        head.put_u8(kind);
        self.count += 1;
        frame.bytes.freeze()
    }
}

/// Returns the initial CRC of a frame, computed from its sequence number and kind.
fn seed(number: u64, kind: u8) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&number.to_be_bytes()), &[kind])
}

/// Extends `crc` by the bytes of `fields` and then by the record's content, without reading the content.
fn append_record(crc: u32, fields: &[u8], record: Summary) -> u32 {
    // The record's stored CRC also covers its revision, which must not be included here. CRCs are linear, so
    // XORing in the CRC of the revision alone cancels it.
    let before = crc32c::crc32c_append(crc, fields) ^ record_crc(&record.key, &[]);
    combine(before, record.crc, record.length.into())
}

pub(crate) fn put_bytes(out: &mut BytesMut, bytes: &[u8]) {
    out.put_u32(bytes.len() as u32);
    out.put_slice(bytes);
}

/// Writes a snapshot into the empty store files of `generation`, and returns its metadata tables. Commits it
/// at the Raft log `position`, or at the snapshot's own position if that is `None`.
///
/// The data that the snapshot replaces may fill most of the memory. So the result shares what it can with
/// `current_tables`, and the records cannot be read until the caller has reloaded their slots.
///
/// Fails if the snapshot is damaged or in a newer format. The caller must then discard the generation.
pub(crate) fn load(
    stream: &mut dyn Read,
    generation: &mut Generation,
    position: Option<Position>,
    current_tables: &Tables,
) -> Result<Tables> {
    let mut source = Source::open(stream)?;
    let (own_position, revision) = source.head()?;
    let mut loader = TablesLoader::new(current_tables);
    let mut last_logged = Instant::now();
    let end_frame = loop {
        let ReadFrame { kind, body, records } = source.frame()?;
        let Digest { count, bytes, .. } = generation.segments.digest();
        if last_logged.elapsed() >= PROGRESS {
            last_logged = Instant::now();
            tracing::info!(records = count, bytes, "reading a snapshot into the store");
        }
        match kind {
            TABLES => source.tables(body, &mut loader)?,
            RECORDS => {
                if let Some((last, _)) = records.last()
                    && last.key.revision() > revision
                {
                    return Err(source.corrupt(format!("revision {:?} is out of order", last.key)));
                }
                generation.segments.append_hashed(&records, SYNC_BYTES)?;
                generation.unload_slots();
            }
            END => break body,
            _ => return Err(source.corrupt(format!("unknown frame kind {kind}"))),
        }
    };
    let tables = loader.finish();
    source.check_end(end_frame, generation.segments.digest().count, &tables)?;
    generation.finish(tables.entries(), position.unwrap_or(own_position), revision)?;
    Ok(tables)
}

/// A frame that has been read and has passed its CRC check.
struct ReadFrame {
    kind: u8,
    /// The frame's undecoded entries. Empty for a frame of records, which are in `records`.
    body: Bytes,
    records: Vec<(Summary, Bytes)>,
}

struct Source<'a> {
    file: &'a mut dyn Read,
    frames: u64,
}

impl<'a> Source<'a> {
    fn open(file: &'a mut dyn Read) -> Result<Self> {
        let mut source = Source { file, frames: 0 };
        let mut start = [0; MAGIC.len() + 1];
        source.read(&mut start)?;
        if &start[..MAGIC.len()] != MAGIC {
            return Err(source.corrupt("not a snapshot"));
        }
        let version = start[MAGIC.len()];
        if version != VERSION {
            return Err(Error::NewerFormat {
                place: PLACE.to_owned(),
                found: version.into(),
                supported: VERSION.into(),
            });
        }
        Ok(source)
    }

    /// Reads the snapshot's first frame, and returns its Raft log position and newest revision.
    fn head(&mut self) -> Result<(Position, Revision)> {
        let mut bytes = self.frame()?.body;
        let index = self.number(&mut bytes)?;
        let main = self.number(&mut bytes)? as i64;
        let revision = Revision::new(main, self.number(&mut bytes)? as i64);
        Ok((Position { index, bytes }, revision))
    }

    fn frame(&mut self) -> Result<ReadFrame> {
        let mut head = [0; HEAD_BYTES];
        self.read(&mut head)?;
        let mut fields = &head[..];
        let length = fields.get_u32() as usize;
        let crc = fields.get_u32();
        let kind = fields.get_u8();
        if length == 0 || length > FRAME_BYTES_MAX {
            return Err(self.corrupt(format!(
                "frame {} has an invalid length of {length} bytes",
                self.frames
            )));
        }
        // Reads in steps, because a damaged length must not cause a huge allocation.
        let mut body = Vec::with_capacity(length.min(RESERVED_BYTES_MAX));
        let body_bytes = length as u64 - 1;
        let read = (&mut self.file).take(body_bytes).read_to_end(&mut body);
        if read.map_err(|error| Error::io(PLACE, error))? as u64 != body_bytes {
            return Err(self.corrupt("cut short"));
        }
        let mut body = Bytes::from(body);
        let mut computed = seed(self.frames, kind);
        let mut records = Vec::new();
        while kind == RECORDS && body.has_remaining() {
            records.push(self.record(&mut body, &mut computed)?);
        }
        if crc32c::crc32c_append(computed, &body) != crc {
            return Err(self.corrupt(format!("frame {} has a checksum mismatch", self.frames)));
        }
        if (self.frames == 0) != (kind == HEAD) {
            return Err(self.corrupt("the header frame is missing or misplaced"));
        }
        self.frames += 1;
        Ok(ReadFrame { kind, body, records })
    }

    fn tables(&self, mut body: Bytes, loader: &mut TablesLoader) -> Result<()> {
        while body.has_remaining() {
            let number = body.get_u8();
            let table = Table::from_number(number)
                .ok_or_else(|| self.corrupt(format!("unknown table {number}")))?;
            let key = self.bytes(&mut body)?;
            loader.add(table, &key, &self.bytes(&mut body)?);
        }
        Ok(())
    }

    /// Removes and decodes the first record in a frame's `body`, and adds its bytes to the running checksum
    /// `crc`.
    fn record(&self, body: &mut Bytes, crc: &mut u32) -> Result<(Summary, Bytes)> {
        let key_end = 1 + usize::from(body[0]);
        let fields = self.take(body, key_end + size_of::<u32>())?;
        let pair = self.take(body, (&fields[key_end..]).get_u32() as usize)?;
        let key = RevKey::decode(&fields[1..key_end])
            .map_err(|_| self.corrupt("a revision is malformed"))?;
        let summary = Summary::of(key, &pair);
        *crc = append_record(*crc, &fields, summary);
        Ok((summary, pair))
    }

    fn check_end(&mut self, mut body: Bytes, records: u64, tables: &Tables) -> Result<()> {
        let expected = (self.number(&mut body)?, self.number(&mut body)?, self.number(&mut body)?);
        let counted = (records, tables.entries().count() as u64, self.frames - 1);
        if expected != counted {
            let problem =
                format!("read {counted:?} (records, table entries, frames), expected {expected:?}");
            return Err(self.corrupt(problem));
        }
        let more = self.file.read(&mut [0]).map_err(|error| Error::io(PLACE, error))?;
        if more != 0 { Err(self.corrupt("the file continues after the end frame")) } else { Ok(()) }
    }

    fn read(&mut self, buffer: &mut [u8]) -> Result<()> {
        match self.file.read_exact(buffer) {
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => {
                Err(self.corrupt("cut short"))
            }
            other => other.map_err(|error| Error::io(PLACE, error)),
        }
    }

    fn number(&self, body: &mut Bytes) -> Result<u64> {
        body.try_get_u64().map_err(|_| self.corrupt("a frame is cut short"))
    }

    fn bytes(&self, body: &mut Bytes) -> Result<Bytes> {
        let length = body.try_get_u32().map_err(|_| self.corrupt("a frame is cut short"))?;
        self.take(body, length as usize)
    }

    fn take(&self, body: &mut Bytes, length: usize) -> Result<Bytes> {
        if length > body.len() {
            return Err(self.corrupt("an entry is longer than its frame"));
        }
        Ok(body.split_to(length))
    }

    fn corrupt(&self, problem: impl Into<String>) -> Error {
        Error::corrupt(PLACE, problem)
    }
}
