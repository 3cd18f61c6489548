//! The user's key, with which chunks are encrypted: AES-256-GCM with a random nonce for each chunk.

use std::fmt;
use std::path::Path;

use aws_lc_rs::aead::{AES_256_GCM, Aad, NONCE_LEN, Nonce, RandomizedNonceKey};
use bytes::{BufMut, BytesMut};

use crate::error::{Error, Result};

/// Length of the key in bytes.
const KEY_LEN: usize = 32;

/// A key for encryption.
pub struct Key(RandomizedNonceKey);

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Key")
    }
}

impl Key {
    /// Reads a key file: 64 hexadecimal digits.
    ///
    /// Errors: [`Error::KeyFile`], which does not repeat the content.
    pub fn read(path: &Path) -> Result<Key> {
        let wrong = |problem: String| Error::KeyFile {
            path: path.display().to_string(),
            problem,
        };
        let text = kvd_api::text_file::read(path).map_err(|error| wrong(error.to_string()))?;
        let malformed = || {
            wrong("it needs 64 hexadecimal digits; make one with: openssl rand -hex 32".to_owned())
        };
        let bytes = hex::decode(text.trim()).map_err(|_| malformed())?;
        if bytes.len() != KEY_LEN {
            return Err(malformed());
        }
        let key = RandomizedNonceKey::new(&AES_256_GCM, &bytes);
        key.map(Key).map_err(|_| malformed())
    }

    /// Appends the nonce and the encrypted `body` to `out`. `name` must be the same for [`open`](Key::open).
    pub(crate) fn seal(&self, name: &str, mut body: Vec<u8>, out: &mut BytesMut) -> Result<()> {
        let sealed = self
            .0
            .seal_in_place_append_tag(Aad::from(name), &mut body)
            .map_err(|_| Error::Damaged {
                name: name.to_owned(),
                problem: "it cannot be encrypted".to_owned(),
            })?;
        out.put_slice(sealed.as_ref());
        out.put_slice(&body);
        Ok(())
    }

    /// Decrypts what [`seal`](Key::seal) has appended. Returns `None` with another key, another name, or
    /// damaged bytes.
    pub(crate) fn open(&self, name: &str, sealed: &[u8]) -> Option<Vec<u8>> {
        let (nonce, body) = sealed.split_first_chunk::<NONCE_LEN>()?;
        let mut body = body.to_vec();
        let nonce = Nonce::assume_unique_for_key(*nonce);
        let length = self
            .0
            .open_in_place(nonce, Aad::from(name), &mut body)
            .ok()?
            .len();
        body.truncate(length);
        Some(body)
    }
}
