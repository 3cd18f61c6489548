//! Options of a watch.

use kvd_api::pb::etcdserverpb::WatchCreateRequest;
use kvd_api::pb::etcdserverpb::watch_create_request::FilterType;

use crate::services::kv::{Span, copied};

/// Options of a watch. The default delivers the future changes of one key.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct WatchOptions {
    span: Span,
    request: WatchCreateRequest,
}

impl WatchOptions {
    /// Watches the future changes of one key.
    pub fn new() -> Self {
        Self::default()
    }

    /// Selects the keys.
    pub fn span(mut self, span: Span) -> Self {
        self.span = span;
        self
    }

    /// Selects all keys that begin with the key.
    pub fn prefix(self) -> Self {
        self.span(Span::Prefix)
    }

    /// Selects all keys from the key on.
    pub fn from_key(self) -> Self {
        self.span(Span::FromKey)
    }

    /// Selects the keys in `[key, end)`.
    pub fn range(self, end: impl AsRef<[u8]>) -> Self {
        self.span(Span::Range(copied(end)))
    }

    /// Begins at this revision, which may lie in the past. 0 means the next one.
    pub fn revision(mut self, revision: i64) -> Self {
        self.request.start_revision = revision;
        self
    }

    /// Adds the pair that each event replaced or deleted, unless it is compacted.
    pub fn prev_kv(mut self) -> Self {
        self.request.prev_kv = true;
        self
    }

    /// Requests a response without events from time to time, which confirms that nothing up to its
    /// revision was missed.
    pub fn progress_notify(mut self) -> Self {
        self.request.progress_notify = true;
        self
    }

    /// Omits puts.
    pub fn without_puts(self) -> Self {
        self.filter(FilterType::Noput)
    }

    /// Omits deletes.
    pub fn without_deletes(self) -> Self {
        self.filter(FilterType::Nodelete)
    }

    fn filter(mut self, filter: FilterType) -> Self {
        self.request.filters.push(filter.into());
        self
    }

    /// Converts the options into etcd's message.
    pub fn into_request(self, key: impl AsRef<[u8]>) -> WatchCreateRequest {
        let (key, range_end) = self.span.bounds(copied(key));
        WatchCreateRequest { key, range_end, fragment: true, ..self.request }
    }
}
