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

use std::io::{ErrorKind, Read};
use std::time::{Duration, Instant};

use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::backend::schema::Table;
use crate::error::{Error, Result};
use crate::integrity::local_digest::Digest;
use crate::options::Position;
use crate::revision::{RevKey, Revision};
use crate::storage::generation::Generation;
use crate::storage::ledger::Entries;

/// Interval between two log lines while a file is read.
const PROGRESS: Duration = Duration::from_secs(5);
/// The name of a snapshot in errors.
const PLACE: &str = "the snapshot of a peer";
pub(crate) const MAGIC: &[u8; 7] = b"KVDSNAP";
pub(crate) const VERSION: u8 = 1;
/// Maximum size of a frame that is read. No request can create an entry nearly as long.
const FRAME_BYTES_MAX: usize = 1 << 30;
/// Length of a frame before its entries.
const HEAD_BYTES: usize = 9;
/// Most memory that a frame gets before its bytes have arrived.
const RESERVED_BYTES_MAX: usize = 8 << 20;
/// Number of bytes after which received records are synced.
const SYNC_BYTES: usize = 4 << 20;
pub(crate) const HEAD: u8 = b'h';
pub(crate) const TABLES: u8 = b't';
pub(crate) const RECORDS: u8 = b'k';
pub(crate) const END: u8 = b'e';

/// Numbers the frames and adds their checksums.
#[derive(Default)]
pub(crate) struct Frames {
    pub(crate) count: u64,
}

impl Frames {
    pub(crate) fn seal(&mut self, kind: u8, body: &[u8]) -> Bytes {
        let mut frame = Frames::begin(body.len());
        frame.put_slice(body);
        self.finish(kind, frame)
    }

    /// Returns a frame with a blank head, and room for so many `bytes` of entries.
    pub(crate) fn begin(bytes: usize) -> BytesMut {
        let mut frame = BytesMut::with_capacity(HEAD_BYTES + bytes);
        frame.put_bytes(0, HEAD_BYTES);
        frame
    }

    /// Fills in the head of a frame from [`begin`](Frames::begin).
    pub(crate) fn finish(&mut self, kind: u8, mut frame: BytesMut) -> Bytes {
        let (mut head, body) = frame.split_at_mut(HEAD_BYTES);
        head.put_u32(1 + body.len() as u32);
        head.put_u32(checksum(self.count, kind, body));
        head.put_u8(kind);
        self.count += 1;
        frame.freeze()
    }
}

fn checksum(number: u64, kind: u8, body: &[u8]) -> u32 {
    let crc = crc32c::crc32c_append(crc32c::crc32c(&number.to_be_bytes()), &[kind]);
    crc32c::crc32c_append(crc, body)
}

pub(crate) fn put_bytes(out: &mut BytesMut, bytes: &[u8]) {
    out.put_u32(bytes.len() as u32);
    out.put_slice(bytes);
}

/// Writes a snapshot to an empty `generation`, and commits it as the content of `position`, or else of the
/// position in the snapshot. Returns its tables.
///
/// Errors: [`Error::Corrupt`] and [`Error::NewerFormat`] for the snapshot. The generation is then useless.
pub(crate) fn load(
    stream: &mut dyn Read,
    generation: &mut Generation,
    position: Option<Position>,
) -> Result<Entries> {
    let mut source = Source::open(stream)?;
    let (own_position, revision) = source.head()?;
    let mut tables = Entries::new();
    let mut last_logged = Instant::now();
    loop {
        let (kind, body) = source.frame()?;
        let Digest { count, bytes, .. } = generation.segments.digest();
        if last_logged.elapsed() >= PROGRESS {
            last_logged = Instant::now();
            tracing::info!(records = count, bytes, "reading a snapshot into the store");
        }
        match kind {
            TABLES => source.tables(body, &mut tables)?,
            RECORDS => generation
                .segments
                .append_syncing(&source.records(body, revision)?, SYNC_BYTES)?,
            END => break source.check_end(body, count, &tables)?,
            _ => return Err(source.corrupt(format!("unknown frame kind {kind}"))),
        }
    }
    generation.finish(&tables, position.unwrap_or(own_position), revision)?;
    Ok(tables)
}

/// A snapshot that is being read.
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
            let place = PLACE.to_owned();
            let found = version.into();
            let supported = VERSION.into();
            return Err(Error::NewerFormat {
                place,
                found,
                supported,
            });
        }
        Ok(source)
    }

    /// Reads the first frame: the position and the newest revision.
    fn head(&mut self) -> Result<(Position, Revision)> {
        let (_, mut bytes) = self.frame()?;
        let index = self.number(&mut bytes)?;
        let main = self.number(&mut bytes)? as i64;
        let revision = Revision::new(main, self.number(&mut bytes)? as i64);
        Ok((Position { index, bytes }, revision))
    }

    fn frame(&mut self) -> Result<(u8, Bytes)> {
        let mut head = [0; HEAD_BYTES];
        self.read(&mut head)?;
        let mut fields = &head[..];
        let length = fields.get_u32() as usize;
        let crc = fields.get_u32();
        let kind = fields.get_u8();
        if length == 0 || length > FRAME_BYTES_MAX {
            return Err(self.corrupt(format!("frame {} of {length} bytes", self.frames)));
        }
        // Reads in steps, because a damaged length must not cause a huge allocation.
        let mut body = Vec::with_capacity(length.min(RESERVED_BYTES_MAX));
        let body_bytes = length as u64 - 1;
        let read = (&mut self.file).take(body_bytes).read_to_end(&mut body);
        if read.map_err(|error| Error::io(PLACE, error))? as u64 != body_bytes {
            return Err(self.corrupt("cut short"));
        }
        if checksum(self.frames, kind, &body) != crc {
            return Err(self.corrupt(format!("frame {} does not match its crc", self.frames)));
        }
        if (self.frames == 0) != (kind == HEAD) {
            return Err(self.corrupt("the head is not the first frame"));
        }
        self.frames += 1;
        Ok((kind, body.into()))
    }

    fn tables(&self, mut body: Bytes, tables: &mut Entries) -> Result<()> {
        while body.has_remaining() {
            let number = body.get_u8();
            let table = Table::from_number(number)
                .ok_or_else(|| self.corrupt(format!("unknown table {number}")))?;
            let key = self.bytes(&mut body)?;
            tables.push((table, key, self.bytes(&mut body)?));
        }
        Ok(())
    }

    /// Returns the records of a frame. None may be above `newest`.
    fn records(&self, mut body: Bytes, newest: Revision) -> Result<Vec<(RevKey, Bytes)>> {
        let mut records = Vec::new();
        while body.has_remaining() {
            let length = usize::from(body.get_u8());
            let key = RevKey::decode(&self.take(&mut body, length)?)?;
            if key.revision() > newest {
                return Err(self.corrupt(format!("revision {key:?} is out of order")));
            }
            records.push((key, self.bytes(&mut body)?));
        }
        Ok(records)
    }

    fn check_end(&mut self, mut body: Bytes, records: u64, tables: &Entries) -> Result<()> {
        let expected = (
            self.number(&mut body)?,
            self.number(&mut body)?,
            self.number(&mut body)?,
        );
        let counted = (records, tables.len() as u64, self.frames - 1);
        if expected != counted {
            let problem =
                format!("(records, tables, frames) are {counted:?} instead of {expected:?}");
            return Err(self.corrupt(problem));
        }
        let more = self
            .file
            .read(&mut [0])
            .map_err(|error| Error::io(PLACE, error))?;
        if more != 0 {
            Err(self.corrupt("the file continues after the end frame"))
        } else {
            Ok(())
        }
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
        body.try_get_u64()
            .map_err(|_| self.corrupt("a frame is cut short"))
    }

    fn bytes(&self, body: &mut Bytes) -> Result<Bytes> {
        let length = body
            .try_get_u32()
            .map_err(|_| self.corrupt("a frame is cut short"))?;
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
