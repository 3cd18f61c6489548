//! Hashes and verifies passwords with bcrypt, and caches the verdicts.
//!
//! By design, one hash takes tens of milliseconds of CPU time, yet etcd's Go client logs in for every stream
//! that it opens. The member therefore remembers a keyed digest of each password that bcrypt has judged. The
//! digest covers the stored hash, so a changed password needs no invalidation.
//!
//! ```text
//! password ─► fair queue ─► an idle CPU ─► cache ─┬─ hit:  answered, and the CPU stays idle
//!                                                 └─ miss: bcrypt takes the CPU; the client's turn ends
//! ```
//!
//! **The cache is consulted only at the head of the queue.** Otherwise a caller could take the lack of a
//! quick answer for "wrong", cancel, and guess again. For the same reason, a miss occupies its CPU even if
//! the caller has gone. Each new guess thus costs a whole bcrypt.
//!
//! A password that the client's previous token vouches for is answered at the same place, like a hit.
//!
//! Rejections are cached too, so that clients which retry an outdated password occupy no CPU.
//!
//! The response time must not reveal whether a user exists, so a password without a stored hash is compared
//! with a dummy hash of the same cost.
//!
//! Source: etcd `server/auth/store.go`, `CheckPassword`; `server/etcdserver/v3_server.go`,
//! `UserAdd`.

use std::sync::Arc;
use std::time::{Duration, Instant};

use kvd_state::auth::password::{BYTES_MAX, COST, hash};
use kvd_state::error::{Error, Result};
use parking_lot::Mutex;
use quick_cache::unsync::Cache;
use sha2::{Digest as _, Sha256};
use tokio::sync::oneshot;

use super::ClientId;
use super::queue::{FairQueue, QueueId};
use super::refusal::Overload;
use crate::resources::pool;

const COSTS: std::ops::RangeInclusive<u32> = 4..=31;
/// How many password checks of one connection may be queued before further ones are refused.
const WAITING_MAX: usize = 1_024;
/// Capacities of the two caches. They are separate, so that guesses cannot evict correct passwords.
const ACCEPTED_MAX: usize = 65_536;
const REJECTED_MAX: usize = 4_096;

/// The keyed SHA-256 of a user's name, the stored hash and a password.
type Digest = [u8; 32];

/// The result of a password check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PasswordCheck {
    Accepted,
    /// A login waits for `delay` before it fails. The delay replaces the time that the cache has saved, so
    /// that a client without a backoff does not retry any faster.
    Rejected {
        delay: Duration,
    },
}

enum Job {
    Hash {
        password: String,
        cost: u32,
        reply: oneshot::Sender<Result<String>>,
    },
    Verify {
        password: Vec<u8>,
        hash: String,
        digest: Digest,
        /// True if the client's previous token proves the password correct.
        is_vouched_for: bool,
        reply: oneshot::Sender<PasswordCheck>,
    },
}

/// The passwords that bcrypt has judged.
struct VerdictCache {
    accepted: Cache<Digest, ()>,
    rejected: Cache<Digest, ()>,
    /// The shortest time that bcrypt has taken to reject a password.
    rejection_time: Duration,
}

impl VerdictCache {
    fn get(&self, digest: &Digest) -> Option<PasswordCheck> {
        if self.accepted.get(digest).is_some() {
            return Some(PasswordCheck::Accepted);
        }
        self.rejected.get(digest).map(|()| PasswordCheck::Rejected { delay: self.rejection_time })
    }

    /// Returns `job` if it needs bcrypt. Otherwise answers it, or discards it if its caller has gone.
    fn settle(&self, job: Job) -> Option<Job> {
        match job {
            Job::Hash { reply, .. } if reply.is_closed() => None,
            Job::Verify { reply, .. } if reply.is_closed() => None,
            Job::Hash { .. } => Some(job),
            Job::Verify { password, hash, digest, is_vouched_for, reply } => {
                let known = is_vouched_for.then_some(PasswordCheck::Accepted);
                let Some(check) = known.or_else(|| self.get(&digest)) else {
                    return Some(Job::Verify { password, hash, digest, is_vouched_for, reply });
                };
                let _gone = reply.send(check);
                None
            }
        }
    }
}

/// Assigns jobs to CPUs. While a CPU is idle, the queue is empty.
struct Scheduler {
    idle_cpus: usize,
    queue: FairQueue<Job>,
    cache: VerdictCache,
}

impl Scheduler {
    /// Returns the next job that needs bcrypt, and reserves a CPU for it. Answers the cache hits before it.
    fn next_job(&mut self) -> Option<Job> {
        if self.idle_cpus == 0 {
            return None;
        }
        let job = self.queue.pop_unsettled(|job| self.cache.settle(job))?;
        self.idle_cpus -= 1;
        Some(job)
    }
}

/// Hashes and verifies passwords, running at most one bcrypt operation per CPU at a time.
pub struct Passwords {
    cost: u32,
    /// A random key, so that the digests are useless outside of this process.
    key: [u8; 32],
    scheduler: Arc<Mutex<Scheduler>>,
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
        let scheduler = Scheduler {
            idle_cpus: pool::PASSWORDS.threads_max(),
            queue: FairQueue::new(),
            cache: VerdictCache {
                accepted: Cache::new(ACCEPTED_MAX),
                rejected: Cache::new(REJECTED_MAX),
                rejection_time: Duration::MAX,
            },
        };
        Passwords { cost, key: rand::random(), scheduler: Arc::new(Mutex::new(scheduler)) }
    }

    /// Returns the base64-encoded bcrypt hash that is written to the log. Fails if the password exceeds 72
    /// bytes, or if too many of the connection's passwords are queued.
    pub async fn hash(&self, client: ClientId, password: String) -> Result<String> {
        if password.len() > BYTES_MAX {
            let text = "bcrypt: password length exceeds 72 bytes";
            return Err(Error::Unknown(text.into()));
        }
        self.submit(client, |reply| Job::Hash { password, cost: self.cost, reply }).await?
    }

    /// Compares `password` with the stored `hash` of `user`. Takes just as long without a hash, to hide
    /// whether the user exists. Fails if too many of the connection's passwords are queued.
    pub async fn verify(
        &self,
        client: ClientId,
        user: &str,
        password: &str,
        hash: Option<&[u8]>,
    ) -> Result<PasswordCheck> {
        self.verify_with_proof(client, user, password, hash, || false).await
    }

    /// Like [`Passwords::verify`], but skips bcrypt if `proves_correct` returns true.
    pub async fn verify_with_proof(
        &self,
        client: ClientId,
        user: &str,
        password: &str,
        hash: Option<&[u8]>,
        proves_correct: impl FnOnce() -> bool,
    ) -> Result<PasswordCheck> {
        let is_vouched_for = proves_correct();
        let hash = hash
            .and_then(|hash| str::from_utf8(hash).ok())
            // For a user without a password, the stored value is not a bcrypt hash.
            .filter(|hash| hash.starts_with("$2"))
            .map_or_else(|| dummy_hash(self.cost), str::to_owned);
        // bcrypt ignores the rest.
        let password: Vec<u8> = password.bytes().take(BYTES_MAX).collect();
        // Without the name, unknown users would share their cache entries, which would tell them apart.
        let mut hasher = Sha256::new_with_prefix(self.key);
        for part in [user.as_bytes(), hash.as_bytes(), &password] {
            hasher.update(part.len().to_le_bytes());
            hasher.update(part);
        }
        let digest = hasher.finalize().into();
        self.submit(client, |reply| Job::Verify { password, hash, digest, is_vouched_for, reply })
            .await
    }

    async fn submit<T>(
        &self,
        client: ClientId,
        job: impl FnOnce(oneshot::Sender<T>) -> Job,
    ) -> Result<T> {
        let (sender, receiver) = oneshot::channel();
        let next_job = {
            let mut scheduler = self.scheduler.lock();
            if scheduler.queue.length(client) >= WAITING_MAX {
                return Err(Overload::Passwords.into_error().into());
            }
            scheduler.queue.push(QueueId::Connection(client), 1, job(sender));
            scheduler.next_job()
        };
        if let Some(job) = next_job {
            let scheduler = Arc::clone(&self.scheduler);
            pool::PASSWORDS.spawn(Box::new(move || run_jobs(&scheduler, job)));
        }
        receiver.await.map_err(|_| Error::Internal("hashing the password did not finish".into()))
    }
}

/// Runs `first` on the CPU that was reserved for it, and then further jobs until the queue is empty.
fn run_jobs(scheduler: &Mutex<Scheduler>, first: Job) {
    let mut next_job = Some(first);
    while let Some(job) = next_job {
        match job {
            Job::Hash { password, cost, reply } => {
                let _gone = reply.send(hash(&password, cost));
            }
            Job::Verify { password, hash, digest, reply, .. } => {
                let start = Instant::now();
                let matches = bcrypt::verify(password, &hash).unwrap_or(false);
                let cache = &mut scheduler.lock().cache;
                let check = if matches {
                    cache.accepted.insert(digest, ());
                    PasswordCheck::Accepted
                } else {
                    cache.rejected.insert(digest, ());
                    cache.rejection_time = cache.rejection_time.min(start.elapsed());
                    PasswordCheck::Rejected { delay: Duration::ZERO }
                };
                let _gone = reply.send(check);
            }
        }
        let mut scheduler = scheduler.lock();
        scheduler.idle_cpus += 1;
        next_job = scheduler.next_job();
    }
}

/// Returns a dummy hash that matches no password. It is well formed, so comparing costs the same.
fn dummy_hash(cost: u32) -> String {
    format!("$2a${cost:02}${}", ".".repeat(53))
}

#[cfg(test)]
mod tests {
    use futures_util::{FutureExt, poll};
    use kvd_state::auth::password::decode;

    use super::*;

    const CHEAP: u32 = 4;
    const REJECTED_BY_BCRYPT: PasswordCheck = PasswordCheck::Rejected { delay: Duration::ZERO };

    async fn stored(passwords: &Passwords, password: &str) -> Option<Vec<u8>> {
        decode(&passwords.hash(ClientId::default(), password.into()).await.expect("hashed"))
    }

    async fn check(passwords: &Passwords, password: &str, hash: Option<&[u8]>) -> PasswordCheck {
        passwords.verify(ClientId::default(), "alice", password, hash).await.expect("compared")
    }

    #[tokio::test]
    async fn the_right_password_alone_matches() {
        let passwords = Passwords::new(CHEAP);
        let secret = stored(&passwords, "secret").await;
        // As in etcd, the empty string is a valid password.
        let empty = stored(&passwords, "").await;
        let cases = [
            ("secret", secret.as_deref(), true),
            ("Secret", secret.as_deref(), false),
            ("secret", empty.as_deref(), false),
            ("secret", None, false),
            ("", empty.as_deref(), true),
            ("", None, false),
            ("", Some(b""), false),
        ];
        // The cache answers the second round.
        for (password, hash, matches) in cases.repeat(2) {
            let check = check(&passwords, password, hash).await;
            assert_eq!(check == PasswordCheck::Accepted, matches, "{password:?} {hash:?}");
        }
    }

    #[tokio::test]
    async fn a_repeated_rejection_is_delayed_alike_for_known_and_unknown_users() {
        let passwords = Passwords::new(CHEAP);
        let hash = stored(&passwords, "secret").await;
        for (user, hash) in [("alice", hash.as_deref()), ("nobody", None), ("no one", None)] {
            let first = passwords.verify(ClientId::default(), user, "old", hash).await;
            assert_eq!(first.expect("compared"), REJECTED_BY_BCRYPT, "{user}");
            let second = passwords.verify(ClientId::default(), user, "old", hash).await;
            assert!(matches!(second, Ok(PasswordCheck::Rejected { delay }) if !delay.is_zero()));
        }
    }

    #[tokio::test]
    async fn comparing_with_a_dummy_hash_costs_as_much() {
        // The dummy hash must be well formed, because bcrypt would reject a malformed one without any work.
        assert!(matches!(bcrypt::verify("pw", &dummy_hash(CHEAP)), Ok(false)));
    }

    #[tokio::test]
    async fn the_cache_answers_only_while_a_cpu_is_idle() {
        let passwords = Passwords::new(CHEAP);
        let hash = decode(&hash("secret", CHEAP).expect("hashed"));
        // The test stands in for the only CPU.
        passwords.scheduler.lock().idle_cpus = 0;
        let mut logins = [(); 3].map(|()| check(&passwords, "secret", hash.as_deref()).boxed());
        for login in &mut logins {
            assert!(poll!(login).is_pending());
        }
        passwords.scheduler.lock().idle_cpus = 1;
        let job = passwords.scheduler.lock().next_job().expect("a miss");
        let [abandoned, others @ ..] = logins;
        drop(abandoned);
        run_jobs(&passwords.scheduler, job);
        assert_eq!(others.map(FutureExt::now_or_never), [Some(PasswordCheck::Accepted); 2]);

        for (idle_cpus, expected) in [(1, Some(PasswordCheck::Accepted)), (0, None)] {
            passwords.scheduler.lock().idle_cpus = idle_cpus;
            assert_eq!(check(&passwords, "secret", hash.as_deref()).now_or_never(), expected);
        }
    }

    #[tokio::test]
    async fn a_proof_replaces_bcrypt_but_only_while_a_cpu_is_idle() {
        let passwords = Passwords::new(CHEAP);
        for (idle_cpus, expected) in [(1, Some(PasswordCheck::Accepted)), (0, None)] {
            passwords.scheduler.lock().idle_cpus = idle_cpus;
            let check =
                passwords.verify_with_proof(ClientId::default(), "alice", "", None, || true);
            assert_eq!(check.now_or_never().map(|check| check.expect("queued")), expected);
        }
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
