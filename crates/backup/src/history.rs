//! A chosen history of a destination, ready to read.

use tokio::runtime::Handle;

use crate::catalog::{Catalog, Plan, Target};
use crate::dates::time;
use crate::error::{Error, Result};
use crate::repository::Repository;

/// A history, with the segments that it had when it was opened.
#[derive(Clone, Debug)]
pub struct History {
    /// The destination.
    pub repository: Repository,
    /// The name.
    pub name: String,
    /// The segments.
    pub catalog: Catalog,
}

impl History {
    /// Opens the only history of a destination, or the one with this name. `branch` is the link of the end to
    /// read, if two clusters have written to it.
    ///
    /// Errors: [`Error::Unreachable`] if there is none, or a choice is missing. The text lists what there is.
    pub async fn open(
        repository: &Repository,
        name: Option<&str>,
        branch: Option<&str>,
    ) -> Result<History> {
        let names = repository.histories().await?;
        let name = match (name, &names[..]) {
            (_, []) => {
                return Err(Error::Unreachable(
                    "there is no backup in this destination".to_owned(),
                ));
            }
            (None, [only]) => only.clone(),
            (Some(name), _) if names.iter().any(|listed| listed == name) => name.to_owned(),
            _ => return Err(choice(repository, &names).await),
        };
        let link = |text| {
            let complaint =
                || Error::Unreachable(format!("--branch {text:?} is no end of a history"));
            u64::from_str_radix(text, 16).map_err(|_| complaint())
        };
        let branch = branch.map(link).transpose()?;
        let catalog = Catalog::read(repository, &name, branch).await?;
        if let (Some(other), Some(end)) = (catalog.branches().first(), catalog.lineage_end()) {
            return Err(Error::Unreachable(format!(
                "two clusters have written to history {name}, because one was copied with its data. \
                 Choose an end: --branch {:016x} with revision {} of {}, or --branch {:016x} with \
                 revision {} of {}",
                end.link,
                end.revision,
                time(end.seconds),
                other.link,
                other.revision,
                time(other.seconds)
            )));
        }
        let repository = repository.clone();
        Ok(History {
            repository,
            name,
            catalog,
        })
    }

    /// Returns the way to a point. Blocks while it looks for a time.
    ///
    /// Errors: [`Error::Unreachable`], and those of reading.
    pub fn plan(&self, target: Target, runtime: &Handle) -> Result<Plan> {
        let revision = match target {
            Target::Newest => None,
            Target::Revision(revision) => Some(revision),
            Target::Time(seconds) => {
                let catalog = &self.catalog;
                Some(catalog.revision_at(&self.repository, &self.name, seconds, runtime)?)
            }
        };
        self.catalog.plan(revision)
    }
}

/// Asks for one of several histories.
async fn choice(repository: &Repository, names: &[String]) -> Error {
    let mut text = String::from(
        "each cluster begins a history of its own, and this destination has several. Choose one with --history:",
    );
    for name in names {
        let catalog = Catalog::read(repository, name, None).await;
        let newest = catalog.as_ref().ok().and_then(Catalog::newest);
        text += &match newest.map(|newest| newest.segment) {
            Some(segment) => {
                let (revision, time) = (segment.revision, time(segment.seconds));
                format!("\n  {name}  up to revision {revision} of {time}")
            }
            None => format!("\n  {name}  without a complete full backup"),
        };
    }
    Error::Unreachable(text)
}
