//! The hashes of passwords, as the log holds them: bcrypt's text in base64.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bcrypt::Version;

use crate::error::{Error, Result};

/// Default of `--bcrypt-cost`, as in etcd.
pub const COST: u32 = 10;
/// Longest password, in bytes. Go's bcrypt refuses longer ones, because it would ignore the rest.
pub const BYTES_MAX: usize = 72;

/// Decodes the result of [`hash`]. Returns `None` if the text is not base64.
pub fn decode(hashed: &str) -> Option<Vec<u8>> {
    STANDARD.decode(hashed).ok()
}

/// Hashes a password that a log holds in the clear, as that of etcd 3.4 does, in the form of
/// [`hash`]. The caller chooses the salt, so that all members store the same.
///
/// Errors: [`Error::Internal`].
pub fn hash_salted(password: &str, salt: [u8; 16]) -> Result<String> {
    formatted(bcrypt::hash_with_salt(password, COST, salt))
}

/// Hashes a password with a random salt. It blocks for tens of milliseconds.
///
/// Errors: [`Error::Internal`].
pub fn hash(password: &str, cost: u32) -> Result<String> {
    formatted(bcrypt::hash_with_result(password, cost))
}

fn formatted(hashed: bcrypt::BcryptResult<bcrypt::HashParts>) -> Result<String> {
    let parts =
        hashed.map_err(|error| Error::Internal(format!("a password cannot be hashed: {error}")))?;
    // The only version that Go's bcrypt writes.
    Ok(STANDARD.encode(parts.format_for_version(Version::TwoA)))
}
