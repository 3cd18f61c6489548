//! Hashes and compares passwords with bcrypt, on blocking threads.
//!
//! A hash takes tens of milliseconds of a core by design. At most one runs for each core, so
//! guessing passwords does not starve other work. Further ones wait, and clients take turns. A
//! connection with too many is refused.
//!
//! The time of an answer must not show if a user exists. So a password without a stored hash is
//! compared with a dummy hash, at the same cost.
//!
//! A client may give up before the answer and try again, and give up again. A correct password is
//! therefore remembered for the next try ([`Missed`]).
//!
//! Source: etcd `server/auth/store.go`, `CheckPassword`; `server/etcdserver/v3_server.go`,
//! `UserAdd`.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use aws_lc_rs::rand;
use kvd_state::auth::password::{BYTES_MAX, COST, hash};
use kvd_state::error::{Error, Result};
use parking_lot::Mutex;
use sha2::{Digest, Sha256};
use tokio::sync::oneshot;

use crate::admission::refusal::Overload;
use crate::admission::{ClientId, Turns};

/// Costs that bcrypt supports.
const COSTS: std::ops::RangeInclusive<u32> = 4..=31;
/// Most passwords of one connection that may wait.
const WAITING_MAX: usize = 1_024;

/// Time for which a correct password is remembered after its client gave up, and the most of them.
const MISSED_LIFETIME: Duration = Duration::from_secs(30);
const MISSED_MAX: usize = 1_024;

/// Correct passwords whose clients gave up before the answer.
struct Missed {
    /// A random salt, so that a digest is useless outside of this process.
    salt: [u8; 32],
    /// Oldest first.
    digests: Mutex<VecDeque<([u8; 32], Instant)>>,
}

impl Missed {
    fn new() -> Missed {
        let mut salt = [0; 32];
        // Without randomness no token can be made, and each login reports that.
        let _failed = rand::fill(&mut salt);
        Missed { salt, digests: Mutex::default() }
    }

    fn digest(&self, password: &str, hash: &[u8]) -> [u8; 32] {
        let parts = Sha256::new().chain_update(self.salt).chain_update(hash);
        parts.chain_update([0]).chain_update(password).finalize().into()
    }

    fn keep(&self, digest: [u8; 32]) {
        let mut digests = self.digests.lock();
        digests.push_back((digest, Instant::now()));
        if digests.len() > MISSED_MAX {
            digests.pop_front();
        }
    }

    /// Removes `digest`. Returns true if it was there.
    fn take(&self, digest: &[u8; 32]) -> bool {
        let mut digests = self.digests.lock();
        digests.retain(|(_, since)| since.elapsed() < MISSED_LIFETIME);
        let place = digests.iter().position(|(kept, _)| kept == digest);
        place.and_then(|place| digests.remove(place)).is_some()
    }
}

/// Hashes and compares passwords.
pub struct Passwords {
    cost: u32,
    places: Arc<Turns>,
    missed: Arc<Missed>,
}

impl Passwords {
    /// Uses `given_cost` for hashes, or the default if bcrypt does not support it, as in etcd.
    pub(crate) fn new(given_cost: u32) -> Passwords {
        let cost = if COSTS.contains(&given_cost) { given_cost } else { COST };
        if cost != given_cost {
            tracing::warn!(
                min_cost = COSTS.start(),
                max_cost = COSTS.end(),
                default_cost = COST,
                given_cost,
                "use default bcrypt cost instead of the invalid given cost"
            );
        }
        Passwords { cost, places: Turns::for_each_cpu(), missed: Arc::new(Missed::new()) }
    }

    /// Hashes a password for the log: bcrypt's text in base64.
    ///
    /// Errors: [`Error::Unknown`] for a password above 72 bytes; `too many requests`.
    pub async fn hash(&self, client: ClientId, password: String) -> Result<String> {
        if password.len() > BYTES_MAX {
            let text = "bcrypt: password length exceeds 72 bytes";
            return Err(Error::Unknown(text.into()));
        }
        let cost = self.cost;
        self.run(client, move || hash(&password, cost)).await?
    }

    /// Returns true if `password` matches `hash`. Takes as long without a hash.
    ///
    /// Errors: `too many requests`.
    pub async fn verify(
        &self,
        client: ClientId,
        password: String,
        hash: Option<bytes::Bytes>,
    ) -> Result<bool> {
        let stored = hash.and_then(|hash| String::from_utf8(hash.to_vec()).ok());
        // A user without a password has a value here that is not a hash.
        let stored = stored.filter(|hash| hash.starts_with("$2"));
        let Some(stored) = stored else {
            let nobody = nobody(self.cost);
            let _compared = self.run(client, move || bcrypt::verify(&password, &nobody)).await?;
            return Ok(false);
        };
        let missed = Arc::clone(&self.missed);
        let digest = missed.digest(&password, stored.as_bytes());
        if missed.take(&digest) {
            return Ok(true);
        }
        let (answer, answered) = oneshot::channel();
        self.run(client, move || {
            let matches = bcrypt::verify(&password, &stored).unwrap_or(false);
            if answer.send(matches).is_err() && matches {
                missed.keep(digest);
            }
        })
        .await?;
        answered.await.map_err(|_| Error::Internal("a password was not compared".into()))
    }

    async fn run<T: Send + 'static>(
        &self,
        client: ClientId,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T> {
        if self.places.waiting(client) >= WAITING_MAX {
            return Err(Overload::Passwords.into_error().into());
        }
        let turn = self.places.take(client, 1, 1).await;
        // The work goes on if the caller gives up, so it keeps its place until it is done.
        let done = tokio::task::spawn_blocking(move || {
            let _turn = turn;
            work()
        })
        .await;
        done.map_err(|error| Error::Internal(format!("a password was not hashed: {error}")))
    }
}

/// Returns a dummy hash that matches no password. It is well formed, so comparing costs the same.
fn nobody(cost: u32) -> String {
    format!("$2a${cost:02}${}", ".".repeat(53))
}

#[cfg(test)]
mod tests {
    use kvd_state::auth::password::decode;

    use super::*;

    const CHEAP: u32 = 4;

    async fn stored(passwords: &Passwords, password: &str) -> Option<bytes::Bytes> {
        let hashed = passwords.hash(ClientId::default(), password.into()).await.expect("hashed");
        decode(&hashed).map(Into::into)
    }

    #[tokio::test]
    async fn the_right_password_alone_matches() {
        let passwords = Passwords::new(CHEAP);
        let hash = stored(&passwords, "secret").await;
        let verify =
            |password: &str, hash| passwords.verify(ClientId::default(), password.into(), hash);
        assert!(verify("secret", hash.clone()).await.expect("compared"));
        assert!(!verify("Secret", hash).await.expect("compared"));
        assert!(!verify("", None).await.expect("compared"));
        // As in etcd, an empty password is one.
        let empty = stored(&passwords, "").await;
        assert!(verify("", empty).await.expect("compared"));
        assert!(!verify("", Some(bytes::Bytes::new())).await.expect("compared"));
    }

    #[tokio::test]
    async fn comparing_with_a_dummy_hash_costs_as_much() {
        // An error would return at once.
        assert!(matches!(bcrypt::verify("pw", &nobody(CHEAP)), Ok(false)));
    }

    #[tokio::test]
    async fn a_correct_password_is_remembered_after_its_client_gave_up() {
        let passwords = Passwords::new(CHEAP);
        let hash = stored(&passwords, "secret").await;
        passwords.places.resize(1);
        let is_missed = || !passwords.missed.digests.lock().is_empty();
        for (password, missed) in [("wrong", false), ("secret", true)] {
            // The first poll starts the work, then the client gives up. On a busy machine the work may
            // be done before the poll ends.
            loop {
                let mut verify =
                    Box::pin(passwords.verify(ClientId::default(), password.into(), hash.clone()));
                if futures_util::poll!(&mut verify).is_pending() {
                    break;
                }
            }
            // The work has its place until it is done.
            let done = passwords.places.take(ClientId::default(), 1, 1).await;
            assert_eq!(is_missed(), missed, "{password}");
            drop(done);
        }
        let next = passwords.verify(ClientId::default(), "secret".into(), hash).await;
        assert!(next.expect("compared") && !is_missed());
    }

    #[tokio::test]
    async fn long_passwords_are_refused_in_gos_words() {
        let passwords = Passwords::new(CHEAP);
        assert!(passwords.hash(ClientId::default(), "x".repeat(72)).await.is_ok());
        let error = passwords.hash(ClientId::default(), "x".repeat(73)).await.expect_err("refused");
        assert_eq!(error.to_string(), "bcrypt: password length exceeds 72 bytes");
    }

    #[tokio::test]
    async fn hashes_are_those_of_gos_bcrypt() {
        let passwords = Passwords::new(CHEAP);
        let hash = stored(&passwords, "pw").await.expect("a hash");
        assert!(hash.starts_with(b"$2a$04$"), "{hash:?}");
        assert_eq!(Passwords::new(3).cost, COST);
        assert_eq!(Passwords::new(32).cost, COST);
    }
}
