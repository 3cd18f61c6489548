//! Notices a cluster that has started empty beside the backup of another one. After the loss of all volumes
//! that is a mistake, and clients would silently see no keys.

use kvd_api::health::Condition;
use kvd_backup::{Catalog, Planner, time};
use kvd_mvcc::Table;

use super::feature::{Backup, Settings};
use super::uploader::Uploader;
use crate::datadir::snapshot::RESTORED_FROM;
use crate::error::Result;
use crate::replica::clock::unix_seconds;

/// Seconds for which a cluster with keys counts as new.
const NEW: i64 = 24 * 3600;
/// The log index below which a history has begun together with its cluster.
const FIRST_ENTRIES: u64 = 10_000;

impl Uploader {
    /// Returns true if the cluster has begun without data, and is empty or has begun within a day.
    fn is_new(&self, catalog: &Catalog) -> bool {
        let store = &self.member.store;
        let Some(first) = catalog.segments().first() else {
            return false;
        };
        // Clients may have written before the first full backup.
        let began_empty = first.segment.revision <= 1
            || self.backup.started_empty && first.segment.index < FIRST_ENTRIES;
        began_empty
            && (store.current_revision() <= 1 || unix_seconds() - first.written < NEW)
            && !store
                .table_scan(Table::Meta)
                .iter()
                .any(|(key, _)| key.starts_with(RESTORED_FROM))
    }

    /// Looks for the newest earlier history with data, if this cluster is new. `catalog` is that of `own`.
    pub(super) async fn find_predecessor(&self, own: &str, catalog: &Catalog) -> Result<()> {
        let mut found = None;
        let names = match self.is_new(catalog) {
            true => self.repository.histories().await?,
            false => Vec::new(),
        };
        let known = self.backup.status.predecessor.lock().clone();
        if known.is_some_and(|(name, _)| names.contains(&name)) {
            return Ok(());
        }
        // A name is a time and a random number.
        let is_earlier =
            |name: &String| name != own && name.split('Z').next() <= own.split('Z').next();
        for name in names.into_iter().rev().filter(is_earlier) {
            let planner = Planner::new(&Catalog::read(&self.repository, &name).await?, None);
            if let Some(range) = planner.ranges().last().filter(|range| range.last > 1) {
                found = Some((
                    name,
                    format!("up to revision {} of {}", range.last, time(range.until)),
                ));
                break;
            }
        }
        *self.backup.status.predecessor.lock() = found;
        let Condition { cause, remedy, .. } = self.backup.predecessor(&self.settings);
        if !cause.is_empty() {
            tracing::warn!(remedy, "{cause}");
        }
        Ok(())
    }
}

impl Backup {
    pub(super) fn predecessor(&self, settings: &Settings) -> Condition {
        const NAME: &str = "backup_predecessor";
        let Some((history, content)) = self.status.predecessor.lock().clone() else {
            return Condition::good(NAME);
        };
        let url = &settings.to;
        Condition::bad(
            NAME,
            format!(
                "this cluster has started empty, but {url} has the history {history} of another cluster, {content}"
            ),
            format!(
                "If that cluster was lost, stop all members, remove their data, and start them with \
                 `--restore-from={url} --restore-history={history}`, or use \
                 `kvutl restore {url} --history={history}`. On Kubernetes, run \
                 `deploy/k8s/restore-cluster.sh {url} --history={history}`. Otherwise give this cluster \
                 another --backup-to, or remove that history with `kvutl backup delete`."
            ),
        )
    }
}
