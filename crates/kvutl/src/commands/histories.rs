//! backup list, backup delete: the histories in the destination of a continuous backup.

use std::io::Write;

use kvd_backup::{Catalog, IN_USE_SECONDS, Keyring, Location, Overview, Repository, time};
use kvd_base::clock::unix_seconds;

use super::from_backup::runtime;
use crate::args::BackupCommand;
use crate::failure::{Failure, Outcome};

pub(crate) fn run(command: &BackupCommand, out: &mut dyn Write) -> Outcome {
    let (BackupCommand::List { url } | BackupCommand::Delete { url, .. }) = command;
    let repository = Repository::new(Location::parse(url)?.open()?, Keyring::default());
    runtime()?.block_on(async {
        let names = repository.histories().await?;
        match command {
            BackupCommand::List { .. } => {
                for overview in Overview::read_all(&repository).await? {
                    writeln!(out, "{overview}")?;
                }
                Ok(())
            }
            BackupCommand::Delete { history, force, .. } if names.contains(history) => {
                delete(&repository, history, *force, out).await
            }
            BackupCommand::Delete { history, .. } => Err(Failure::new(format!(
                "there is no history {history:?} in this destination: `kvutl backup list` lists the \
                 histories"
            ))),
        }
    })
}

async fn delete(
    repository: &Repository,
    history: &str,
    force: bool,
    out: &mut dyn Write,
) -> Outcome {
    let catalog = Catalog::read(repository, history).await?;
    let now = unix_seconds();
    if let Some(written) =
        catalog.last_written().filter(|written| !force && now - written < IN_USE_SECONDS)
    {
        return Err(Failure::new(format!(
            "history {history} has an upload from {}, so a cluster may still use it as its only backup: \
             add --force to delete this backup history permanently",
            time(written)
        )));
    }
    let objects = repository.delete_history(history, &catalog).await?;
    Ok(writeln!(out, "Deleted history {history} with {objects} objects")?)
}
