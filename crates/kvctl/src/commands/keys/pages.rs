//! Reads all pairs of a prefix or range at one revision, page by page.

use bytes::Bytes;
use kvd_client::pb::ResponseHeader;
use kvd_client::{Client, GetOptions, KeyValue, Span};

use crate::failure::Failure;

const KEYS_PER_PAGE: i64 = 2_000;

pub(crate) struct KeyPager {
    client: Client,
    /// The first key of the next page, or `None` after the last page.
    next: Option<Bytes>,
    end: Bytes,
    keys_only: bool,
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
            revision: 0,
            header: ResponseHeader::default(),
        }
    }

    /// Leaves out the values.
    pub(crate) fn keys_only(mut self) -> Self {
        self.keys_only = true;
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
        let mut options =
            GetOptions::new().range(&self.end).limit(KEYS_PER_PAGE).revision(self.revision);
        if self.keys_only {
            options = options.keys_only();
        }
        let page = self.client.get(first, options).await?;
        self.header = page.header.unwrap_or_default();
        if self.revision == 0 {
            self.revision = self.header.revision;
        }
        if let (true, Some(last)) = (page.more, page.kvs.last()) {
            self.next = Some([&last.key[..], &[0]].concat().into());
        }
        Ok(page.kvs)
    }

    /// Reads all remaining pages, and returns the pairs that `is_wanted` selects.
    pub(crate) async fn collect(
        &mut self,
        is_wanted: impl Fn(&KeyValue) -> bool,
    ) -> kvd_client::Result<Vec<KeyValue>> {
        let mut pairs = Vec::new();
        while self.next.is_some() {
            pairs.extend(self.read_page().await?.into_iter().filter(&is_wanted));
        }
        Ok(pairs)
    }
}
