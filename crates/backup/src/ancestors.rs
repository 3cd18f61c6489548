//! Expires the *ancestors* of a history: those that its cluster was restored from.
//!
//! The cluster of an ancestor may be alive and quiet, and the restored one only a copy. So the restored
//! cluster first puts a *notice* into its own history. A live cluster answers a notice about its history with
//! a delta.
//!
//! ```text
//! last upload        keep / 2            keep
//!      ├────────────────┼──────────────────┼────►
//!                     notice             removal, if the notice has had no answer
//! ```
//!
//! The first notice follows the restore at once. Its answer shows that the restored cluster is a copy.

use std::collections::HashMap;

use bytes::Bytes;

use crate::catalog::{Catalog, NOTICES};
use crate::dates::time;
use crate::error::Result;
use crate::fork::Fork;
use crate::repository::Repository;
use crate::retention::Retention;

/// Seconds since the last upload for which a history may be in use. A quiet cluster uploads once a day.
pub const IN_USE: i64 = 25 * 3600;
/// Seconds after which a notice has had its answer, whatever the flags of the other cluster are.
const ANSWER_MAX: i64 = 600;

/// The next step for an ancestor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Wait,
    Notify,
    Remove,
}

/// The ancestors of one history.
#[derive(Clone, Debug)]
pub struct Ancestors {
    repository: Repository,
    history: String,
    /// The seconds that a cluster with this one's flags needs to answer a notice.
    answer_time: i64,
    /// The time of the newest segment of each ancestor at its last listing. `None` if it is gone or stays.
    last_written: HashMap<String, Option<i64>>,
}

impl Ancestors {
    /// Watches the ancestors of `history`. A notice waits at least `answer_time` seconds for its answer.
    pub fn new(repository: &Repository, history: &str, answer_time: i64) -> Ancestors {
        Ancestors {
            repository: repository.clone(),
            history: history.to_owned(),
            answer_time,
            last_written: HashMap::new(),
        }
    }

    /// Puts a notice about `ancestor`, or removes it, if that is due. `own` is the catalog of this history.
    /// Returns the number of removed objects.
    ///
    /// `successor` is the next ancestor, if there is one. If `ancestor` went on after that one began, this
    /// cluster comes from a copy and lacks those changes, so `ancestor` stays. It also stays if it may have
    /// changes after `fork`.
    ///
    /// Fails with [`Error::Store`](crate::Error::Store).
    pub async fn expire(
        &mut self,
        ancestor: &str,
        successor: Option<&str>,
        fork: Option<Fork>,
        own: &Catalog,
        retention: Retention,
    ) -> Result<usize> {
        let now = retention.now(own);
        let notice = own.notices.get(ancestor).copied();
        let keep = retention.keep.unwrap_or(i64::MAX);
        let answer_time = self.answer_time;
        let step = |written: Option<i64>| {
            written.map_or(Step::Wait, |written| {
                next_step(now - written, notice.map(|notice| now - notice), keep, answer_time)
            })
        };
        if self.last_written.get(ancestor).is_some_and(|written| step(*written) == Step::Wait) {
            return Ok(0);
        }
        let catalog = Catalog::read(&self.repository, ancestor).await?;
        let name = format!("{NOTICES}/{ancestor}");
        // The name of a history begins with its time.
        let has_ended =
            |written: &i64| successor.is_none_or(|name| *time(*written).replace(':', "-") <= *name);
        let written = catalog.last_written().filter(|written| {
            has_ended(written) && fork.is_none_or(|fork| fork.has_all_of(&catalog))
        });
        self.last_written.insert(ancestor.to_owned(), written);
        match step(written) {
            Step::Wait => Ok(0),
            Step::Notify => {
                let path = format!("{}/{name}", self.history);
                self.repository.objects.put(&path, Bytes::new()).await?;
                Ok(0)
            }
            Step::Remove => {
                let objects = self.repository.delete_history(ancestor, &catalog).await?;
                self.repository.delete(&self.history, &[name]).await?;
                Ok(objects)
            }
        }
    }
}

/// Decides by the ages of the ancestor's last upload and of the last notice about it, in seconds.
fn next_step(age: i64, notice_age: Option<i64>, keep: i64, answer_time: i64) -> Step {
    let patience = answer_time.max((keep / 2).min(ANSWER_MAX));
    match notice_age {
        _ if age > keep.max(IN_USE) => Step::Remove,
        None => Step::Notify,
        Some(answered) if answered >= age && age > keep / 2 => Step::Notify,
        Some(waited) if waited < age && waited > patience && age > keep => Step::Remove,
        Some(_) => Step::Wait,
    }
}

/// Returns the time of the newest notice about `history` in the other histories.
///
/// Fails with [`Error::Store`](crate::Error::Store).
pub async fn last_notice(repository: &Repository, history: &str) -> Result<Option<i64>> {
    let mut newest = None;
    for other in repository.histories().await? {
        if other != history {
            let listing = repository.objects.list(&format!("{other}/{NOTICES}")).await?;
            newest = newest.max(Catalog::of(&other, listing).notices.get(history).copied());
        }
    }
    Ok(newest)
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
            clock: catalog.last_written().unwrap() + 2 * IN_USE,
            quiet: 2 * IN_USE,
        };
        for (revision, noted_index, removed) in [(8, 20, 0), (9, 19, 0), (9, 20, 1)] {
            let fork = Some(Fork { revision, noted_index });
            let mut ancestors = Ancestors::new(&repository, "forced", 1);
            let expiry = ancestors.expire("parent", None, fork, &catalog, retention);
            assert_eq!(expiry.await.unwrap(), removed, "{fork:?}");
        }
    }

    #[test]
    fn an_ancestor_goes_only_if_it_is_old_and_has_not_answered() {
        for (age, notice_age, step) in [
            (10, None, Step::Notify),
            (500, None, Step::Notify),
            (10, Some(20), Step::Wait),
            (60, Some(70), Step::Notify),
            (500, Some(510), Step::Notify),
            (90, Some(80), Step::Wait),
            (500, Some(40), Step::Wait),
            (110, Some(60), Step::Remove),
            (IN_USE + 1, None, Step::Remove),
        ] {
            assert_eq!(next_step(age, notice_age, 100, 6), step, "{age}, {notice_age:?}");
        }
        assert_eq!(next_step(9 * IN_USE, Some(IN_USE), i64::MAX, 6), Step::Wait);
    }
}
