//! Expires the *ancestors* of a history: those that its cluster was restored from.
//!
//! The ancestor's cluster may be alive but idle, and the restored cluster only a copy of it. Before deleting
//! anything, the restored cluster therefore writes an expiry *notice* into its own history. A live cluster
//! answers a notice about its history by uploading a delta.
//!
//! ```text
//! last upload        keep / 2            keep
//!      ├────────────────┼──────────────────┼────►
//!                     notice             removal, if the notice has had no answer
//! ```
//!
//! The first notice is written right after the restore. If it is answered, the original cluster is alive, and
//! the restored cluster is only a copy.

use std::collections::HashMap;

use bytes::Bytes;

use crate::catalog::{Catalog, NOTICES_FOLDER};
use crate::dates::time;
use crate::error::Result;
use crate::fork::Fork;
use crate::repository::Repository;
use crate::retention::Retention;

/// A history counts as in use for this many seconds after its last upload, because an idle cluster uploads
/// only once a day.
pub const IN_USE_SECONDS: i64 = 25 * 3600;
/// A running cluster answers an expiry notice with an upload within this many seconds, however it is
/// configured.
const ANSWER_SECONDS_MAX: i64 = 600;

/// What to do next about an ancestor history: nothing, write an expiry notice, or delete the history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ExpiryStep {
    Wait,
    Notify,
    Remove,
}

/// Tracks and expires the histories that one cluster was restored from.
#[derive(Clone, Debug)]
pub struct Ancestors {
    repository: Repository,
    history: String,
    /// How many seconds a running cluster needs to answer an expiry notice, assuming that it is configured
    /// like this cluster.
    answer_seconds: i64,
    /// The time of each ancestor's newest segment when it was last listed. `None` if the ancestor is gone or
    /// must be kept.
    last_written: HashMap<String, Option<i64>>,
}

impl Ancestors {
    /// Creates a tracker for the ancestors of `history`. An ancestor's cluster is given at least
    /// `answer_seconds` seconds to answer an expiry notice.
    pub fn new(repository: &Repository, history: &str, answer_seconds: i64) -> Ancestors {
        Ancestors {
            repository: repository.clone(),
            history: history.to_owned(),
            answer_seconds,
            last_written: HashMap::new(),
        }
    }

    /// Takes the next step towards deleting `ancestor`, a history that this cluster was restored from: first
    /// it announces the deletion with an expiry notice, and later it deletes the objects. Returns the number
    /// of deleted objects.
    ///
    /// The ancestor is kept if it may contain changes that this cluster lacks: it continues past `fork`, or
    /// it received an upload after its `successor` history was created.
    ///
    /// Fails with [`Error::Store`](crate::Error::Store).
    pub async fn expire(
        &mut self,
        ancestor: &str,
        successor: Option<&str>,
        fork: Option<Fork>,
        own_catalog: &Catalog,
        retention: Retention,
    ) -> Result<usize> {
        let now = retention.now(own_catalog);
        let notice_time = own_catalog.notices.get(ancestor).copied();
        let keep_seconds = retention.keep.unwrap_or(i64::MAX);
        let answer_seconds = self.answer_seconds;
        let step_for = |last_written_at: Option<i64>| {
            last_written_at.map_or(ExpiryStep::Wait, |last_written_at| {
                next_step(
                    now - last_written_at,
                    notice_time.map(|notice_time| now - notice_time),
                    keep_seconds,
                    answer_seconds,
                )
            })
        };
        if self
            .last_written
            .get(ancestor)
            .is_some_and(|last_written_at| step_for(*last_written_at) == ExpiryStep::Wait)
        {
            return Ok(0);
        }
        let catalog = Catalog::read(&self.repository, ancestor).await?;
        let notice_name = format!("{NOTICES_FOLDER}/{ancestor}");
        // Check that the last upload precedes the successor's creation. A history's name starts with its
        // creation time, so a formatted time can be compared with the name.
        let ended_before_successor = |last_written_at: &i64| {
            successor.is_none_or(|name| *time(*last_written_at).replace(':', "-") <= *name)
        };
        let last_written_at = catalog.last_written().filter(|last_written_at| {
            ended_before_successor(last_written_at)
                && fork.is_none_or(|fork| fork.includes_all_changes_of(&catalog))
        });
        self.last_written.insert(ancestor.to_owned(), last_written_at);
        match step_for(last_written_at) {
            ExpiryStep::Wait => Ok(0),
            ExpiryStep::Notify => {
                let path = format!("{}/{notice_name}", self.history);
                self.repository.objects.put(&path, Bytes::new()).await?;
                Ok(0)
            }
            ExpiryStep::Remove => {
                let deleted_count = self.repository.delete_history(ancestor, &catalog).await?;
                self.repository.delete(&self.history, &[notice_name]).await?;
                Ok(deleted_count)
            }
        }
    }
}

/// Decides whether to wait, announce an ancestor history's deletion, or delete it. `upload_age` is the time
/// since its last upload, and `notice_age` is the time since the last announcement. All times are in seconds.
fn next_step(
    upload_age: i64,
    notice_age: Option<i64>,
    keep_seconds: i64,
    answer_seconds: i64,
) -> ExpiryStep {
    let answer_timeout = answer_seconds.max((keep_seconds / 2).min(ANSWER_SECONDS_MAX));
    match notice_age {
        _ if upload_age > keep_seconds.max(IN_USE_SECONDS) => ExpiryStep::Remove,
        None => ExpiryStep::Notify,
        // The ancestor's cluster uploaded after the last expiry notice, but has since been idle for half the
        // retention period. Write a new notice.
        Some(notice_age) if notice_age >= upload_age && upload_age > keep_seconds / 2 => {
            ExpiryStep::Notify
        }
        // The ancestor's cluster has not uploaded in response to the expiry notice, and its last upload is
        // older than the retention period.
        Some(notice_age)
            if notice_age < upload_age
                && notice_age > answer_timeout
                && upload_age > keep_seconds =>
        {
            ExpiryStep::Remove
        }
        Some(_) => ExpiryStep::Wait,
    }
}

/// Returns the Unix time at which another cluster last announced that it will delete `history`, or `None` if
/// there is no such expiry notice.
///
/// Fails with [`Error::Store`](crate::Error::Store).
pub async fn last_notice(repository: &Repository, history: &str) -> Result<Option<i64>> {
    let mut newest_notice_time = None;
    for other in repository.histories().await? {
        if other != history {
            let listing = repository.objects.list(&format!("{other}/{NOTICES_FOLDER}")).await?;
            newest_notice_time =
                newest_notice_time.max(Catalog::of(&other, listing).notices.get(history).copied());
        }
    }
    Ok(newest_notice_time)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Keyring, Kind, Location, Segment, SegmentWriter};

    #[tokio::test]
    async fn the_parent_of_a_forced_cluster_stays_if_it_may_have_other_changes() {
        let folder = tempfile::tempdir().unwrap();
        let location = Location::parse(&format!("file://{}", folder.path().display())).unwrap();
        let repository = Repository::new(location.open().unwrap(), Keyring::default());
        let delta = Segment {
            kind: Kind::Delta,
            index: 20,
            revision: 9,
            since: 1,
            seconds: 1,
            parent: 1,
            id: 2,
        };
        SegmentWriter::new(&repository, "parent", delta, None).finish().await.unwrap();
        let catalog = Catalog::read(&repository, "parent").await.unwrap();
        let retention = Retention {
            keep: Some(1),
            clock: catalog.last_written().unwrap() + 2 * IN_USE_SECONDS,
            idle_seconds: 2 * IN_USE_SECONDS,
        };
        for (revision, last_upload_index, removed) in [(8, 20, 0), (9, 19, 0), (9, 20, 1)] {
            let fork = Some(Fork { revision, last_upload_index });
            let mut ancestors = Ancestors::new(&repository, "forced", 1);
            let expiry = ancestors.expire("parent", None, fork, &catalog, retention);
            assert_eq!(expiry.await.unwrap(), removed, "{fork:?}");
        }
    }

    #[test]
    fn an_ancestor_goes_only_if_it_is_old_and_has_not_answered() {
        for (age, notice_age, step) in [
            (10, None, ExpiryStep::Notify),
            (500, None, ExpiryStep::Notify),
            (10, Some(20), ExpiryStep::Wait),
            (60, Some(70), ExpiryStep::Notify),
            (500, Some(510), ExpiryStep::Notify),
            (90, Some(80), ExpiryStep::Wait),
            (500, Some(40), ExpiryStep::Wait),
            (110, Some(60), ExpiryStep::Remove),
            (IN_USE_SECONDS + 1, None, ExpiryStep::Remove),
        ] {
            assert_eq!(next_step(age, notice_age, 100, 6), step, "{age}, {notice_age:?}");
        }
        assert_eq!(
            next_step(9 * IN_USE_SECONDS, Some(IN_USE_SECONDS), i64::MAX, 6),
            ExpiryStep::Wait
        );
    }
}
