//! Detects earlier backup histories that contain writes which this cluster lacks.
//!
//! A cluster that starts empty next to another cluster's backup has probably lost all its volumes, and its
//! clients would silently see no keys. A cluster created with `--force-new-cluster` has lost writes if the
//! surviving member was behind the backup.

use kvd_api::health::{Condition, ConditionName};
use kvd_backup::{Catalog, Overview, is_foreign};
use kvd_base::clock::unix_seconds;
use kvd_base::escape::shell_word;
use kvd_state::apply;
use kvd_state::datadir::remedies::{self, SUFFIX_ADVICE};
use kvd_state::error::Result;

use crate::feature::{Backup, Settings};
use crate::uploader::Uploader;

/// For how many seconds after its first upload a cluster counts as new, even though clients have written
/// keys.
const NEW_CLUSTER_SECONDS: i64 = 24 * 3600;
/// If a history's first segment has a log index below this, the backup is assumed to have been enabled when
/// the cluster was created.
const STARTUP_ENTRIES_MAX: u64 = 10_000;

impl Uploader {
    /// Returns true if the cluster started without data, and either remains empty or is less than a day old.
    fn is_new_cluster(&self, catalog: &Catalog) -> bool {
        let store = &self.member.store;
        let Some(first_segment) = catalog.segments().first() else {
            return false;
        };
        // A first full backup that contains keys does not prove that the cluster started with data, because
        // clients may have written them just after the start.
        let began_empty = first_segment.segment.revision <= 1
            || self.backup.started_empty && first_segment.segment.index < STARTUP_ENTRIES_MAX;
        began_empty
            && (store.current_revision() <= 1
                || unix_seconds() - first_segment.written < NEW_CLUSTER_SECONDS)
            && apply::ancestors(store).is_empty()
    }

    /// If this cluster is new, records the older histories in the last survey that it should perhaps have
    /// restored. `catalog` is the listing of `own_history`.
    pub(crate) fn find_predecessors(&self, own_history: &str, catalog: &Catalog) -> Result<()> {
        let is_new = self.is_new_cluster(catalog) && !apply::has_followed(&self.member.store)?;
        let others = self.backup.survey(own_history).into_iter().flat_map(|survey| survey.others);
        let predecessors: Vec<Overview> = others
            .filter(|other| is_new && other.has_keys && other.range.is_some())
            // History names start with a timestamp that ends in `Z`.
            .filter(|other| other.name.split('Z').next() <= own_history.split('Z').next())
            .collect();
        let previous =
            std::mem::replace(&mut *self.backup.status.predecessors.lock(), predecessors);
        let Condition { cause, remedy, .. } = self.backup.predecessor_condition(&self.settings);
        if previous.is_empty() && !cause.is_empty() {
            tracing::warn!(remedy, "{cause}");
        }
        Ok(())
    }

    /// Records the ancestor histories that continue past the revision at which `--force-new-cluster` forked
    /// this cluster.
    pub(crate) async fn find_lost_writes(&self) -> Result<()> {
        let mut lost_writes = Vec::new();
        for (name, fork) in apply::ancestors(&self.member.store) {
            let Some(fork) = fork else { continue };
            // This cluster is a copy of another owner's, which keeps its writes.
            if self.settings.owner.is_some() {
                let labels = self.repository.owners().await?.remove(&name).unwrap_or_default();
                if is_foreign(&labels, self.settings.owner.as_deref()) {
                    continue;
                }
            }
            let last_revision = Catalog::read(&self.repository, &name).await?.last_revision();
            if last_revision > fork.revision {
                lost_writes.push((name, fork.revision + 1, last_revision));
            }
        }
        *self.backup.status.lost_writes.lock() = lost_writes;
        let Condition { cause, remedy, .. } = self.backup.lost_writes_condition(&self.settings);
        if !cause.is_empty() {
            tracing::warn!(remedy, "{cause}");
        }
        Ok(())
    }
}

impl Backup {
    pub(crate) fn lost_writes_condition(&self, settings: &Settings) -> Condition {
        const NAME: ConditionName = ConditionName::BackupLostWrites;
        let Some((history, first_revision, last_revision)) =
            self.status.lost_writes.lock().last().cloned()
        else {
            return Condition::good(NAME);
        };
        let url = shell_word(settings.to.to_string());
        let history_args = format!("{url} --history={}", shell_word(&history));
        Condition::bad(
            NAME,
            format!(
                "this cluster was created with --force-new-cluster from a member that lacked revisions {first_revision} to {last_revision} of the \
                 backup history {history}"
            ),
            format!(
                "That backup history may be the last copy of these writes, so a \
                 restore asks which history to use. Save it with `kvutl restore {history_args} \
                 --to-file=lost.db`, and put back what you need. Once that file is safe, `kvutl backup \
                 delete {history_args}` clears this finding. If the old cluster is still running, give this \
                 cluster a different --backup-to instead."
            ),
        )
    }

    pub(crate) fn predecessor_condition(&self, settings: &Settings) -> Condition {
        const NAME: ConditionName = ConditionName::BackupPredecessor;
        let mut predecessors = self.status.predecessors.lock().clone();
        let is_foreign =
            |other: &mut Overview| is_foreign(&other.owners, settings.owner.as_deref());
        let foreign: Vec<Overview> = predecessors.extract_if(.., is_foreign).collect();
        let url = &settings.to;
        let (history, subject) = match &predecessors[..] {
            [] if foreign.is_empty() => return Condition::good(NAME),
            [] => {
                let note = format!(
                    "this cluster is new, and {url} has backups of other owners: {}. If it should contain \
                     their data, restore it with --restore-from and --restore-history (in the chart, \
                     restoreFrom and restoreHistory) on empty disks",
                    describe(&foreign)
                );
                return Condition::good_with_note(NAME, note);
            }
            [only] => (only.name.as_str(), "the backup history of another cluster"),
            _ => ("HISTORY", "backup histories of other clusters to choose from"),
        };
        let descriptions = describe(&predecessors);
        // Released versions of `restore-cluster.sh` delete volumes if `doctor` prints "has started empty".
        // Keep these words, and use them in no other finding.
        let cause =
            format!("this cluster has started empty, but {url} has {subject}: {descriptions}");
        let url = shell_word(url.to_string());
        let history = shell_word(history);
        let flags = remedies::restore_flags(&self.member.config, remedies::Members::InitialCluster);
        Condition::bad(
            NAME,
            cause,
            format!(
                "If that cluster was lost, stop all members and move their data directories away: \
                 they contain the writes made since this start. Then start a single member (with \
                 autopilot, all members) with `--restore-from={url} --restore-history={history}`. \
                 Alternatively, run `kvutl restore {url} --history={history} {flags}` for each member, \
                 with its own name, URLs and directories. {SUFFIX_ADVICE}. On Kubernetes, run \
                 `deploy/k8s/restore-cluster.sh {url} --history={history}`. If that cluster still exists, \
                 give this cluster a different --backup-to. \
                 Only if you will never need its data, delete its \
                 backup, which may be the last copy, with `kvutl backup delete {url} --history={history}`."
            ),
        )
    }
}

fn describe(histories: &[Overview]) -> String {
    histories.iter().map(Overview::to_string).collect::<Vec<_>>().join("; ")
}
