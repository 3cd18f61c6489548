//! The table of headers that a client refers to: fixed ones first, then its own, the newest first.

use std::collections::VecDeque;
use std::sync::LazyLock;

use super::TABLE_BYTES;
use super::field::{Field, Name};

/// The fixed headers (RFC 7541, appendix A).
const FIXED: [(&str, &str); 61] = [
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

static FIXED_FIELDS: LazyLock<Vec<Field>> =
    LazyLock::new(|| FIXED.iter().map(parse_field).collect());

fn parse_field((name, value): &(&str, &str)) -> Field {
    let name = (Name::parse(name.as_bytes()), name.len());
    Field::new(name, value.as_bytes().to_vec())
}

/// A client's table.
#[derive(Debug)]
pub(super) struct Table {
    dynamic: VecDeque<Field>,
    size: usize,
    size_max: usize,
    /// Number of changes. Equal numbers mean equal tables.
    pub(super) version: u64,
}

impl Default for Table {
    fn default() -> Table {
        Table { dynamic: VecDeque::new(), size: 0, size_max: TABLE_BYTES, version: 0 }
    }
}

impl Table {
    /// Returns the header with a number, which counts from 1.
    pub(super) fn get(&self, number: usize) -> Option<&Field> {
        let place = number.checked_sub(1)?;
        match place.checked_sub(FIXED.len()) {
            None => FIXED_FIELDS.get(place),
            Some(place) => self.dynamic.get(place),
        }
    }

    /// Adds a header, for which the oldest ones make room. One that is larger than the table empties
    /// it.
    pub(super) fn add(&mut self, field: Field) {
        self.version += 1;
        let size = field.size();
        self.shrink(self.size_max.saturating_sub(size));
        if size <= self.size_max {
            self.size += size;
            self.dynamic.push_front(field);
        }
    }

    /// Sets the size. Returns false if it is larger than the server allows.
    pub(super) fn resize(&mut self, size_max: usize) -> bool {
        self.version += 1;
        self.size_max = size_max;
        self.shrink(size_max);
        size_max <= TABLE_BYTES
    }

    fn shrink(&mut self, size_max: usize) {
        while self.size > size_max
            && let Some(oldest) = self.dynamic.pop_back()
        {
            self.size -= oldest.size();
        }
    }
}
