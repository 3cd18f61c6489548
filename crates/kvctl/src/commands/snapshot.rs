//! snapshot save and status: files in etcd's format, a bbolt database and its SHA-256.

use kvd_base::tasks;

use super::Session;
use crate::args::{Globals, SnapshotCommand};
use crate::failure::{Failure, Outcome};
use crate::print::{Streams, printer};

mod destination;
mod save;
mod status;

pub(crate) async fn run(
    globals: &Globals,
    command: &SnapshotCommand,
    to: &mut Streams<'_>,
) -> Outcome {
    match command {
        SnapshotCommand::Save(args) => save::save(globals, &args.words, to).await,
        SnapshotCommand::Status(args) => {
            let [path] = &args.words[..] else {
                let message = "snapshot status requires exactly one argument";
                return Err(Failure::bad_args(message));
            };
            let printer = printer(&globals.write_out, globals.hex)?;
            let path = path.to_string_lossy().into_owned();
            let status = tasks::spawn_blocking(move || status::status(&path))
                .await
                .map_err(|err| Failure::error(err.to_string()))??;
            printer.snapshot_status(to, &status)
        }
    }
}
