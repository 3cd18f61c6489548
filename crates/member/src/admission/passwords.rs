//! Hashes and compares passwords with bcrypt, on blocking threads.
//!
//! By design, one hash takes tens of milliseconds of CPU time. At most one runs per CPU, so password guessing
//! cannot starve other work. The rest wait in a fair queue, and a connection with too many waiting is
//! refused.
//!
//! The response time must not reveal whether a user exists, so a password without a stored hash is compared
//! with a dummy hash of the same cost.
//!
//! On a busy member, a client may time out before the comparison finishes, on every retry. A correct password
//! is therefore remembered for the next attempt ([`AbandonedLogins`]).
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
use crate::admission::{ClientId, FairSemaphore};

const COSTS: std::ops::RangeInclusive<u32> = 4..=31;
/// How many password checks of one connection may be queued before further ones are refused.
const WAITING_MAX: usize = 1_024;

/// If a client times out while its correct password is being checked, the result is kept this long for its
/// retry. At most `ABANDONED_MAX` results are kept.
const ABANDONED_LIFETIME: Duration = Duration::from_secs(30);
const ABANDONED_MAX: usize = 1_024;

/// Remembers hashes of correct passwords whose clients timed out during the slow bcrypt check, so that a
/// retried login succeeds at once.
struct AbandonedLogins {
    /// A random salt, so that the remembered password hashes are useless outside of this process.
    salt: [u8; 32],
    /// The salted SHA-256 hash of each remembered password and when it was added, oldest first.
    digests: Mutex<VecDeque<([u8; 32], Instant)>>,
}

impl AbandonedLogins {
    fn new() -> AbandonedLogins {
        let mut salt = [0; 32];
        // The error can be ignored: without system randomness no token can be issued either, so every login
        // fails and reports it.
        let _failed = rand::fill(&mut salt);
        AbandonedLogins { salt, digests: Mutex::default() }
    }

    fn digest(&self, password: &str, hash: &[u8]) -> [u8; 32] {
        Sha256::new()
            .chain_update(self.salt)
            .chain_update(hash)
            .chain_update([0])
            .chain_update(password)
            .finalize()
            .into()
    }

    fn keep(&self, digest: [u8; 32]) {
        let mut digests = self.digests.lock();
        digests.push_back((digest, Instant::now()));
        if digests.len() > ABANDONED_MAX {
            digests.pop_front();
        }
    }

    fn take(&self, digest: &[u8; 32]) -> bool {
        let mut digests = self.digests.lock();
        digests.retain(|(_, since)| since.elapsed() < ABANDONED_LIFETIME);
        let position = digests.iter().position(|(kept, _)| kept == digest);
        position.and_then(|position| digests.remove(position)).is_some()
    }
}

/// Hashes and verifies passwords with bcrypt, running at most one bcrypt operation per CPU at a time.
pub struct Passwords {
    cost: u32,
    semaphore: Arc<FairSemaphore>,
    abandoned: Arc<AbandonedLogins>,
}

impl Passwords {
    /// Uses `given_cost` as the bcrypt cost. As in etcd, an out-of-range cost is replaced by the default.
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
        Passwords {
            cost,
            semaphore: FairSemaphore::for_each_cpu(),
            abandoned: Arc::new(AbandonedLogins::new()),
        }
    }

    /// Returns the base64-encoded bcrypt hash that is written to the log. Fails if the password exceeds 72
    /// bytes, or if too many of the connection's passwords are queued.
    pub async fn hash(&self, client: ClientId, password: String) -> Result<String> {
        if password.len() > BYTES_MAX {
            let text = "bcrypt: password length exceeds 72 bytes";
            return Err(Error::Unknown(text.into()));
        }
        let cost = self.cost;
        self.run(client, move || hash(&password, cost)).await?
    }

    /// Returns true if `password` matches `hash`. Takes just as long without a hash, to hide whether the user
    /// exists. Fails if too many of the connection's passwords are queued.
    pub async fn verify(
        &self,
        client: ClientId,
        password: String,
        hash: Option<bytes::Bytes>,
    ) -> Result<bool> {
        let stored = hash.and_then(|hash| String::from_utf8(hash.to_vec()).ok());
        // For a user without a password, the stored value is not a bcrypt hash.
        let stored = stored.filter(|hash| hash.starts_with("$2"));
        let Some(stored) = stored else {
            let dummy_hash = dummy_hash(self.cost);
            let _compared =
                self.run(client, move || bcrypt::verify(&password, &dummy_hash)).await?;
            return Ok(false);
        };
        let abandoned = Arc::clone(&self.abandoned);
        let digest = abandoned.digest(&password, stored.as_bytes());
        if abandoned.take(&digest) {
            return Ok(true);
        }
        let (sender, receiver) = oneshot::channel();
        self.run(client, move || {
            let matches = bcrypt::verify(&password, &stored).unwrap_or(false);
            if sender.send(matches).is_err() && matches {
                abandoned.keep(digest);
            }
        })
        .await?;
        receiver.await.map_err(|_| Error::Internal("the password check did not finish".into()))
    }

    async fn run<T: Send + 'static>(
        &self,
        client: ClientId,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T> {
        if self.semaphore.waiting(client) >= WAITING_MAX {
            return Err(Overload::Passwords.into_error().into());
        }
        let permit = self.semaphore.acquire(client, 1, 1).await;
        // Move the permit into the closure, because bcrypt keeps using a CPU even if the caller gives up.
        let done = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            work()
        })
        .await;
        done.map_err(|error| {
            Error::Internal(format!("hashing the password did not finish: {error}"))
        })
    }
}

/// Returns a dummy hash that matches no password. It is well formed, so comparing costs the same.
fn dummy_hash(cost: u32) -> String {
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
        // As in etcd, the empty string is a valid password.
        let empty = stored(&passwords, "").await;
        assert!(verify("", empty).await.expect("compared"));
        assert!(!verify("", Some(bytes::Bytes::new())).await.expect("compared"));
    }

    #[tokio::test]
    async fn comparing_with_a_dummy_hash_costs_as_much() {
        // The dummy hash must be well formed, because bcrypt would reject a malformed one without any work.
        assert!(matches!(bcrypt::verify("pw", &dummy_hash(CHEAP)), Ok(false)));
    }

    #[tokio::test]
    async fn a_correct_password_is_remembered_after_its_client_gave_up() {
        let passwords = Passwords::new(CHEAP);
        let hash = stored(&passwords, "secret").await;
        passwords.semaphore.resize(1);
        let is_missed = || !passwords.abandoned.digests.lock().is_empty();
        for (password, abandoned) in [("wrong", false), ("secret", true)] {
            // The first poll starts the work, then the client gives up. On a busy machine the work may
            // be done before the poll ends.
            loop {
                let mut verify =
                    Box::pin(passwords.verify(ClientId::default(), password.into(), hash.clone()));
                if futures_util::poll!(&mut verify).is_pending() {
                    break;
                }
            }
            // The abandoned comparison holds its permit until it is done.
            let done = passwords.semaphore.acquire(ClientId::default(), 1, 1).await;
            assert_eq!(is_missed(), abandoned, "{password}");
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
