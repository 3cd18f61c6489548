//! Simple tokens: random strings that each member maps to a user.
//!
//! A token is `SECRET_INDEX`: 16 random letters, and the index of the log entry that created it. A member
//! that has not applied that entry yet waits for it. The log and the members store only the SHA-256 of the
//! secret, so neither files nor memory reveal a token.
//!
//! A token expires when it has not been used for its lifetime, by the clock of each member. It also
//! ends when the user's password changes, the user is deleted or auth is disabled.
//!
//! The table is bounded, because a client may log in for every request. When it is full, the users with the
//! most tokens lose their least recently used ones. Like expiry, that is each member's own decision, and
//! never changes the result of a log entry.
//!
//! Differs from etcd: etcd replicates and stores the tokens themselves, and has no bound.
//!
//! Source: etcd `server/auth/simple_token.go`.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use aws_lc_rs::digest::{SHA256, SHA256_OUTPUT_LEN, digest};
use aws_lc_rs::rand::{SecureRandom, SystemRandom};
use kvd_base::ids::LogIndex;
use kvd_base::log_limit::LogLimit;
use parking_lot::Mutex;

use crate::error::{Error, Result};

const LETTERS: &[u8; 52] = b"abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ";
/// Number of random letters in a token.
const SECRET_LETTERS: usize = 16;
/// Number of separately locked parts of the token table, so that concurrent requests seldom contend.
const SHARDS: usize = 64;
/// Most tokens in one shard, which makes about 200,000 in all. A Go client uses three at a time.
const SHARD_TOKENS_MAX: usize = 3_200;
/// Tokens that remain in a shard after an eviction. Evicting many at once pays for sorting the shard.
const SHARD_TOKENS_KEPT: usize = 2_800;

/// The SHA-256 of a login token's random part. Members keep this hash instead of the token.
pub type Digest = [u8; SHA256_OUTPUT_LEN];

struct Token {
    user: Arc<str>,
    expires_at: Instant,
}

/// Maps each simple token (a random string issued at login) to its user, in this member's memory.
pub struct SimpleTokens {
    lifetime: Duration,
    shards: [Mutex<HashMap<Digest, Token>>; SHARDS],
}

/// A token received from a client, parsed but not yet validated.
pub struct SentToken {
    /// The index of the log entry that created the token.
    pub index: LogIndex,
    /// The SHA-256 of the token's random part, by which it is looked up.
    pub digest: Digest,
}

impl SimpleTokens {
    /// Creates an empty token table. A token expires once it has been unused for `lifetime`.
    pub fn new(lifetime: Duration) -> SimpleTokens {
        SimpleTokens { lifetime, shards: std::array::from_fn(|_| Mutex::default()) }
    }

    /// Registers a new token for `user`, valid for one lifetime from `now`.
    pub fn assign(&self, digest: Digest, user: Arc<str>, now: Instant) {
        let mut shard = self.shard(&digest).lock();
        if shard.len() >= SHARD_TOKENS_MAX {
            evict(&mut shard);
        }
        shard.insert(digest, Token { user, expires_at: now + self.lifetime });
    }

    /// Returns the user of a token and extends its life. Returns `None` if it is unknown or
    /// expired.
    pub fn user(&self, digest: &Digest, now: Instant) -> Option<Arc<str>> {
        let mut shard = self.shard(digest).lock();
        let token_state = shard.get_mut(digest)?;
        if token_state.expires_at < now {
            shard.remove(digest);
            return None;
        }
        token_state.expires_at = now + self.lifetime;
        Some(Arc::clone(&token_state.user))
    }

    pub fn forget_user(&self, user: &str) {
        for shard in &self.shards {
            shard.lock().retain(|_, token| &*token.user != user);
        }
    }

    pub fn clear(&self) {
        for shard in &self.shards {
            shard.lock().clear();
        }
    }

    /// Frees the tokens that have expired by `now`.
    pub fn sweep(&self, now: Instant) {
        for shard in &self.shards {
            let mut shard = shard.lock();
            shard.retain(|_, token| token.expires_at >= now);
            shard.shrink_to_fit();
        }
    }

    pub fn len(&self) -> usize {
        self.shards.iter().map(|shard| shard.lock().len()).sum()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    fn shard(&self, digest: &Digest) -> &Mutex<HashMap<Digest, Token>> {
        &self.shards[usize::from(digest[0]) % SHARDS]
    }
}

/// Keeps each user's most recently used token, then each user's second one, and so on, until
/// [`SHARD_TOKENS_KEPT`] are kept.
fn evict(shard: &mut HashMap<Digest, Token>) {
    static LOG_LIMIT: LogLimit = LogLimit::one_a_minute();
    let mut tokens: Vec<_> = shard.drain().collect();
    tokens.sort_unstable_by_key(|(_, token)| Reverse(token.expires_at));
    let mut counts: HashMap<Arc<str>, usize> = HashMap::new();
    let mut ranking = Vec::with_capacity(tokens.len());
    for (digest, token) in tokens {
        let rank = counts.entry(Arc::clone(&token.user)).or_default();
        *rank += 1;
        ranking.push((*rank, (digest, token)));
    }
    ranking.sort_by_key(|(rank, _)| *rank);
    if let Some((_, (_, token))) = ranking.last()
        && LOG_LIMIT.allows("")
    {
        tracing::warn!(
            user = &*token.user,
            remedy = "make this user's clients reuse their tokens, or lower --auth-token-ttl",
            "too many tokens: dropping the least recently used ones"
        );
    }
    shard.extend(ranking.into_iter().take(SHARD_TOKENS_KEPT).map(|(_, entry)| entry));
}

impl SentToken {
    /// Parses a token in either form of [`format_token`]. Returns `None` if `text` has any other form.
    pub fn parse(text: &str) -> Option<SentToken> {
        let (secret, index) = text.split_once(['_', '.'])?;
        let digest = digest_of(secret)?;
        Some(SentToken { index: LogIndex(index.parse().ok()?), digest })
    }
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

    fn hashed(secret: &str) -> Digest {
        SentToken::parse(&format!("{secret}.7")).expect("a token").digest
    }

    #[test]
    fn secrets_are_letters_and_differ() {
        let one = new_secret().expect("random");
        let two = new_secret().expect("random");
        assert_ne!(one, two);
        assert_eq!(one.len(), SECRET_LETTERS);
        assert!(one.bytes().all(|byte| byte.is_ascii_alphabetic()));
    }

    #[test]
    fn a_token_lasts_from_its_last_use() {
        let tokens = SimpleTokens::new(Duration::from_secs(10));
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        tokens.assign(digest_of("abc").expect("a digest"), "alice".into(), start);
        assert_eq!(tokens.user(&hashed("abc"), at(9)).as_deref(), Some("alice"));
        assert_eq!(tokens.user(&hashed("abc"), at(18)).as_deref(), Some("alice"));
        assert_eq!(tokens.user(&hashed("abc"), at(29)), None);
        assert!(tokens.is_empty());
    }

    #[test]
    fn a_flood_of_logins_evicts_only_its_own_users_unused_tokens() {
        let tokens = SimpleTokens::new(Duration::from_secs(3_600));
        let mut now = Instant::now();
        let fleet: Vec<_> = (0..30_000).map(|number| hashed(&format!("fleet{number}"))).collect();
        fleet.iter().for_each(|digest| tokens.assign(*digest, "app".into(), now));
        tokens.assign(hashed("quiet"), "quiet".into(), now);
        for number in 1..=300_000 {
            now += Duration::from_millis(1);
            tokens.assign(hashed(&number.to_string()), "app".into(), now);
            if number % 100_000 == 0 {
                assert!(fleet.iter().all(|digest| tokens.user(digest, now).is_some()));
            }
        }
        assert!(tokens.len() <= SHARDS * SHARD_TOKENS_MAX);
        assert_eq!(tokens.user(&hashed("1"), now), None);
        assert_eq!(tokens.user(&hashed("300000"), now).as_deref(), Some("app"));
        assert_eq!(tokens.user(&hashed("quiet"), now).as_deref(), Some("quiet"));
    }

    #[test]
    fn tokens_go_with_their_user() {
        let tokens = SimpleTokens::new(Duration::from_secs(10));
        let now = Instant::now();
        for (secret, user) in [("a", "alice"), ("b", "bob"), ("c", "alice")] {
            tokens.assign(digest_of(secret).expect("a digest"), user.into(), now);
        }
        tokens.forget_user("alice");
        assert_eq!(tokens.len(), 1);
        assert_eq!(tokens.user(&hashed("b"), now).as_deref(), Some("bob"));
        tokens.sweep(now + Duration::from_secs(11));
        assert!(tokens.is_empty());
    }

    #[test]
    fn malformed_tokens_are_refused() {
        for text in ["", "abc", "abc.", "abc.x", "abc.1.2", "abc.-1"] {
            assert!(SentToken::parse(text).is_none(), "{text:?}");
        }
        assert_eq!(SentToken::parse("abc.12").expect("a token").index, LogIndex(12));
    }
}
