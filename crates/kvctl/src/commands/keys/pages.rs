//! Reads all pairs of a prefix or range at one revision, page by page.
//!
//! Each page must arrive within the request timeout, but the API limits only its number of keys. Pages
//! therefore start small, and grow while they arrive quickly.

use std::time::Instant;

use bytes::Bytes;
use kvd_client::pb::ResponseHeader;
use kvd_client::{Client, Error, GetOptions, GetResponse, KeyValue, Span};

use super::batches::detach;
use crate::failure::Failure;

const FIRST_PAGE_KEYS: i64 = 128;
const PAGE_KEYS_MAX: i64 = 2_000;
/// If a page below this size is slow, its size is not the reason.
pub(super) const SMALL_PAGE_BYTES: usize = 128 << 10;

pub(crate) struct KeyPager {
    client: Client,
    /// The first key of the next page, or `None` after the last page.
    next: Option<Bytes>,
    end: Bytes,
    keys_only: bool,
    /// The number of keys to request for the next page.
    page_keys: i64,
    /// The revision at which every page is read. If 0, the first page determines it.
    pub(crate) revision: i64,
    /// The header of the latest page.
    pub(crate) header: ResponseHeader,
}

impl KeyPager {
    /// Prepares to read the keys under `prefix` at `revision`, or at the current revision if that is 0.
    pub(crate) fn new(client: &Client, prefix: &[u8], revision: i64) -> Self {
        let (first, end) = Span::Prefix.bounds(Bytes::copy_from_slice(prefix));
        KeyPager { revision, ..Self::of_range(client, first, end) }
    }

    /// Prepares to read the current keys in a range, whose bounds are as in a request.
    pub(crate) fn of_range(client: &Client, first: Bytes, end: Bytes) -> Self {
        KeyPager {
            client: client.clone(),
            next: Some(first),
            end,
            keys_only: false,
            page_keys: FIRST_PAGE_KEYS,
            revision: 0,
            header: ResponseHeader::default(),
        }
    }

    /// Leaves out the values.
    pub(crate) fn keys_only(mut self) -> Self {
        self.keys_only = true;
        self.page_keys = PAGE_KEYS_MAX;
        self
    }

    /// Returns the next pairs, in order of key. The result is empty after the last page.
    pub(crate) async fn next(&mut self) -> Result<Vec<KeyValue>, Failure> {
        Ok(self.read_page().await?)
    }

    async fn read_page(&mut self) -> kvd_client::Result<Vec<KeyValue>> {
        let Some(first) = self.next.take() else {
            return Ok(Vec::new());
        };
        let page = match self.request_page(&first).await {
            // If even one key times out, no page size can help.
            Err(Error::DeadlineExceeded) if self.page_keys > 1 => {
                self.page_keys = 1;
                self.request_page(&first).await?
            }
            page => page?,
        };
        self.header = page.header.unwrap_or_default();
        if self.revision == 0 {
            self.revision = self.header.revision;
        }
        if let (true, Some(last)) = (page.more, page.kvs.last()) {
            self.next = Some([&last.key[..], &[0]].concat().into());
        }
        Ok(page.kvs)
    }

    /// Reads the page that begins at `first`, and chooses the size of the next one.
    async fn request_page(&mut self, first: &[u8]) -> Result<GetResponse, Error> {
        let mut options =
            GetOptions::new().range(&self.end).limit(self.page_keys).revision(self.revision);
        if self.keys_only {
            options = options.keys_only();
        }
        let start = Instant::now();
        let page = self.client.get(first, options).await?;
        let bytes: usize = page.kvs.iter().map(|kv| kv.key.len() + kv.value.len()).sum();
        // Aim for half of the timeout.
        let headroom = (self.client.request_timeout() / 2).div_duration_f64(start.elapsed());
        let factor = if bytes < SMALL_PAGE_BYTES { 4 } else { (headroom as i64).clamp(1, 4) };
        self.page_keys = (self.page_keys * factor).min(PAGE_KEYS_MAX);
        Ok(page)
    }

    /// Reads all remaining pages, and returns the pairs that `is_wanted` selects.
    pub(crate) async fn collect(
        &mut self,
        is_wanted: impl Fn(&KeyValue) -> bool,
    ) -> kvd_client::Result<Vec<KeyValue>> {
        let mut pairs = Vec::new();
        while self.next.is_some() {
            let page = self.read_page().await?;
            if page.iter().all(&is_wanted) {
                pairs.extend(page);
            } else {
                pairs.extend(page.into_iter().filter(&is_wanted).map(detach));
            }
        }
        Ok(pairs)
    }
}
