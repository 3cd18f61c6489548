//! The format of a chunk, which is the content of one backup object.
//!
//! ```text
//! chunk    "KVDBACK" version(1)  flags(1)  body            flags: 1 if the body is encrypted
//! body     crc(4)  zstd(entries)                           crc: CRC-32C of the name and the entries
//! sealed   nonce(12)  AES-256-GCM(body)                    with the name as additional data
//!
//! entry    'k'  length(1) revision key  length(4) value                             a record
//!          'a'  index(8) revision(8)                       all tables as of here follow; forget the former
//!          't'  index(8) revision(8) table(1) length(4) key  0 | 1 length(4) value  a change of a table
//!          's'  revision(8) seconds(8)                     the time when a revision was written
//!          'h'  revision(8) compacted(8) hash(4)           the HashKV of everything before
//!
//! Integers are big-endian.
//! ```

use std::io::Write;

use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::error::{Error, Result};
use crate::key::{KeyId, Keyring};

const MAGIC: &[u8; 7] = b"KVDBACK";
const VERSION: u8 = 1;
const FLAG_ENCRYPTED: u8 = 1;
/// Higher compression levels cost more time than they save in the upload.
const ZSTD_LEVEL: i32 = 1;
/// A chunk is closed once its uncompressed entries reach this size.
pub(crate) const CHUNK_BYTES: usize = 8 << 20;
/// Objects up to this size are cheap enough to prefetch, and to decompress without preallocating.
pub(crate) const SMALL_OBJECT_BYTES: usize = 256 << 10;
/// The size limit for a decompressed chunk. It is generous, because a revision may have hundreds of large
/// values.
const DECOMPRESSED_BYTES_MAX: usize = 1 << 30;
/// Limits how many entries are decoded at once, because small entries take far more memory decoded than
/// encoded.
const PAGE_ENTRIES_MAX: usize = 4096;

/// The hash by which members compare their history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hash {
    /// The hashed revision.
    pub revision: i64,
    /// The compacted revision, or -1.
    pub compacted: i64,
    /// The checksum that the `HashKV` RPC returns.
    pub hash: u32,
}

/// An entry of a chunk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Entry {
    /// The record of a revision, as it is in the store.
    Record {
        /// The encoded revision.
        key: Bytes,
        /// The encoded `mvccpb.KeyValue`.
        value: Bytes,
    },
    /// Starts a complete dump of the tables. The edits that follow replace all earlier table contents.
    AllTables {
        /// The Raft log index at which the dump was taken.
        index: u64,
        /// The store's revision at that index.
        revision: i64,
    },
    /// A change to a metadata table, such as the leases or users.
    Edit {
        /// The log index of the command.
        index: u64,
        /// The store's revision after the command.
        revision: i64,
        /// The number of the table.
        table: u8,
        /// The key of the entry.
        key: Bytes,
        /// The new value, or `None` if it was removed.
        value: Option<Bytes>,
    },
    /// The time when a revision was written.
    Time {
        /// The revision.
        revision: i64,
        /// Seconds since 1970.
        seconds: i64,
    },
    /// The hash of a full backup.
    Hash(Hash),
}

fn put_length_prefixed(out: &mut BytesMut, bytes: &[u8]) {
    out.put_u32(bytes.len() as u32);
    out.put_slice(bytes);
}

/// Appends an encoded entry.
pub(crate) fn encode(entry: &Entry, out: &mut BytesMut) {
    match entry {
        Entry::Record { key, value } => {
            out.put_u8(b'k');
            out.put_u8(key.len() as u8);
            out.put_slice(key);
            put_length_prefixed(out, value);
        }
        Entry::AllTables { index, revision } => {
            out.put_u8(b'a');
            out.put_u64(*index);
            out.put_i64(*revision);
        }
        Entry::Edit { index, revision, table, key, value } => {
            out.put_u8(b't');
            out.put_u64(*index);
            out.put_i64(*revision);
            out.put_u8(*table);
            put_length_prefixed(out, key);
            out.put_u8(u8::from(value.is_some()));
            if let Some(value) = value {
                put_length_prefixed(out, value);
            }
        }
        Entry::Time { revision, seconds } => {
            out.put_u8(b's');
            out.put_i64(*revision);
            out.put_i64(*seconds);
        }
        Entry::Hash(Hash { revision, compacted, hash }) => {
            out.put_u8(b'h');
            out.put_i64(*revision);
            out.put_i64(*compacted);
            out.put_u32(*hash);
        }
    }
}

/// Consumes one entry from `input`. Returns `None` if the bytes are not a valid entry.
fn decode(input: &mut Bytes) -> Option<Entry> {
    fn take(input: &mut Bytes, length: usize) -> Option<Bytes> {
        (length <= input.len()).then(|| input.split_to(length))
    }
    fn take_length_prefixed(input: &mut Bytes) -> Option<Bytes> {
        let length = input.try_get_u32().ok()?;
        take(input, length as usize)
    }
    Some(match input.try_get_u8().ok()? {
        b'k' => {
            let length = input.try_get_u8().ok()?;
            let key = take(input, length.into())?;
            let value = take_length_prefixed(input)?;
            Entry::Record { key, value }
        }
        b'a' => Entry::AllTables {
            index: input.try_get_u64().ok()?,
            revision: input.try_get_i64().ok()?,
        },
        b't' => Entry::Edit {
            index: input.try_get_u64().ok()?,
            revision: input.try_get_i64().ok()?,
            table: input.try_get_u8().ok()?,
            // Copy the bytes: a replay retains them, and a slice would keep the whole chunk in memory.
            key: Bytes::copy_from_slice(&take_length_prefixed(input)?),
            value: match input.try_get_u8().ok()? {
                0 => None,
                _ => Some(Bytes::copy_from_slice(&take_length_prefixed(input)?)),
            },
        },
        b's' => {
            Entry::Time { revision: input.try_get_i64().ok()?, seconds: input.try_get_i64().ok()? }
        }
        b'h' => Entry::Hash(Hash {
            revision: input.try_get_i64().ok()?,
            compacted: input.try_get_i64().ok()?,
            hash: input.try_get_u32().ok()?,
        }),
        _ => return None,
    })
}

fn checksum(name: &str, entries: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(name.as_bytes()), entries)
}

/// Builds the object `name` by checksumming, compressing and, if there is a key, encrypting the encoded
/// entries.
pub(crate) fn seal(name: &str, entries: &[u8], keys: &Keyring) -> Result<Bytes> {
    let key = keys.first();
    let mut body = checksum(name, entries).to_be_bytes().to_vec();
    // Writing to a vector cannot fail, so any error comes from zstd itself.
    zstd::Encoder::new(&mut body, ZSTD_LEVEL)
        .and_then(|mut encoder| {
            encoder.write_all(entries)?;
            encoder.finish().map(drop)
        })
        .map_err(|error| Error::Damaged {
            name: name.to_owned(),
            problem: format!("it cannot be compressed: {error}"),
        })?;
    let mut object = BytesMut::with_capacity(body.len() + 64);
    object.put_slice(MAGIC);
    object.put_u8(VERSION);
    object.put_u8(if key.is_some() { FLAG_ENCRYPTED } else { 0 });
    match key {
        Some(key) => key.seal(name, body, &mut object)?,
        None => object.put_slice(&body),
    }
    Ok(object.freeze())
}

/// Decrypts, decompresses and verifies the object `name`. `expected_key` is the key ID from its segment's
/// name, if any.
///
/// Fails with [`Error::Damaged`], [`Error::NewerFormat`], and the errors about keys.
pub(crate) fn open(
    name: &str,
    mut object: Bytes,
    keys: &Keyring,
    expected_key: Option<KeyId>,
) -> Result<Chunk> {
    if object.len() < MAGIC.len() + 2 || object.split_to(MAGIC.len())[..] != MAGIC[..] {
        return Err(damaged_error(name, "it is not a backup chunk"));
    }
    let version = object.get_u8();
    let flags = object.get_u8();
    if version != VERSION {
        let name = name.to_owned();
        return Err(Error::NewerFormat { name, version });
    }
    let is_encrypted = flags & FLAG_ENCRYPTED != 0;
    let body = match expected_key {
        Some(key) if is_encrypted == (key == KeyId::NONE) => {
            return Err(damaged_error(
                name,
                "its header and its name disagree about whether it is encrypted",
            ));
        }
        _ if !is_encrypted && keys.accepts(KeyId::NONE) => object.to_vec(),
        _ if !is_encrypted => return Err(Error::Unencrypted(name.to_owned())),
        _ => keys.open(name, &object).ok_or_else(|| match expected_key {
            Some(key) if keys.accepts(key) => {
                damaged_error(name, "it is truncated or was modified")
            }
            Some(key) => Error::WrongKey { name: name.to_owned(), key },
            None => Error::Undecryptable(name.to_owned()),
        })?,
    };
    let Some((stored_checksum, compressed)) = body.split_first_chunk::<4>() else {
        return Err(damaged_error(name, "it is truncated"));
    };
    drop(object);
    // Preallocate for a large chunk, because growing the vector would need twice the memory.
    let mut entries = Vec::with_capacity(if compressed.len() > SMALL_OBJECT_BYTES {
        CHUNK_BYTES * 5 / 4
    } else {
        0
    });
    zstd::Decoder::new(compressed)
        .and_then(|decoder| {
            let mut limited_decoder = std::io::Read::take(decoder, DECOMPRESSED_BYTES_MAX as u64);
            std::io::Read::read_to_end(&mut limited_decoder, &mut entries)
        })
        .map_err(|error| damaged_error(name, &format!("it cannot be decompressed: {error}")))?;
    if checksum(name, &entries) != u32::from_be_bytes(*stored_checksum) {
        return Err(damaged_error(name, "its checksum does not match"));
    }
    Ok(Chunk { name: name.to_owned(), entries: entries.into() })
}

fn damaged_error(name: &str, problem: &str) -> Error {
    Error::Damaged { name: name.to_owned(), problem: problem.to_owned() }
}

/// A decrypted and decompressed chunk, holding the entries that have not been decoded yet.
#[derive(Default)]
pub(crate) struct Chunk {
    name: String,
    entries: Bytes,
}

impl Chunk {
    /// Decodes the next batch of entries. Returns an empty vector at the end of the chunk.
    ///
    /// Fails with [`Error::Damaged`].
    pub(crate) fn next_page(&mut self) -> Result<Vec<Entry>> {
        let mut page = Vec::new();
        while self.entries.has_remaining() && page.len() < PAGE_ENTRIES_MAX {
            page.push(decode(&mut self.entries).ok_or_else(|| Error::Damaged {
                name: self.name.clone(),
                problem: "an entry cannot be read".to_owned(),
            })?);
        }
        Ok(page)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open(
        name: &str,
        object: Bytes,
        keys: &Keyring,
        expected_key: Option<KeyId>,
    ) -> Result<Vec<Entry>> {
        super::open(name, object, keys, expected_key)?.next_page()
    }

    #[test]
    fn a_chunk_is_decoded_in_pages_and_its_edits_do_not_keep_it() {
        let mut encoded = BytesMut::new();
        for _ in 0..=PAGE_ENTRIES_MAX {
            encode(&entries()[4], &mut encoded);
        }
        let mut chunk = Chunk { name: String::new(), entries: encoded.freeze() };
        let page = chunk.next_page().unwrap();
        assert!(chunk.entries.is_unique());
        assert_eq!(page.len(), PAGE_ENTRIES_MAX);
        assert_eq!(chunk.next_page().unwrap(), entries()[4..5]);
        assert_eq!(chunk.next_page().unwrap(), []);
    }

    fn entries() -> Vec<Entry> {
        let edit =
            |value| Entry::Edit { index: 9, revision: 8, table: 6, key: "lease".into(), value };
        vec![
            Entry::Record { key: Bytes::from_static(&[7; 17]), value: Bytes::from(vec![1; 5000]) },
            Entry::AllTables { index: 9, revision: 8 },
            edit(None),
            edit(Some(Bytes::new())),
            edit(Some("x".into())),
            Entry::Time { revision: 8, seconds: 100 },
            Entry::Hash(Hash { revision: 8, compacted: -1, hash: 5 }),
        ]
    }

    fn sealed(keys: &Keyring) -> Bytes {
        let mut encoded = BytesMut::new();
        for entry in entries() {
            encode(&entry, &mut encoded);
        }
        seal("part/1", &encoded, keys).unwrap()
    }

    /// Returns a key for each digit.
    fn keys(digits: &str) -> Keyring {
        let lines = digits.chars().map(|digit| digit.to_string().repeat(64) + "\n");
        Keyring::parse(&lines.collect::<String>()).unwrap_or_default()
    }

    #[test]
    fn entries_come_back_whole_or_not_at_all() {
        for keys in [keys(""), keys("a")] {
            let object = sealed(&keys);
            let read = |name, object| open(name, object, &keys, Some(keys.current()));
            assert_eq!(read("part/1", object.clone()).unwrap(), entries());
            assert!(read("part/2", object.clone()).is_err(), "another name");
            for at in 0..object.len() {
                let mut changed = object.to_vec();
                changed[at] ^= 1;
                // A few bits of the compressed form have no effect.
                if let Ok(read) = read("part/1", changed.into()) {
                    assert_eq!(read, entries(), "byte {at}");
                }
                let cut = read("part/1", object.slice(..at));
                assert!(matches!(cut, Err(Error::Damaged { .. })), "cut at {at}: {cut:?}");
            }
        }
    }

    #[test]
    fn an_encrypted_chunk_needs_its_key() {
        let object = sealed(&keys("ab"));
        let key = keys("a").current();
        assert!(!object.windows(5).any(|bytes| bytes == b"lease"));
        let read =
            |digits, expected_key| open("part/1", object.clone(), &keys(digits), expected_key);
        for other in ["", "b"] {
            let name = "part/1".to_owned();
            assert_eq!(read(other, None), Err(Error::Undecryptable(name.clone())));
            assert_eq!(read(other, Some(key)), Err(Error::WrongKey { name, key }));
        }
        assert_eq!(read("ba", Some(key)), Ok(entries()));
    }

    #[test]
    fn an_unencrypted_chunk_is_refused_with_a_key_unless_it_is_allowed() {
        let read = |keys| open("part/1", sealed(&Keyring::default()), &keys, None);
        assert_eq!(read(keys("a")), Err(Error::Unencrypted("part/1".to_owned())));
        assert_eq!(read(keys("a").allow_unencrypted(true)), Ok(entries()));
    }

    #[test]
    fn a_malformed_key_file_is_refused_without_its_content() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for text in ["", "secret", &"a".repeat(62), &"g".repeat(64), &("a".repeat(64) + "\nb")] {
            std::fs::write(file.path(), text).unwrap();
            let error = Keyring::read([file.path()]).unwrap_err().to_string();
            assert!(error.contains("openssl rand -hex 32"), "{error}");
            assert!(text.is_empty() || !error.contains(text), "{error}");
        }
    }
}
