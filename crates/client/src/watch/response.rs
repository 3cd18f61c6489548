//! Responses of a watch, joined from fragments.

use std::collections::HashMap;

use kvd_api::pb::etcdserverpb::ResponseHeader;
use kvd_api::pb::mvccpb::Event;
use kvd_api::wire;

use crate::error::Result;

/// The events of whole revisions, in order. A response without events is a progress notification.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct WatchResponse {
    /// The member that answered, and a revision up to which nothing was missed.
    pub header: ResponseHeader,
    /// The changes in order of revision.
    pub events: Vec<Event>,
}

impl WatchResponse {
    /// Returns true if there are no events: nothing up to the header's revision was missed.
    pub fn is_progress_notify(&self) -> bool {
        self.events.is_empty()
    }

    /// Returns the first revision after this response, where another watch can go on.
    pub fn next_revision(&self) -> i64 {
        let last = match self.events.last() {
            Some(event) => event.kv.as_ref().map_or(0, |kv| kv.mod_revision),
            None => self.header.revision,
        };
        last + 1
    }
}

/// Fragments of incomplete responses, by watch.
#[derive(Debug, Default)]
pub(super) struct Joiner {
    parts: HashMap<i64, Vec<Event>>,
}

impl Joiner {
    /// Adds a fragment. Returns the response if it is complete.
    pub(super) fn join(&mut self, part: &wire::WatchResponse) -> Result<Option<WatchResponse>> {
        let mut events = part.decode_events()?;
        if let Some(mut earlier) = self.parts.remove(&part.watch_id) {
            earlier.append(&mut events);
            events = earlier;
        }
        if part.fragment {
            self.parts.insert(part.watch_id, events);
            return Ok(None);
        }
        Ok(Some(WatchResponse { header: part.header.unwrap_or_default(), events }))
    }

    /// Drops the fragments of a watch that has ended.
    pub(super) fn forget(&mut self, watch_id: i64) {
        self.parts.remove(&watch_id);
    }
}
