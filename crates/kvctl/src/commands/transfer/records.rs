//! Reads the input of `import`: a sequence of JSON values, on one line each or on several.
//!
//! | Value | Printed by | Keys and values |
//! |---|---|---|
//! | `{"key": …, "value": …}` | `kvctl export` | text |
//! | `{"header": …, "kvs": […]}` | `etcdctl get -w json` | base64 |
//! | `{"key": …, "mod_revision": …}` | the same through `jq '.kvs[]'` | base64 |
//! | `{"key": …, "flags": 0, "value": …}` | `consul kv export` | text keys, base64 values |
//! | an array of these | `jq .kvs` | |

use std::io::{self, BufRead, Cursor, Read};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kvd_base::amounts::size;
use kvd_base::escape::is_special;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;

use super::input_limits::{InputLimits, SPLIT_REMEDY};
use crate::args::ImportEncoding;
use crate::commands::output::excerpt;
use crate::failure::Failure;

/// Approximate size of the records that are parsed and validated together, before any of them is written.
pub(super) const PARSE_BATCH_BYTES: usize = 16 << 20;
/// The memory for a parsed object without its text, including the overhead of two allocations.
const OBJECT_BYTES: usize = size_of::<InputObject>() + 64;
const TEXT_REMEDY: &str = "add --encoding=text if it is already decoded";

/// A key-value pair parsed from the input of `import`.
#[derive(Default)]
pub(crate) struct Record {
    /// The input line on which the record's JSON value begins.
    pub(crate) line: usize,
    pub(crate) key: Vec<u8>,
    pub(crate) value: Vec<u8>,
    /// The ID of the key's lease, or 0 if it has none.
    pub(crate) lease: i64,
    /// The lease's time to live in seconds. etcdctl does not print it.
    pub(crate) ttl: Option<i64>,
    /// True if the key will be imported without its lease, because the input has a hexadecimal lease ID but
    /// no TTL.
    pub(crate) has_dropped_lease: bool,
    /// True if the input has a TTL but no lease to which it could apply.
    pub(crate) has_dropped_ttl: bool,
    /// True if Consul stored flags with the key, which kvd cannot represent.
    pub(crate) has_dropped_flags: bool,
    ambiguity: Option<FormatAmbiguity>,
}

impl Record {
    pub(super) fn new(key: Vec<u8>, value: Vec<u8>) -> Record {
        Record { key, value, ..Record::default() }
    }
}

/// A reason why a record's format is uncertain. If all records in the first batch are ambiguous for the same
/// reason, the import fails and asks for `--encoding`.
#[derive(Clone, Copy, PartialEq)]
enum FormatAmbiguity {
    /// The record looks like plain text from `kvctl export`, but its key and value are also valid base64.
    Base64,
    /// The value is missing. etcdctl omits empty values, but with `--keys-only` it omits all values.
    KeysOnly,
}

#[derive(Deserialize)]
#[serde(untagged, expecting = "expected a string or {\"base64\": …}")]
enum TextOrBase64 {
    Plain(String),
    Base64 { base64: String },
}

/// A JSON object in the input of `import`. It has the fields of all supported formats: kvctl's, etcdctl's and
/// Consul's.
#[derive(Deserialize)]
#[serde(expecting = "an object written by `kvctl export` or `etcdctl get -w json`")]
struct InputObject {
    key: Option<TextOrBase64>,
    value: Option<TextOrBase64>,
    lease: Option<Value>,
    ttl: Option<i64>,
    flags: Option<Value>,
    #[serde(alias = "createRevision")]
    create_revision: Option<IgnoredAny>,
    #[serde(alias = "modRevision")]
    mod_revision: Option<IgnoredAny>,
    header: Option<IgnoredAny>,
    kvs: Option<Vec<InputObject>>,
    count: Option<Value>,
    deleted: Option<IgnoredAny>,
    #[serde(default)]
    more: bool,
}

/// A reader that parses the input of `import` into batches of records.
pub(crate) struct RecordReader {
    input: LineReader,
    /// The value of `--encoding`, if it was given.
    encoding: Option<ImportEncoding>,
    is_first_batch: bool,
}

impl RecordReader {
    pub(super) fn new(
        mut input: Box<dyn BufRead>,
        encoding: Option<ImportEncoding>,
        limits: InputLimits,
    ) -> io::Result<Self> {
        // These bytes begin a UTF-16 byte order mark, as PowerShell writes it. They never occur in UTF-8.
        if matches!(input.fill_buf()?, [0xfe | 0xff, ..]) {
            let mut bytes = Vec::new();
            // The conversion holds three copies of the text.
            let bytes_max = limits.memory_bytes / 4;
            if input.take(bytes_max).read_to_end(&mut bytes)? as u64 == bytes_max {
                let message = limits.memory_refusal("this UTF-16 input", "convert it to UTF-8");
                return Err(io::Error::other(message));
            }
            input = Box::new(Cursor::new(kvd_base::text_file::decode(bytes)?));
        }
        Ok(RecordReader {
            input: LineReader {
                input,
                line: Cursor::default(),
                number: 0,
                sizes: SizeMeter { limits, ..SizeMeter::default() },
            },
            encoding,
            is_first_batch: true,
        })
    }

    /// Returns the next records, or none at the end of the input.
    pub(crate) fn next_batch(&mut self) -> Result<Vec<Record>, Failure> {
        let mut batch = Vec::new();
        let mut bytes = 0;
        while bytes < PARSE_BATCH_BYTES {
            let first_byte = self.input.skip_white_space();
            let line = self.input.number;
            let Some(first_byte) = first_byte.map_err(|error| invalid_line_failure(line, error))?
            else {
                break;
            };
            let mut json = serde_json::Deserializer::from_reader(&mut self.input);
            let objects = match first_byte {
                b'[' => Vec::deserialize(&mut json),
                _ => InputObject::deserialize(&mut json).map(|object| vec![object]),
            };
            let start = batch.len();
            let mut is_document = first_byte == b'[';
            for object in objects.map_err(|error| invalid_line_failure(line, error))? {
                is_document |= object.kvs.is_some();
                let records = object.into_records(line, self.encoding);
                for record in records.map_err(|why| invalid_line_failure(line, why))? {
                    bytes += size_of::<Record>() + record.key.len() + record.value.len();
                    batch.push(record);
                }
            }
            // One key may have an empty value. But if no key in a JSON array or `kvs` list has a value, the
            // input probably came from `get --keys-only`.
            let added = &batch[start..];
            let lacks_values =
                added.iter().all(|record| record.ambiguity == Some(FormatAmbiguity::KeysOnly));
            if is_document && added.len() > 1 && lacks_values && self.encoding.is_none() {
                reject_ambiguous_batch(added)?;
            }
        }
        if std::mem::take(&mut self.is_first_batch) && self.encoding.is_none() {
            reject_ambiguous_batch(&batch)?;
        }
        Ok(batch)
    }
}

pub(crate) fn invalid_line_failure(line: usize, why: impl std::fmt::Display) -> Failure {
    Failure::invalid_input(format!("line {line}: {why}"))
}

fn reject_ambiguous_batch(batch: &[Record]) -> Result<(), Failure> {
    let Some(first) = batch.first() else {
        return Ok(());
    };
    let key = excerpt(&first.key);
    let why = match first
        .ambiguity
        .filter(|one| batch.iter().all(|record| record.ambiguity == Some(*one)))
    {
        None => return Ok(()),
        Some(FormatAmbiguity::Base64) => format!(
            "the key {key} and all others may be base64-encoded: add --encoding=base64 if etcdctl printed \
             them, --encoding=base64-values if only the values are encoded, or --encoding=text to write them \
             as they are"
        ),
        Some(FormatAmbiguity::KeysOnly) => format!(
            "the key {key} and all others have no value: repeat the `get` without --keys-only, or add \
             --encoding=base64 to write empty values"
        ),
    };
    Err(invalid_line_failure(first.line, why))
}

impl InputObject {
    fn into_records(
        self,
        line: usize,
        encoding: Option<ImportEncoding>,
    ) -> Result<Vec<Record>, String> {
        let is_empty_range =
            self.header.is_some() && self.count.is_none() && self.deleted.is_none();
        match self.kvs {
            Some(_) if self.more && encoding.is_none() => Err(
                "the input contains only part of the requested range (\"more\": true): get it without \
                 --limit, or add --encoding=base64 to import this part"
                    .to_owned(),
            ),
            Some(pairs) => {
                pairs
                    .into_iter()
                    .map(|pair| pair.into_record(line, encoding, true)).collect()
            }
            None if self.key.is_none() && is_empty_range => Ok(Vec::new()),
            None => {
                let is_etcdctl = self.create_revision.is_some() || self.mod_revision.is_some();
                Ok(vec![self.into_record(line, encoding, is_etcdctl)?])
            }
        }
    }

    fn into_record(
        self,
        line: usize,
        encoding: Option<ImportEncoding>,
        is_etcdctl: bool,
    ) -> Result<Record, String> {
        let key = self.key.ok_or(
            "missing field `key`: import reads the output of `kvctl export`, `etcdctl get -w json` and \
             `consul kv export`",
        )?;
        let consul_flags = self.flags.as_ref().and_then(Value::as_f64);
        let is_consul = consul_flags.is_some() && !is_etcdctl;
        let is_base64 =
            encoding.map_or(is_etcdctl || is_consul, |encoding| encoding != ImportEncoding::Text);
        let ambiguity = match (&key, &self.value) {
            (_, None) if is_base64 || is_etcdctl => Some(FormatAmbiguity::KeysOnly),
            (_, None) => return Err("missing field `value`".to_owned()),
            (TextOrBase64::Plain(key), Some(TextOrBase64::Plain(value)))
                if !is_base64 && self.ttl.is_none() =>
            {
                (is_base64_encoded_text(key) && STANDARD.decode(value).is_ok())
                    .then_some(FormatAmbiguity::Base64)
            }
            _ => None,
        };
        let lease = match &self.lease {
            None => Some(0),
            // etcd's gateway prints numbers as strings.
            Some(Value::String(id)) if is_etcdctl => id.parse().ok(),
            Some(Value::String(_)) if self.ttl.is_none() => Some(0),
            Some(Value::String(id)) => u64::from_str_radix(id, 16).ok().map(u64::cast_signed),
            Some(number) => number.as_i64(),
        };
        let is_key_base64 =
            is_base64 && !is_consul && encoding != Some(ImportEncoding::Base64Values);
        let key = key.decode(is_key_base64).map_err(|text| {
            let remedy = remedy_for_plain_key(self.value.as_ref());
            format!("{} is not base64; {remedy}", excerpt(text.as_bytes()))
        })?;
        // The message omits the value, which may be a secret.
        let value =
            self.value.map(|value| value.decode(is_base64)).transpose().map_err(|_| {
                format!("the value of {} is not base64; {TEXT_REMEDY}", excerpt(&key))
            })?;
        Ok(Record {
            line,
            key,
            value: value.unwrap_or_default(),
            has_dropped_ttl: lease == Some(0) && self.ttl.is_some_and(|ttl| ttl > 0),
            has_dropped_lease: lease == Some(0)
                && (self.lease.as_ref()).is_some_and(|id| id.is_string() && id != "0"),
            lease: lease.ok_or_else(|| {
                format!("lease {} is not a valid lease ID", self.lease.unwrap_or_default())
            })?,
            ttl: self.ttl,
            has_dropped_flags: consul_flags.is_some_and(|flags| flags != 0.0),
            ambiguity,
        })
    }
}

fn is_base64_encoded_text(text: &str) -> bool {
    let decoded = STANDARD.decode(text).ok().map(String::from_utf8);
    matches!(decoded, Some(Ok(text)) if !text.is_empty() && !text.contains(is_special))
}

/// Returns the advice for a key that should be base64 but is not. Its value may be encoded nevertheless.
fn remedy_for_plain_key(value: Option<&TextOrBase64>) -> &'static str {
    match value {
        Some(TextOrBase64::Plain(text)) if is_base64_encoded_text(text) => {
            "its value is, so add --encoding=base64-values if only the values are encoded"
        }
        Some(TextOrBase64::Plain(text)) if STANDARD.decode(text).is_err() => TEXT_REMEDY,
        _ => {
            "add --encoding=base64-values if only the values are encoded, or --encoding=text if nothing is"
        }
    }
}

impl TextOrBase64 {
    /// Returns the bytes, or else the text that is not valid base64.
    fn decode(self, is_base64: bool) -> Result<Vec<u8>, String> {
        match self {
            TextOrBase64::Plain(text) if !is_base64 => Ok(text.into_bytes()),
            TextOrBase64::Plain(text) | TextOrBase64::Base64 { base64: text } => {
                STANDARD.decode(&text).map_err(|_| text)
            }
        }
    }
}

/// Limits what the JSON parser is about to load. It has no such limit itself.
#[derive(Default)]
struct SizeMeter {
    limits: InputLimits,
    /// The number of bytes since the last opening bracket.
    record_bytes: usize,
    /// The estimated memory of the current top-level value.
    list_bytes: usize,
    open_brackets: usize,
    is_in_string: bool,
    is_escaped: bool,
}

impl SizeMeter {
    fn add(&mut self, input: &[u8]) -> io::Result<()> {
        for byte in input {
            self.record_bytes += 1;
            self.list_bytes += 1;
            match byte {
                _ if self.is_escaped => self.is_escaped = false,
                b'\\' => self.is_escaped = true,
                b'"' => self.is_in_string = !self.is_in_string,
                _ if self.is_in_string => {}
                b'{' | b'[' => {
                    self.check()?;
                    if self.open_brackets == 0 {
                        self.list_bytes = 0;
                    }
                    self.open_brackets += 1;
                    self.record_bytes = 0;
                    self.list_bytes += OBJECT_BYTES;
                }
                b'}' | b']' => self.open_brackets = self.open_brackets.saturating_sub(1),
                _ => {}
            }
        }
        self.check()
    }

    fn check(&self) -> io::Result<()> {
        if self.record_bytes as u64 > self.limits.record_bytes {
            return Err(io::Error::other(format!(
                "a record exceeds the limit of {}: check that this is the right file, or raise \
                 --max-request-bytes",
                size(self.limits.record_bytes)
            )));
        }
        // A list is parsed as a whole, and then converted to records.
        if self.list_bytes as u64 > self.limits.memory_bytes / 2 {
            return Err(io::Error::other(self.limits.memory_refusal("this list", SPLIT_REMEDY)));
        }
        Ok(())
    }
}

/// A reader that tracks the line number for error messages, and strips a UTF-8 byte order mark from the start
/// of each line.
struct LineReader {
    input: Box<dyn BufRead>,
    /// The current line, or a piece of it.
    line: Cursor<Vec<u8>>,
    number: usize,
    sizes: SizeMeter,
}

impl LineReader {
    /// Returns the unread bytes of the current line, first reading the next line if none are left. The result
    /// is empty at the end of the input.
    fn unread_bytes(&mut self) -> io::Result<&[u8]> {
        if self.line.fill_buf()?.is_empty() {
            let line = self.line.get_mut();
            let is_new_line = line.last().is_none_or(|byte| *byte == b'\n');
            self.number += usize::from(is_new_line);
            line.clear();
            // One piece of a long line reveals a record that is too long, before it is parsed.
            let piece_bytes = self.sizes.limits.record_bytes.saturating_add(1 << 20);
            self.input.by_ref().take(piece_bytes).read_until(b'\n', line)?;
            self.sizes.add(line)?;
            let start = if is_new_line && line.starts_with(b"\xef\xbb\xbf") { 3 } else { 0 };
            self.line.set_position(start);
        }
        self.line.fill_buf()
    }

    /// Skips white space, and returns the next byte without consuming it, or `None` at the end of the input.
    fn skip_white_space(&mut self) -> io::Result<Option<u8>> {
        loop {
            match self.unread_bytes()?.first().copied() {
                Some(byte) if byte.is_ascii_whitespace() => self.line.consume(1),
                other => return Ok(other),
            }
        }
    }
}

impl Read for LineReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.unread_bytes()?;
        self.line.read(buffer)
    }
}
