//! JSON web tokens, signed and verified with the keys of `--auth-token=jwt,...`.
//!
//! A token holds its user, the auth revision at which it was made and its expiry. Any change of
//! users or roles makes it outdated. Members store no tokens, so a member with only the public key
//! can check them.
//!
//! Source: etcd `server/auth/{jwt,options}.go`.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use kvd_base::clock::unix_time;
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::caller::Caller;
use super::signing::{Algorithm, KeyFile, Keys};
use super::simple::{Digest, digest_of};
use crate::error::{Error, Result};

/// Number of verified tokens to remember, because checking a signature is slow.
const REMEMBERED_MAX: usize = 4_096;

/// The value of `--auth-token=jwt,...`.
#[derive(Clone, Debug)]
pub struct JwtSettings {
    /// `sign-method`, such as `RS256`.
    pub sign_method: String,
    /// `pub-key`: a file.
    pub public_key: Option<PathBuf>,
    /// `priv-key`: a file.
    pub private_key: Option<PathBuf>,
    /// `ttl`.
    pub lifetime: Duration,
}

/// Makes and checks tokens.
pub struct Jwt {
    algorithm: Algorithm,
    keys: Keys,
    lifetime: Duration,
    remembered: Mutex<HashMap<Digest, Claims>>,
}

/// The claims of a valid token.
#[derive(Clone)]
struct Claims {
    user: Arc<str>,
    revision: u64,
    /// Expiry in seconds since 1970. `None` if the token never expires.
    ends: Option<f64>,
}

impl Jwt {
    /// Reads the keys of the settings.
    ///
    /// Errors: [`crate::StartError::Config`] for an unknown method, and for keys that are missing, unusable
    /// or do not match; [`Error::Io`].
    pub fn load(settings: &JwtSettings) -> Result<Jwt> {
        let algorithm = Algorithm::parse(&settings.sign_method)?;
        let private = settings.private_key.as_deref().map(read).transpose()?;
        let public = settings.public_key.as_deref().map(read).transpose()?;
        let keys = Keys::new(algorithm, private, public)?;
        Ok(Jwt { algorithm, keys, lifetime: settings.lifetime, remembered: Mutex::default() })
    }

    /// Makes a token for `user` at an auth revision.
    ///
    /// Errors: [`Error::Unknown`] without a private key.
    pub fn sign(&self, user: &str, revision: u64) -> Result<String> {
        let header = json!({"alg": self.algorithm.name(), "typ": "JWT"});
        let ends = seconds_since_1970() + self.lifetime.as_secs_f64();
        // Whole seconds, as etcd has them.
        let claims = json!({"exp": ends.trunc() as i64, "revision": revision, "username": user});
        let mut token = URL_SAFE_NO_PAD.encode(header.to_string());
        token.push('.');
        token.push_str(&URL_SAFE_NO_PAD.encode(claims.to_string()));
        let signature = self.keys.sign(token.as_bytes())?;
        token.push('.');
        token.push_str(&URL_SAFE_NO_PAD.encode(signature));
        Ok(token)
    }

    /// Returns the caller of a token, or `None` if the token is not valid.
    pub fn caller(&self, token: &str) -> Option<Caller> {
        let digest = digest_of(token)?;
        let remembered = self.remembered.lock().get(&digest).cloned();
        let claims = match remembered {
            Some(claims) => claims,
            None => {
                let claims = self.verified(token)?;
                let mut remembered = self.remembered.lock();
                if remembered.len() >= REMEMBERED_MAX {
                    remembered.clear();
                }
                remembered.insert(digest, claims.clone());
                claims
            }
        };
        let has_ended = claims.ends.is_some_and(|ends| seconds_since_1970() >= ends);
        (!has_ended).then_some(Caller::new(claims.user, claims.revision))
    }

    fn verified(&self, token: &str) -> Option<Claims> {
        let (signed, signature) = token.rsplit_once('.')?;
        let (header, claims) = signed.split_once('.')?;
        let header: Value = decode(header)?;
        if header.get("alg")?.as_str()? != self.algorithm.name() {
            return None;
        }
        let signature = URL_SAFE_NO_PAD.decode(signature).ok()?;
        if !self.keys.verify(signed.as_bytes(), &signature) {
            return None;
        }
        let claims: Value = decode(claims)?;
        let not_before = read_time(&claims, "nbf")?;
        if not_before.is_some_and(|begins| seconds_since_1970() < begins) {
            return None;
        }
        Some(Claims {
            user: claims.get("username")?.as_str()?.into(),
            // As in etcd, which takes any number and drops its fraction.
            revision: claims.get("revision")?.as_f64()? as u64,
            ends: read_time(&claims, "exp")?,
        })
    }
}

/// Returns `None` if the claim is not a number, and `Some(None)` if it is absent.
fn read_time(claims: &Value, name: &str) -> Option<Option<f64>> {
    match claims.get(name) {
        None => Some(None),
        Some(value) => value.as_f64().map(Some),
    }
}

/// Returns true if `token` is a web token whose time is over. Does not verify it.
pub(super) fn has_expired(token: &str) -> bool {
    let claims = token.split('.').nth(1).and_then(decode);
    let ends = claims.and_then(|claims| claims.get("exp")?.as_f64());
    ends.is_some_and(|ends| seconds_since_1970() >= ends)
}

fn read(path: &Path) -> Result<KeyFile> {
    let content = kvd_base::settings_file::load(path)
        .map_err(|source| Error::Io { path: path.to_owned(), source })?;
    Ok(KeyFile { path: path.to_owned(), content })
}

fn decode(part: &str) -> Option<Value> {
    serde_json::from_slice(&URL_SAFE_NO_PAD.decode(part).ok()?).ok()
}

fn seconds_since_1970() -> f64 {
    unix_time().as_secs_f64()
}
