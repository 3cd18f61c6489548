//! JSON web tokens, signed and verified with the keys of `--auth-token=jwt,...`.
//!
//! A token contains its user, the auth revision at which it was issued, and its expiry time. Any change to
//! users or roles makes it outdated. Members store no tokens, so the public key is enough to verify one.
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

/// Number of verified tokens to cache, because checking a signature is slow.
const CACHED_MAX: usize = 4_096;

/// The value of `--auth-token=jwt,...`.
#[derive(Clone, Debug)]
pub struct JwtSettings {
    /// `sign-method`, such as `RS256`.
    pub sign_method: String,
    /// `pub-key`: the file with the key that verifies tokens.
    pub public_key: Option<PathBuf>,
    /// `priv-key`: the file with the key that signs tokens.
    pub private_key: Option<PathBuf>,
    /// `ttl`: how long a token is valid after it is issued.
    pub lifetime: Duration,
}

pub struct Jwt {
    algorithm: Algorithm,
    keys: Keys,
    lifetime: Duration,
    cached: Mutex<HashMap<Digest, Claims>>,
}

#[derive(Clone)]
struct Claims {
    user: Arc<str>,
    revision: u64,
    /// Expiry in seconds since 1970. `None` if the token never expires.
    expires_at: Option<f64>,
}

impl Jwt {
    /// Loads the key files named in `settings`.
    ///
    /// Fails if the signing method is unknown, or if the keys are missing, unreadable, unusable or
    /// mismatched.
    pub fn load(settings: &JwtSettings) -> Result<Jwt> {
        let algorithm = Algorithm::parse(&settings.sign_method)?;
        let private = settings.private_key.as_deref().map(read).transpose()?;
        let public = settings.public_key.as_deref().map(read).transpose()?;
        let keys = Keys::new(algorithm, private, public)?;
        Ok(Jwt { algorithm, keys, lifetime: settings.lifetime, cached: Mutex::default() })
    }

    /// Issues a token for `user` at the given auth revision. Fails if this member has no private key.
    pub fn sign(&self, user: &str, revision: u64) -> Result<String> {
        let header = json!({"alg": self.algorithm.name(), "typ": "JWT"});
        let expires_at = seconds_since_1970() + self.lifetime.as_secs_f64();
        // etcd writes the expiry in whole seconds.
        let claims =
            json!({"exp": expires_at.trunc() as i64, "revision": revision, "username": user});
        let mut token = URL_SAFE_NO_PAD.encode(header.to_string());
        token.push('.');
        token.push_str(&URL_SAFE_NO_PAD.encode(claims.to_string()));
        let signature = self.keys.sign(token.as_bytes())?;
        token.push('.');
        token.push_str(&URL_SAFE_NO_PAD.encode(signature));
        Ok(token)
    }

    /// Verifies a token and returns the user that it identifies, or `None` if the token is not valid.
    pub fn caller(&self, token: &str) -> Option<Caller> {
        let digest = digest_of(token)?;
        let cached = self.cached.lock().get(&digest).cloned();
        let claims = match cached {
            Some(claims) => claims,
            None => {
                let claims = self.verified(token)?;
                let mut cached = self.cached.lock();
                if cached.len() >= CACHED_MAX {
                    cached.clear();
                }
                cached.insert(digest, claims.clone());
                claims
            }
        };
        let is_expired =
            claims.expires_at.is_some_and(|expires_at| seconds_since_1970() >= expires_at);
        (!is_expired).then_some(Caller::new(claims.user, claims.revision))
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
            // Like etcd, accept any number and drop its fraction.
            revision: claims.get("revision")?.as_f64()? as u64,
            expires_at: read_time(&claims, "exp")?,
        })
    }
}

/// Reads the timestamp claim `name`. Returns `Some(None)` if it is absent, and `None` if it is not a number.
fn read_time(claims: &Value, name: &str) -> Option<Option<f64>> {
    match claims.get(name) {
        None => Some(None),
        Some(value) => value.as_f64().map(Some),
    }
}

/// Returns true if `token` is a JWT whose expiry time has passed. Does not verify the signature.
pub(super) fn has_expired(token: &str) -> bool {
    let claims = token.split('.').nth(1).and_then(decode);
    let expires_at = claims.and_then(|claims| claims.get("exp")?.as_f64());
    expires_at.is_some_and(|expires_at| seconds_since_1970() >= expires_at)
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
