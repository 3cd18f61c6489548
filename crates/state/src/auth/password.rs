//! Password hashes as they appear in the log: bcrypt's text form, encoded in base64.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bcrypt::Version;

use crate::error::{Error, Result};

/// Default of `--bcrypt-cost`, as in etcd.
pub const COST: u32 = 10;
/// Maximum password length in bytes. Go's bcrypt rejects longer ones, because it would ignore the rest.
pub const BYTES_MAX: usize = kvd_base::secret::PASSWORD_BYTES_MAX;

/// Decodes the result of [`hash`]. Returns `None` if the text is not base64.
pub fn decode(hashed: &str) -> Option<Vec<u8>> {
    STANDARD.decode(hashed).ok()
}

/// Like [`hash`], but with a salt chosen by the caller so that all members store the same hash. This is for
/// plaintext passwords in an imported Raft log, such as that of etcd 3.4.
pub fn hash_salted(password: &str, salt: [u8; 16]) -> Result<String> {
    formatted(bcrypt::hash_with_salt(password, COST, salt))
}

/// Hashes a password with a random salt. Blocks for tens of milliseconds.
pub fn hash(password: &str, cost: u32) -> Result<String> {
    formatted(bcrypt::hash_with_result(password, cost))
}

fn formatted(hashed: bcrypt::BcryptResult<bcrypt::HashParts>) -> Result<String> {
    let parts =
        hashed.map_err(|error| Error::Internal(format!("a password cannot be hashed: {error}")))?;
    // Use `$2a$`, the only version that Go's bcrypt writes.
    Ok(STANDARD.encode(parts.format_for_version(Version::TwoA)))
}
