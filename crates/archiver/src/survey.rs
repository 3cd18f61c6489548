//! Lists the other histories in the destination, and reports what would stop a restore of this cluster.
//!
//! A survey lists every history in full, which clouds bill by the page. It therefore runs only hourly, or
//! when a history has appeared or disappeared. The branches of the cluster's own history come from the audit.

mod predecessor;

use std::collections::HashMap;

use kvd_api::health::{Condition, ConditionName};
use kvd_api::pb::kvdcommandpb::BackupState;
use kvd_backup::{Catalog, Overview, is_foreign};
use kvd_base::escape::shell_word;
use kvd_state::backup::succession::{self, Summary};
use kvd_state::error::Result;

use crate::feature::{AutoRestore, Backup, Settings};
use crate::uploader::Uploader;

const NEW_DESTINATION_ADVICE: &str = "set a new, empty --backup-to on all members, and restart them one at \
    a time. The old destination keeps its backups";

/// Describes the destination's contents besides the cluster's history.
#[derive(Clone)]
pub(crate) struct Survey {
    history: String,
    pub(crate) others: Vec<Overview>,
    /// True if a restore would choose the cluster's history without being told to.
    pub(crate) is_chosen: bool,
}

impl Uploader {
    /// Surveys the destination. `own_catalog` is the listing of the cluster's `history`.
    pub(crate) async fn survey(&self, history: &str, own_catalog: &Catalog) -> Result<()> {
        // This also replaces a label that was lost.
        let may_write = self.claim(history).await?;
        let mut names = self.repository.histories().await?;
        if !names.iter().any(|name| name == history) {
            names.push(history.to_owned());
        }
        let has_others = names.len() > 1;
        let mut owners = if has_others { self.repository.owners().await? } else { HashMap::new() };
        let chooses_by_owner = has_others && self.settings.auto_restore == AutoRestore::On;
        let mut overviews = Vec::new();
        let mut own_summaries = Vec::new();
        for name in names {
            let labels = owners.remove(&name).unwrap_or_default();
            let other_catalog;
            let catalog = if name == history {
                own_catalog
            } else {
                other_catalog = match Catalog::read(&self.repository, &name).await {
                    // Another owner's history must not hide the findings about this owner's.
                    Err(error) if is_foreign(&labels, self.settings.owner.as_deref()) => {
                        tracing::warn!(history = name, %error, "cannot list another owner's backup");
                        continue;
                    }
                    result => result?,
                };
                &other_catalog
            };
            // The listing may lack the label that this member has just written.
            if chooses_by_owner && (self.settings.is_among(&labels) || name == history && may_write)
            {
                let summary =
                    Summary::read(&self.settings.to, &self.repository, name.clone(), catalog);
                own_summaries.push(summary.await?);
            }
            overviews.push(Overview::new(name, labels, catalog));
        }
        let is_chosen = if chooses_by_owner {
            would_restore(&own_summaries, history)
        } else {
            Overview::default_choice(&overviews) == Some(history)
        };
        overviews.retain(|other| other.name != history);
        *self.backup.status.survey.lock() =
            Some(Survey { history: history.to_owned(), others: overviews, is_chosen });
        Ok(())
    }
}

/// Returns true if `--restore-own-backup` would restore `history`, given its owner's histories.
fn would_restore(own: &[Summary], history: &str) -> bool {
    succession::choose_own(own).is_ok_and(|chosen| chosen == Some(history))
        && succession::refuse_leftover(own, history, "").is_ok()
        && succession::refuse_unreadable(own, history, "").is_ok()
}

impl Settings {
    fn is_among(&self, labels: &[String]) -> bool {
        self.owner.as_ref().is_some_and(|owner| labels.contains(owner))
    }
}

impl Backup {
    /// Returns the last survey, unless the cluster has started another history since.
    pub(crate) fn survey(&self, history: &str) -> Option<Survey> {
        self.status.survey.lock().clone().filter(|survey| survey.history == history)
    }

    /// Reports a clone that is writing, and whatever else would make a restore ask for a choice. The latter
    /// is only a note if an operator runs the restore anyway.
    pub(crate) fn writers_condition(&self, settings: &Settings, state: &BackupState) -> Condition {
        const NAME: ConditionName = ConditionName::BackupWriters;
        let audit = self.status.last_audit(state).unwrap_or_default();
        if audit.branches > 0 {
            return Condition::bad(
                NAME,
                "a clone of this cluster is writing to the same backup, or did so just before this \
                 cluster's disks were rolled back",
                "Give the clone a different --backup-to. A restore will require --branch: `kvctl \
                 backup status` shows this cluster's branch.",
            );
        }
        let obstacle = if audit.has_forked {
            Some(branch_obstacle(&state.history))
        } else {
            self.history_obstacle(settings, state)
        };
        match (settings.auto_restore, obstacle) {
            (AutoRestore::OverriddenBy(flag), _) if !audit.has_forked => Condition::bad(
                NAME,
                format!(
                    "--{flag} is set, so --restore-own-backup would not restore this cluster's backup"
                ),
                format!(
                    "Remove --{flag} and the other flags of the last restore (in the chart, restoreFrom and \
                     restoreHistory), and restart the members one at a time."
                ),
            ),
            (_, None) => Condition::good(NAME),
            (AutoRestore::Off, Some(Obstacle { cause, remedy })) => Condition::good_with_note(
                NAME,
                format!("a restore will ask for a choice: {cause}. {remedy}"),
            ),
            (_, Some(Obstacle { cause, remedy })) => Condition::bad(
                NAME,
                format!("--restore-own-backup would not restore this cluster: {cause}"),
                remedy,
            ),
        }
    }

    fn history_obstacle(&self, settings: &Settings, state: &BackupState) -> Option<Obstacle> {
        let history = &state.history;
        let is_manual = settings.auto_restore == AutoRestore::Off;
        if !is_manual && self.has_foreign_history(state) {
            return Some(Obstacle {
                cause: format!("its backup history {history} belongs to another --backup-owner"),
                remedy:
                    "Set the same --backup-owner on all members, and restart them one at a time."
                        .to_owned(),
            });
        }
        let others = self.survey(history).filter(|survey| !survey.is_chosen)?.others;
        if is_manual {
            return Some(Obstacle {
                cause: format!("{} contains several backup histories", settings.to),
                remedy: format!(
                    "This cluster's history is {history}, and `kvctl backup status` lists the others."
                ),
            });
        }
        let rivals = others.iter().filter(|other| settings.is_among(&other.owners));
        let rivals: Vec<&str> = rivals.map(|other| other.name.as_str()).collect();
        let rival = match rivals[..] {
            [] => return None,
            [only] => only,
            _ => "HISTORY",
        };
        Some(Obstacle {
            cause: format!(
                "besides its backup history {history}, its --backup-owner also has {}",
                rivals.join(", ")
            ),
            remedy: format!(
                "If this cluster is a copy, or to keep the other histories, {NEW_DESTINATION_ADVICE}. \
                 Only if a history's cluster is gone and you will never need its data, delete it with \
                 `kvutl backup delete {} --history={rival}`.",
                shell_word(settings.to.to_string())
            ),
        })
    }
}

/// The reason why a restore would not choose the cluster's history and branch.
struct Obstacle {
    cause: String,
    remedy: String,
}

fn branch_obstacle(history: &str) -> Obstacle {
    Obstacle {
        cause: format!(
            "the backup history {history} has several branches, because this cluster's disks were rolled \
             back, or a clone of this cluster has written to it"
        ),
        remedy: format!(
            "To get a history without branches, {NEW_DESTINATION_ADVICE}. Until then, `kvctl backup \
             status` shows the --branch that restores this cluster."
        ),
    }
}
