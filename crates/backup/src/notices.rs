//! Lets an idle cluster show that it is alive, after another cluster was restored from its history.
//!
//! The restored cluster may be a successor, or only a copy. It writes a *notice* about each of its
//! *ancestors*, the histories that its data came from, into its own history. A live cluster answers a notice
//! about its history by uploading a delta, and so remains a candidate for an automatic restore.

use bytes::Bytes;

use crate::catalog::{Catalog, NOTICES_FOLDER};
use crate::error::Result;
use crate::repository::Repository;

impl Repository {
    /// Writes a notice about `ancestor` into `history`, unless that history's `catalog` contains one.
    ///
    /// Fails with [`Error::Store`](crate::Error::Store).
    pub async fn notify(&self, history: &str, catalog: &Catalog, ancestor: &str) -> Result<()> {
        if catalog.notices.contains_key(ancestor) {
            return Ok(());
        }
        self.objects.put(&format!("{history}/{NOTICES_FOLDER}/{ancestor}"), Bytes::new()).await
    }

    /// Returns the Unix time of the newest notice about `history` in any of `histories`, if there is one.
    ///
    /// Fails with [`Error::Store`](crate::Error::Store).
    pub async fn last_notice(&self, history: &str, histories: &[String]) -> Result<Option<i64>> {
        let mut newest_notice_time = None;
        for other in histories.iter().filter(|other| *other != history) {
            let listing = self.objects.list(&format!("{other}/{NOTICES_FOLDER}")).await?;
            newest_notice_time =
                newest_notice_time.max(Catalog::of(other, listing).notices.get(history).copied());
        }
        Ok(newest_notice_time)
    }
}
