//! The form of simple tokens: random strings that the members [map to a user](super::tokens).
//!
//! A token is `SECRET_INDEX`: 16 random letters, and the index of the log entry that created it. A member
//! that has not applied that entry yet waits for it. The log and the members store only the SHA-256 of the
//! secret, so neither files nor memory reveal a token.
//!
//! Beside the digest, the members store a MAC of the password that is keyed by the secret. A client that
//! logs in again with the token and the same password therefore needs no bcrypt, even at a member that has
//! just started. It gets the same token back, so the login needs no log entry either.

use aws_lc_rs::digest::{SHA256, SHA256_OUTPUT_LEN, digest};
use aws_lc_rs::hmac;
use aws_lc_rs::rand::{SecureRandom, SystemRandom};
use bytes::Bytes;
use kvd_api::pb::kvdcommandpb::TokenRecord;
use kvd_base::ids::LogIndex;
use kvd_mvcc::{Store, Table};
use prost::Message;

use super::tokens::row_key;
use crate::error::{Error, Result};

const LETTERS: &[u8; 52] = b"abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ";
/// Number of random letters in a token.
const SECRET_LETTERS: usize = 16;

/// The SHA-256 of a login token's random part. Members keep this hash instead of the token.
pub type Digest = [u8; SHA256_OUTPUT_LEN];

/// A token received from a client, parsed but not yet validated.
pub struct SentToken<'a> {
    /// The token's random part.
    pub secret: &'a str,
    /// The index of the log entry that created the token.
    pub index: LogIndex,
    /// The SHA-256 of the token's random part, by which it is looked up.
    pub digest: Digest,
}

impl SentToken<'_> {
    /// Parses a token in either form of [`format_token`]. Returns `None` if `text` has any other form.
    pub fn parse(text: &str) -> Option<SentToken<'_>> {
        let (secret, index) = text.split_once(['_', '.'])?;
        let digest = digest_of(secret)?;
        Some(SentToken { secret, index: LogIndex(index.parse().ok()?), digest })
    }

    /// Returns true if this token is stored, and was issued for the same user, hash and password.
    pub fn was_issued_for(&self, store: &Store, login: &Login<'_>) -> bool {
        let record = store.table_get(Table::Tokens, &row_key(self.index, &self.digest));
        record.and_then(|record| TokenRecord::decode(record).ok()).is_some_and(|record| {
            record.user == login.user
                && hmac::verify(&mac_key(self.secret), &login.encode(), &record.password_mac)
                    .is_ok()
        })
    }
}

/// The name and password of a login, with the user's stored password hash.
pub struct Login<'a> {
    pub user: &'a str,
    pub hash: &'a [u8],
    pub password: &'a str,
}

impl Login<'_> {
    /// Returns the MAC to store with the token that has `secret`. The password must have been verified.
    pub fn mac(&self, secret: &str) -> Bytes {
        Bytes::copy_from_slice(hmac::sign(&mac_key(secret), &self.encode()).as_ref())
    }

    fn encode(&self) -> Vec<u8> {
        let mut encoded = Vec::new();
        for part in [self.user.as_bytes(), self.hash, self.password.as_bytes()] {
            encoded.extend((part.len() as u64).to_be_bytes());
            encoded.extend(part);
        }
        encoded
    }
}

fn mac_key(secret: &str) -> hmac::Key {
    hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes())
}

/// Returns the token for a client: `SECRET_INDEX`, or `SECRET.INDEX` while older members may have to read it.
///
/// Differs from etcd, which uses the dot. If a client moves to etcd with such a token, etcd waits until its
/// own log reaches the index. It refuses the other form at once, so that the client logs in again.
pub fn format_token(secret: &str, index: LogIndex, protocol_level: u32) -> String {
    const UNDERSCORE_LEVEL: u32 = 6;
    let separator = if protocol_level >= UNDERSCORE_LEVEL { '_' } else { '.' };
    format!("{secret}{separator}{index}")
}

/// Generates the random part of a new token. Fails if the system's random number generator does.
pub fn new_secret() -> Result<String> {
    let random = SystemRandom::new();
    let mut secret = String::with_capacity(SECRET_LETTERS);
    let mut bytes = [0_u8; SECRET_LETTERS];
    while secret.len() < SECRET_LETTERS {
        random
            .fill(&mut bytes)
            .map_err(|_| Error::Internal("the system's random number generator failed".into()))?;
        // Bytes above the last multiple of 52 would make some letters more likely.
        let letters = bytes
            .iter()
            .filter(|byte| **byte < 4 * 52)
            .map(|byte| char::from(LETTERS[usize::from(*byte % 52)]));
        secret.extend(letters.take(SECRET_LETTERS - secret.len()));
    }
    Ok(secret)
}

/// Returns the SHA-256 of a token's secret. The result is never `None`, because the length is fixed.
pub fn digest_of(secret: &str) -> Option<Digest> {
    digest(&SHA256, secret.as_bytes()).as_ref().try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_letters_and_differ() {
        let one = new_secret().expect("random");
        let two = new_secret().expect("random");
        assert_ne!(one, two);
        assert_eq!(one.len(), SECRET_LETTERS);
        assert!(one.bytes().all(|byte| byte.is_ascii_alphabetic()));
    }

    #[test]
    fn malformed_tokens_are_refused() {
        for text in ["", "abc", "abc.", "abc.x", "abc.1.2", "abc.-1"] {
            assert!(SentToken::parse(text).is_none(), "{text:?}");
        }
        assert_eq!(SentToken::parse("abc.12").expect("a token").index, LogIndex(12));
    }
}
