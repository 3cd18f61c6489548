//! A chosen history of a place, ready to read.

use tokio::runtime::Handle;

use crate::dates::time;
use crate::depot::Depot;
use crate::error::{Error, Result};
use crate::survey::{Plan, Survey, Target};

/// A history, with the nodes that it had when it was opened.
#[derive(Clone, Debug)]
pub struct History {
    /// The place.
    pub depot: Depot,
    /// The name.
    pub name: String,
    /// The nodes.
    pub survey: Survey,
}

impl History {
    /// Opens the only history of a place, or the one with this name. `branch` is the link of the end to read,
    /// if two clusters have written to it.
    ///
    /// Errors: [`Error::Unreachable`] if there is none, or a choice is missing. The text lists what there is.
    pub async fn open(depot: &Depot, name: Option<&str>, branch: Option<&str>) -> Result<History> {
        let names = depot.histories().await?;
        let name = match (name, &names[..]) {
            (_, []) => {
                return Err(Error::Unreachable(
                    "there is no backup in this place".to_owned(),
                ));
            }
            (None, [only]) => only.clone(),
            (Some(name), _) if names.iter().any(|listed| listed == name) => name.to_owned(),
            _ => return Err(choice(depot, &names).await),
        };
        let link = |text| {
            let complaint =
                || Error::Unreachable(format!("--branch {text:?} is no end of a history"));
            u64::from_str_radix(text, 16).map_err(|_| complaint())
        };
        let branch = branch.map(link).transpose()?;
        let survey = Survey::read(depot, &name, branch).await?;
        if let (Some(other), Some(end)) = (survey.branches().first(), survey.line_end()) {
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
        let depot = depot.clone();
        Ok(History {
            depot,
            name,
            survey,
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
                let survey = &self.survey;
                Some(survey.revision_at(&self.depot, &self.name, seconds, runtime)?)
            }
        };
        self.survey.plan(revision)
    }
}

/// Asks for one of several histories.
async fn choice(depot: &Depot, names: &[String]) -> Error {
    let mut text = String::from(
        "each cluster begins a history of its own, and this place has several. Choose one with --history:",
    );
    for name in names {
        let survey = Survey::read(depot, name, None).await;
        let newest = survey.as_ref().ok().and_then(Survey::newest);
        text += &match newest.map(|newest| newest.node) {
            Some(node) => {
                let (revision, time) = (node.revision, time(node.seconds));
                format!("\n  {name}  up to revision {revision} of {time}")
            }
            None => format!("\n  {name}  without a complete copy"),
        };
    }
    Error::Unreachable(text)
}
