//! snapshot save: writes one member's content to a file that etcd's tools read.
//!
//! Differs from etcd: the SHA-256 at the end is compared, where etcdctl only checks the file's
//! length; and progress is a bar on a terminal, not JSON lines.
//!
//! Source: etcd `client/v3/snapshot/v3_snapshot.go`.

use std::ffi::OsString;
use std::io::Write;
use std::path::Path;
use std::time::Duration;

use aws_lc_rs::digest;
use kvd_bbolt::{HASH_BYTES, has_hash};
use kvd_client::{Client, Snapshot};
use tokio::time::timeout;

use super::Session;
use super::destination::{Destination, Sink};
use crate::args::Globals;
use crate::commands::progress;
use crate::failure::{self, DiagnosisKind, Failure, Outcome};
use crate::print::Streams;

/// The hint after a timeout. The cluster may have lost its quorum, which makes logging in impossible.
const OFFLINE_SNAPSHOT_HINT: &str =
    "To save a stopped member without a login, run `kvutl snapshot save FILE --data-dir=DIR`.\n";

pub(super) async fn save(globals: &Globals, words: &[OsString], to: &mut Streams<'_>) -> Outcome {
    let [path] = words else {
        return Err(Failure::bad_args("snapshot save expects one argument <filename>"));
    };
    let session = Session::open(globals, to).await?;
    let endpoints: Vec<&str> = session.client.endpoints().collect();
    if endpoints.len() != 1 {
        let endpoints = endpoints.join(" ");
        let message =
            format!("snapshot must be requested to one selected node, not multiple [{endpoints}]");
        return Err(interrupted_failure(message));
    }
    let destination = Destination::from_path(Path::new(path)).map_err(interrupted_failure)?;
    let saving = fetch_snapshot(&session.client, &destination);
    let saved = match globals.explicit_command_timeout() {
        None => saving.await,
        Some(limit) => with_time_limit(limit, saving).await,
    };
    let version = match saved {
        Ok(version) => version,
        Err(mut failure) => {
            if failure.diagnosis == Some(DiagnosisKind::Timeout) {
                failure.details.insert_str(0, OFFLINE_SNAPSHOT_HINT);
            }
            return Err(failure);
        }
    };
    let messages: &mut dyn Write = if destination.is_stream() { to.err } else { to.out };
    writeln!(messages, "Snapshot saved at {}", path.to_string_lossy())?;
    if !version.is_empty() {
        writeln!(messages, "Server version {version}")?;
    }
    Ok(())
}

async fn with_time_limit(
    limit: Duration,
    saving: impl Future<Output = Result<String, Failure>>,
) -> Result<String, Failure> {
    timeout(limit, saving)
        .await
        .unwrap_or_else(|_| Err(interrupted_failure("context deadline exceeded".to_owned())))
}

/// Fetches a snapshot into `destination`. Returns the server's version.
async fn fetch_snapshot(client: &Client, destination: &Destination) -> Result<String, Failure> {
    let sink = destination.open().await.map_err(interrupted_failure)?;
    let snapshot = client.snapshot().await.map_err(transfer_failure)?;
    let version = snapshot.version().to_owned();
    write_and_verify(snapshot, sink).await?;
    Ok(version)
}

/// Writes the snapshot and checks the hash at its end.
async fn write_and_verify(mut snapshot: Snapshot, mut sink: Sink) -> Outcome {
    let bar = progress::byte_progress_bar(snapshot.size());
    let mut hasher = digest::Context::new(&digest::SHA256);
    // The stream ends with its own SHA-256, which must not be hashed. `tail` holds back the last `HASH_BYTES`
    // bytes received.
    let mut tail: Vec<u8> = Vec::new();
    let mut bytes = 0;
    while let Some(piece) = snapshot.next().await.map_err(transfer_failure)? {
        sink.write(&piece)
            .await
            .map_err(|err| interrupted_failure(format!("could not write snapshot: {err}")))?;
        bytes += piece.len() as u64;
        bar.set_position(bytes);
        tail.extend_from_slice(&piece);
        let content = tail.len().saturating_sub(HASH_BYTES);
        hasher.update(&tail[..content]);
        tail.drain(..content);
    }
    bar.finish_and_clear();
    if !has_hash(bytes) {
        let message = format!("sha256 checksum not found [bytes: {bytes}]");
        return Err(interrupted_failure(message));
    }
    let hash = hasher.finish();
    if hash.as_ref() != tail {
        let mismatch = kvd_bbolt::Error::hash(&tail, hash.as_ref());
        return Err(interrupted_failure(mismatch.to_string()));
    }
    sink.finish()
        .await
        .map_err(|err| interrupted_failure(format!("could not save snapshot: {err}")))
}

fn transfer_failure(error: kvd_client::Error) -> Failure {
    Failure { code: failure::INTERRUPTED, ..Failure::from(error) }
}

fn interrupted_failure(message: String) -> Failure {
    Failure::new(failure::INTERRUPTED, message)
}
