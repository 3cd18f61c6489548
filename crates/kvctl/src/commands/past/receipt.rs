//! Records the revisions that `cp`, `mv` or `import` writes, and prints the command that undoes them.
//!
//! Other clients may write in between, even under the same prefix. The command therefore lists the
//! revisions, because `--to` and `--until` would take back those clients' writes too.

use std::io::{self, IsTerminal as _, Write as _};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use kvd_base::escape::shell_word;
use kvd_client::pb::ResponseHeader;
use tokio::sync::{Mutex, RwLock, RwLockReadGuard};
use tokio::time::timeout;

use super::plan::revert_command;
use crate::args::Globals;
use crate::commands::child::{self, on_termination};
use crate::commands::outage::notify;
use crate::failure::Failure;
use crate::revisions::Revisions;

/// The time for which an interrupted command waits for the responses to its last writes.
const INTERRUPT_TIMEOUT: Duration = Duration::from_secs(5);
/// A longer list is saved to a file, because it would fill the screen and may exceed the size of an argument.
const PRINTED_LIST_BYTES_MAX: usize = 1000;

pub(crate) struct Receipt {
    /// The revision of each confirmed write, and whether it has replaced or deleted a key with a lease.
    writes: Mutex<Vec<(i64, bool)>>,
    /// Each write holds a read lock until it is recorded. An interrupt takes the write lock.
    in_flight: RwLock<()>,
    connection_flags: String,
}

impl Receipt {
    /// Returns an empty receipt. SIGINT and SIGTERM print it for `words` and `span`, and end the process.
    pub(crate) async fn start(
        words: Vec<Vec<u8>>,
        span: &'static str,
        globals: &Globals,
    ) -> Result<Arc<Receipt>, Failure> {
        let receipt = Arc::new(Receipt {
            writes: Mutex::default(),
            in_flight: RwLock::default(),
            connection_flags: globals.connection_flags.clone(),
        });
        let shared = Arc::clone(&receipt);
        on_termination(async move |signal| {
            // Both the guard and a request for it that has timed out keep further writes from starting.
            let mut request = pin!(shared.in_flight.write());
            let _guard = timeout(INTERRUPT_TIMEOUT, &mut request).await;
            if io::stderr().is_terminal() {
                notify("");
            }
            shared.print(&words, span, true).await;
            child::die_of(signal);
        })
        .await?;
        Ok(receipt)
    }

    /// Returns the guard to hold from before a request until its response is recorded.
    pub(crate) async fn begin_write(&self) -> RwLockReadGuard<'_, ()> {
        self.in_flight.read().await
    }

    /// Records the response to a request that has changed a key.
    pub(crate) async fn record(&self, header: Option<ResponseHeader>, has_leases: bool) {
        self.writes.lock().await.extend(header.map(|header| (header.revision, has_leases)));
    }

    /// Prints the undo once, unless nothing was written. `words` and `span` are the arguments and the flag
    /// with which `revert` covers the written keys. `is_unsure` means that a write may lack its response.
    pub(crate) async fn print(&self, words: &[impl AsRef<[u8]>], span: &str, is_unsure: bool) {
        let mut writes = self.writes.lock().await;
        let has_leases = writes.iter().any(|(_, has_leases)| *has_leases);
        let Some(revisions) = Revisions::new(writes.drain(..).map(|(it, _)| it..=it).collect())
        else {
            return;
        };
        let mut list = revisions.to_list();
        // Without a writable directory, a long command is better than none.
        if list.len() > PRINTED_LIST_BYTES_MAX
            && let Ok(argument) = save_list(&list)
        {
            list = argument;
        }
        let leases = if has_leases { " --with-leases" } else { "" };
        let flags =
            format!("--undo={list}{span}{leases} --show-values=false{}", self.connection_flags);
        let lead = if is_unsure { "To take back the confirmed writes" } else { "To take it back" };
        notify(&format!("{lead}: {}", revert_command(words, &flags)));
    }
}

/// Returns the value of `--undo` that refers to the new file.
fn save_list(list: &str) -> io::Result<String> {
    let mut file = tempfile::NamedTempFile::with_prefix("kvctl-undo-")?;
    writeln!(file, "{list}")?;
    let (_, path) = file.keep()?;
    Ok(format!("@{}", shell_word(path.as_os_str().as_encoded_bytes())))
}
