//! Explains that a change does not fit into one transaction.
//!
//! The limits are settings of the server that no RPC reports, so only the server's refusal counts.

use std::path::Path;

use kvd_api::error::ErrorKind;
use kvd_base::amounts::size;
use kvd_base::escape::shell_word;
use kvd_client::{Client, Compare, Error, Txn, WireError};

use crate::args::{ApplyArgs, Globals, ImportEncoding};
use crate::failure::{Failure, Outcome, error_kind};

/// The default of the server's `--max-request-bytes`.
pub(crate) const DEFAULT_REQUEST_BYTES_MAX: usize = 1536 << 10;

/// Returns the advice for a user who cannot raise a limit, with the `import` command for `path`.
pub(super) fn import_advice(globals: &Globals, args: &ApplyArgs, path: &Path) -> String {
    let prefix = args.prefix();
    let flag = match args.encoding {
        _ if path.is_dir() && !prefix.is_empty() => &format!(" --prefix={}", shell_word(prefix)),
        Some(ImportEncoding::Text) => " --encoding=text",
        Some(ImportEncoding::Base64) => " --encoding=base64",
        Some(ImportEncoding::Base64Values) => " --encoding=base64-values",
        None => "",
    };
    format!(
        "Alternatively, apply the change in smaller parts, or use `kvctl import {}{flag} --overwrite{}` for a \
         bulk copy, which is not atomic and deletes nothing.\n",
        shell_word(path.as_os_str().as_encoded_bytes()),
        globals.connection_flags
    )
}

/// Fails with the server's limit if a transaction cannot change `count` keys. Writes nothing. `key` is any
/// key that the user may read.
pub(super) async fn check_key_count(
    client: &Client,
    key: &[u8],
    count: usize,
    remedy: &str,
) -> Outcome {
    if accepts(client, key, count).await? {
        return Ok(());
    }
    let mut limit = 0;
    let mut too_many = count;
    while limit + 1 < too_many {
        let middle = limit.midpoint(too_many);
        if accepts(client, key, middle).await? {
            limit = middle;
        } else {
            too_many = middle;
        }
    }
    let message = format!(
        "{count} keys would change, but the limit for one transaction is {limit}: nothing was written"
    );
    Err(Failure::error(message)
        .with_details(format!("Raise --max-txn-ops on every member. {remedy}")))
}

/// Sends `count` comparisons, which have the same limit as writes.
async fn accepts(client: &Client, key: &[u8], count: usize) -> Result<bool, Error> {
    match client.txn(Txn::new().when(vec![Compare::version(key).less(0); count])).await {
        Ok(_) => Ok(true),
        Err(error) if exceeds_limits(&error) => Ok(false),
        Err(error) => Err(error),
    }
}

/// Returns true if a transaction was refused because it has too many operations or bytes.
pub(crate) fn exceeds_limits(error: &Error) -> bool {
    error.wire() == Some(WireError::TooManyOps) || is_too_large(error)
}

/// Returns true if kvctl, the server's transport or the server refused a request because of its size.
pub(super) fn is_too_large(error: &Error) -> bool {
    match error {
        Error::TooLarge { .. } => true,
        _ if error_kind(error) == ErrorKind::MessageTooLong => true,
        _ => error.wire() == Some(WireError::RequestIsTooLarge),
    }
}

/// Returns the limit and the remedy for a transaction of `bytes`.
pub(super) fn size_advice(bytes: usize, remedy: &str) -> String {
    format!(
        "The change needs {} in one transaction, and the default limit is {}. Raise --max-request-bytes on \
         every member and for kvctl. {remedy}",
        size(bytes as u64),
        size(DEFAULT_REQUEST_BYTES_MAX as u64)
    )
}
