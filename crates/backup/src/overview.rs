//! Describes the histories in a destination, so that a person can choose among them.

use std::fmt;

use kvd_base::escape;

use crate::catalog::Catalog;
use crate::dates::time;
use crate::error::Result;
use crate::repository::Repository;
use crate::restore::planner::{Planner, RestorableRange};

/// A summary of a history from its listing alone, which needs no encryption key.
#[derive(Clone, Debug)]
pub struct Overview {
    /// The name of the history.
    pub name: String,
    /// See [`Repository::owners`].
    pub owners: Vec<String>,
    /// True if its cluster has ever had a key.
    pub has_keys: bool,
    /// The first and last restorable revision, ignoring gaps. `None` without a complete full backup.
    pub range: Option<RestorableRange>,
}

impl Overview {
    /// Describes the history whose listing is `catalog`.
    pub fn new(name: String, owners: Vec<String>, catalog: &Catalog) -> Overview {
        let ranges = Planner::new(catalog, None).ranges().into_iter();
        let range = ranges.reduce(|earlier, later| RestorableRange {
            last: later.last,
            until: later.until,
            ..earlier
        });
        Overview { name, owners, has_keys: catalog.last_revision() > 1, range }
    }

    /// Describes all histories in a destination, oldest first.
    ///
    /// Fails with [`Error::Store`](crate::Error::Store).
    pub async fn read_all(repository: &Repository) -> Result<Vec<Overview>> {
        let mut owners = repository.owners().await?;
        let mut overviews = Vec::new();
        for name in repository.histories().await? {
            let catalog = Catalog::read(repository, &name).await?;
            let labels = owners.remove(&name).unwrap_or_default();
            overviews.push(Overview::new(name, labels, &catalog));
        }
        Ok(overviews)
    }

    /// Returns the history that a restore uses if the user names none: the only one, or the only one with
    /// keys. It never chooses among several with keys, because a copy and a successor write the same objects.
    pub fn default_choice(overviews: &[Overview]) -> Option<&str> {
        let mut candidates =
            overviews.iter().filter(|history| history.has_keys || overviews.len() == 1);
        let first = candidates.next()?;
        candidates.next().is_none().then_some(&first.name)
    }
}

impl fmt::Display for Overview {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}  ", self.name)?;
        match self.range {
            Some(RestorableRange { last, from, until, .. }) => {
                write!(f, "up to revision {last} of {}, since {}", time(until), time(from))?
            }
            None => write!(f, "without a complete full backup")?,
        }
        self.owners.iter().try_for_each(|owner| write!(f, ", owner {}", escape::line(owner)))
    }
}
