//! Records the revisions that `cp`, `mv` or `import` writes, and prints the command that undoes them.
//!
//! Other clients may write in between, even under the same prefix. The command therefore lists the
//! revisions, because `--to` and `--until` would take back those clients' writes too.

use std::io::{self, Write as _};

use kvd_base::escape::shell_word;
use kvd_client::pb::ResponseHeader;

use super::plan::revert_command;
use crate::args::Globals;
use crate::commands::outage::notify;
use crate::failure::Failure;
use crate::revisions::Revisions;

/// A longer list is saved to a file, because it would fill the screen and may exceed the size of an argument.
const PRINTED_LIST_BYTES_MAX: usize = 1000;

/// The writes that the server has confirmed.
#[derive(Default)]
pub(crate) struct Receipt {
    revisions: Vec<i64>,
    /// True if a write has replaced or deleted a key with a lease.
    pub(crate) has_leases: bool,
}

impl Receipt {
    /// Records the response to a request that has changed a key.
    pub(crate) fn record(&mut self, header: Option<ResponseHeader>) {
        self.revisions.extend(header.map(|header| header.revision));
    }

    /// Prints the undo, unless nothing was written. `words` and `span` are the arguments and the flag with
    /// which `revert` covers the written keys.
    pub(crate) fn print(
        &self,
        words: &[&[u8]],
        span: &str,
        failure: Option<&Failure>,
        globals: &Globals,
    ) {
        let Some(revisions) = Revisions::new(self.revisions.iter().map(|it| *it..=*it).collect())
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
        let leases = if self.has_leases { " --with-leases" } else { "" };
        let flags =
            format!("--undo={list}{span}{leases} --show-values=false{}", globals.connection_flags);
        let is_unsure = failure.is_some_and(|failure| failure.is_write);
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
