//! The table that a client's header blocks refer to: the static entries, then the dynamic ones, newest first.

use std::collections::VecDeque;
use std::sync::LazyLock;

use super::DEFAULT_TABLE_BYTES;
use super::field::{Field, FieldName};

/// RFC 7541, appendix A.
const STATIC_TABLE: [(&str, &str); 61] = [
    (":authority", ""),
    (":method", "GET"),
    (":method", "POST"),
    (":path", "/"),
    (":path", "/index.html"),
    (":scheme", "http"),
    (":scheme", "https"),
    (":status", "200"),
    (":status", "204"),
    (":status", "206"),
    (":status", "304"),
    (":status", "400"),
    (":status", "404"),
    (":status", "500"),
    ("accept-charset", ""),
    ("accept-encoding", "gzip, deflate"),
    ("accept-language", ""),
    ("accept-ranges", ""),
    ("accept", ""),
    ("access-control-allow-origin", ""),
    ("age", ""),
    ("allow", ""),
    ("authorization", ""),
    ("cache-control", ""),
    ("content-disposition", ""),
    ("content-encoding", ""),
    ("content-language", ""),
    ("content-length", ""),
    ("content-location", ""),
    ("content-range", ""),
    ("content-type", ""),
    ("cookie", ""),
    ("date", ""),
    ("etag", ""),
    ("expect", ""),
    ("expires", ""),
    ("from", ""),
    ("host", ""),
    ("if-match", ""),
    ("if-modified-since", ""),
    ("if-none-match", ""),
    ("if-range", ""),
    ("if-unmodified-since", ""),
    ("last-modified", ""),
    ("link", ""),
    ("location", ""),
    ("max-forwards", ""),
    ("proxy-authenticate", ""),
    ("proxy-authorization", ""),
    ("range", ""),
    ("referer", ""),
    ("refresh", ""),
    ("retry-after", ""),
    ("server", ""),
    ("set-cookie", ""),
    ("strict-transport-security", ""),
    ("transfer-encoding", ""),
    ("user-agent", ""),
    ("vary", ""),
    ("via", ""),
    ("www-authenticate", ""),
];

static STATIC_FIELDS: LazyLock<Vec<Field>> =
    LazyLock::new(|| STATIC_TABLE.iter().map(parse_field).collect());

fn parse_field((name, value): &(&str, &str)) -> Field {
    let name = (FieldName::parse(name.as_bytes()), name.len());
    Field::new(name, value.as_bytes().to_vec())
}

/// The decoder's copy of the client's table.
#[derive(Debug)]
pub(super) struct HeaderTable {
    dynamic: VecDeque<Field>,
    size: usize,
    size_max: usize,
    /// Increases whenever the table changes.
    pub(super) version: u64,
}

impl Default for HeaderTable {
    fn default() -> HeaderTable {
        HeaderTable { dynamic: VecDeque::new(), size: 0, size_max: DEFAULT_TABLE_BYTES, version: 0 }
    }
}

impl HeaderTable {
    /// Returns the field at `index`, which counts from 1.
    pub(super) fn get(&self, index: usize) -> Option<&Field> {
        let offset = index.checked_sub(1)?;
        match offset.checked_sub(STATIC_TABLE.len()) {
            None => STATIC_FIELDS.get(offset),
            Some(offset) => self.dynamic.get(offset),
        }
    }

    /// Adds a field, evicting the oldest ones to make room. A field that is larger than the table empties it.
    pub(super) fn add(&mut self, field: Field) {
        self.version += 1;
        let size = field.size();
        self.evict_to(self.size_max.saturating_sub(size));
        if size <= self.size_max {
            self.size += size;
            self.dynamic.push_front(field);
        }
        debug_assert!(self.size <= self.size_max, "the dynamic table exceeds its limit");
    }

    /// Sets the maximum size. Returns false if it is larger than the server allows.
    pub(super) fn try_resize(&mut self, size_max: usize) -> bool {
        self.version += 1;
        self.size_max = size_max;
        self.evict_to(size_max);
        size_max <= DEFAULT_TABLE_BYTES
    }

    fn evict_to(&mut self, size_max: usize) {
        while self.size > size_max
            && let Some(oldest) = self.dynamic.pop_back()
        {
            self.size -= oldest.size();
        }
        debug_assert_eq!(self.size == 0, self.dynamic.is_empty(), "the table's size is miscounted");
    }
}
