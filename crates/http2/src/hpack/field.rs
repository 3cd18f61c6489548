//! A decoded header field.

use bytes::Bytes;
use http::{HeaderName, HeaderValue};

use super::FIELD_OVERHEAD_BYTES;

/// The name of a field.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum FieldName {
    Method,
    Scheme,
    Authority,
    Path,
    /// A pseudo-header that is not allowed in a request, such as `:status`.
    OtherPseudo,
    Header(HeaderName),
    /// A name that is not allowed in HTTP/2, such as one with capital letters.
    Malformed,
}

impl FieldName {
    pub(super) fn parse(name: &[u8]) -> FieldName {
        match name {
            b":method" => FieldName::Method,
            b":scheme" => FieldName::Scheme,
            b":authority" => FieldName::Authority,
            b":path" => FieldName::Path,
            [b':', ..] => FieldName::OtherPseudo,
            _ => HeaderName::from_lowercase(name).map_or(FieldName::Malformed, FieldName::Header),
        }
    }
}

/// A field of a request. An invalid name or value is kept, because it still occupies the dynamic table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Field {
    pub(crate) name: FieldName,
    /// `None` if the value contains bytes that HTTP does not allow.
    pub(crate) value: Option<HeaderValue>,
    name_bytes: usize,
    value_bytes: usize,
}

impl Field {
    pub(super) fn new((name, name_bytes): (FieldName, usize), value: Vec<u8>) -> Field {
        let value_bytes = value.len();
        Field {
            name,
            value: HeaderValue::from_maybe_shared(Bytes::from(value)).ok(),
            name_bytes,
            value_bytes,
        }
    }

    /// Returns the name and its length, for a literal field that reuses this field's name.
    pub(super) fn name_and_length(&self) -> (FieldName, usize) {
        (self.name.clone(), self.name_bytes)
    }

    /// Returns true if both are clones of one field, such as an entry of the table. That is cheaper to check
    /// than equality, which it implies, because each new field allocates its own value.
    pub(crate) fn is_clone_of(&self, other: &Field) -> bool {
        let (Some(value), Some(other)) = (&self.value, &other.value) else { return false };
        !value.is_empty() && std::ptr::eq(value.as_bytes(), other.as_bytes())
    }

    /// Returns true if this is the regular header `name`.
    pub(crate) fn has_name(&self, name: &str) -> bool {
        self.name_bytes == name.len()
            && matches!(&self.name, FieldName::Header(header) if header.as_str() == name)
    }

    /// Returns the size that counts towards the table's limit and the header list's limit.
    pub(crate) fn size(&self) -> usize {
        self.name_bytes + self.value_bytes + FIELD_OVERHEAD_BYTES
    }
}
