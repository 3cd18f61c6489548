//! The current users, roles and tokens of a member, and the identification of callers.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use arc_swap::{ArcSwap, Guard};
use kvd_api::error::WireError;
use kvd_api::pb::authpb;
use kvd_base::ids::LogIndex;
use kvd_mvcc::{Store, Table};
use prost::Message;
use tokio::sync::watch;

use super::caller::{Caller, Credentials};
use super::jwt::{self, Jwt, JwtSettings};
use super::password;
use super::simple::{Digest, SentToken, SimpleTokens, digest_of};
use super::view::View;
use crate::error::{Error, Result};

/// Key of [`Table::Auth`] for the flag that enables auth.
pub const ENABLED: &[u8] = b"authEnabled";
/// Key of [`Table::Auth`] for the auth revision.
pub const REVISION: &[u8] = b"authRevision";

/// The kind of tokens (`--auth-token`).
#[derive(Clone, Debug)]
pub enum TokenKind {
    /// No tokens. Only certificates identify users.
    None,
    /// Random strings that every member maps to a user in memory.
    Simple,
    Jwt(JwtSettings),
}

/// The authentication settings from the member's flags.
#[derive(Clone, Debug)]
pub struct Settings {
    pub tokens: TokenKind,
    /// Time without use after which a simple token expires (`--auth-token-ttl`).
    pub token_lifetime: Duration,
    /// Cost of hashing a password (`--bcrypt-cost`).
    pub bcrypt_cost: u32,
    /// Whether a client certificate's common name identifies a user (`--client-cert-auth`).
    pub by_certificate: bool,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings {
            tokens: TokenKind::Simple,
            token_lifetime: Duration::from_secs(300),
            bcrypt_cost: password::COST,
            by_certificate: false,
        }
    }
}

#[expect(clippy::large_enum_variant, reason = "a member has only one")]
enum Tokens {
    None,
    Simple(SimpleTokens),
    Jwt(Jwt),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unidentified {
    Invalid,
    /// The token was created by the Raft log entry at this index, which this member has not applied yet. The
    /// token may become valid once the member catches up.
    NotApplied(LogIndex),
}

/// The users, roles and tokens that this member knows.
pub struct Auth {
    enabled: AtomicBool,
    view: ArcSwap<View>,
    /// Incremented whenever users or roles change, which wakes the subscribers.
    changes: watch::Sender<u64>,
    tokens: Tokens,
    /// Tokens issued by the cluster being migrated from, which this cluster also accepts. Created on first
    /// use.
    adopted: OnceLock<SimpleTokens>,
    token_lifetime: Duration,
    by_certificate: bool,
}

impl Settings {
    /// Checks that the JWT key files, if any, can be loaded.
    pub fn check_keys(&self) -> Result<()> {
        if let TokenKind::Jwt(settings) = &self.tokens {
            Jwt::load(settings)?;
        }
        Ok(())
    }
}

impl Auth {
    /// Reads the users and roles from `store`, and loads the JWT keys if `settings` names any. Fails if a
    /// record cannot be decoded or the keys are unusable.
    pub fn restore(store: &Store, settings: &Settings) -> Result<Auth> {
        let tokens = match &settings.tokens {
            TokenKind::None => Tokens::None,
            TokenKind::Simple => Tokens::Simple(SimpleTokens::new(settings.token_lifetime)),
            TokenKind::Jwt(settings) => Tokens::Jwt(Jwt::load(settings)?),
        };
        let auth = Auth {
            enabled: AtomicBool::new(false),
            view: ArcSwap::default(),
            changes: watch::Sender::new(0),
            tokens,
            adopted: OnceLock::new(),
            token_lifetime: settings.token_lifetime,
            by_certificate: settings.by_certificate,
        };
        auth.reload(store)?;
        Ok(auth)
    }

    /// Replaces the users and roles with those in `store`. Invalidates the tokens of users who were deleted
    /// or whose password has changed.
    ///
    /// Fails with [`Error::Internal`] if a stored user or role cannot be decoded.
    pub(crate) fn reload(&self, store: &Store) -> Result<()> {
        let enabled = store.table_get(Table::Auth, ENABLED);
        let revision = store.table_get(Table::Auth, REVISION);
        let revision = match revision.as_deref().map(<[u8; 8]>::try_from) {
            Some(Ok(bytes)) => u64::from_be_bytes(bytes),
            Some(Err(_)) => {
                return Err(Error::Internal("the stored auth revision is damaged".into()));
            }
            None => 0,
        };
        let users = read_all::<authpb::User>(store, Table::AuthUsers, "user")?;
        let roles = read_all::<authpb::Role>(store, Table::AuthRoles, "role")?;
        let view = View::new(enabled.as_deref() == Some(&[1]), revision, users, roles);
        let old = self.login_view();
        if view.is_enabled() {
            for user in old.users() {
                let name = String::from_utf8_lossy(&user.record().name);
                let new = view.user(&name);
                if new.is_none_or(|new| new.record().password != user.record().password) {
                    self.forget_tokens_of(&name);
                }
            }
        } else {
            self.forget_tokens();
        }
        self.publish(view);
        Ok(())
    }

    /// Returns true if authentication is on. This is a single atomic load, because every request calls it.
    pub fn is_enabled(&self) -> bool {
        self.enabled.load(Ordering::Acquire)
    }

    pub fn view(&self) -> Guard<Arc<View>> {
        self.view.load()
    }

    /// Returns the users who may log in. These are normally the current users, but a standby that has locked
    /// its clients out admits its last known administrators.
    pub fn login_view(&self) -> Arc<View> {
        let view = self.view.load_full();
        view.last_admins().map_or(view, Arc::new)
    }

    /// Returns a counter that increases whenever users or roles change.
    pub fn generation(&self) -> u64 {
        *self.changes.borrow()
    }

    /// Returns a receiver that wakes whenever users or roles change.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }

    /// Makes `view` the current users and roles, and wakes the subscribers. Only the applier calls this.
    pub fn publish(&self, view: View) {
        let enabled = view.is_enabled();
        self.view.store(Arc::new(view));
        self.enabled.store(enabled, Ordering::Release);
        self.changes.send_modify(|generation| *generation += 1);
    }

    /// Resolves credentials to a user, or to `None` if the request carries none. `applied` is this member's
    /// last applied index, which distinguishes an invalid token from one that is too new.
    pub fn identify(
        &self,
        credentials: &Credentials,
        applied: LogIndex,
    ) -> Result<Option<Caller>, Unidentified> {
        let Some(token) = &credentials.token else {
            return Ok(credentials.common_name.clone().map(Caller::lasting));
        };
        if let Some(caller) = self.identify_adopted(token) {
            return Ok(Some(caller));
        }
        match &self.tokens {
            Tokens::None => Err(Unidentified::Invalid),
            Tokens::Jwt(jwt) => jwt.caller(token).map(Some).ok_or(Unidentified::Invalid),
            Tokens::Simple(tokens) => {
                // Read the auth revision before looking up the token. If users change in between, the caller
                // then carries the older revision, and permission checks reject it.
                let revision = self.view().revision();
                let token = SentToken::parse(token).ok_or(Unidentified::Invalid)?;
                match tokens.user(&token.digest, Instant::now()) {
                    Some(user) => Ok(Some(Caller::new(user, revision))),
                    None if token.index > applied => Err(Unidentified::NotApplied(token.index)),
                    None => Err(Unidentified::Invalid),
                }
            }
        }
    }

    /// Identifies the user of a token that was issued by the source cluster of a migration. Returns `None` if
    /// the token is unknown or has expired.
    fn identify_adopted(&self, token: &Arc<str>) -> Option<Caller> {
        let tokens = self.adopted.get()?;
        let revision = self.view().revision();
        let user = tokens.user(&digest_of(token)?, Instant::now())?;
        (!jwt::has_expired(token)).then(|| Caller {
            user,
            revision,
            adopted_token: Some(Arc::clone(token)),
        })
    }

    /// Returns true if a client certificate's common name is accepted as a user name (`--client-cert-auth`).
    pub fn by_certificate(&self) -> bool {
        self.by_certificate
    }

    /// Returns true if a new token must go through the log before it is valid, which simple tokens do and
    /// JWTs do not. As in etcd, fails with [`WireError::AuthFailed`] if tokens are disabled.
    pub fn tokens_are_replicated(&self) -> Result<bool, WireError> {
        match &self.tokens {
            Tokens::None => Err(WireError::AuthFailed),
            Tokens::Simple(_) => Ok(true),
            Tokens::Jwt(_) => Ok(false),
        }
    }

    /// Issues a JWT for `user`. Fails if this member does not use JWTs, or has no private key.
    pub fn sign(&self, user: &str, revision: u64) -> Result<String> {
        match &self.tokens {
            Tokens::Jwt(jwt) => jwt.sign(user, revision),
            Tokens::None | Tokens::Simple(_) => Err(WireError::AuthFailed.into()),
        }
    }

    /// Registers a simple token for `user`, given the hash of its secret. Expiry uses this member's clock,
    /// which is safe because no replicated state depends on it.
    pub(crate) fn assign_token(&self, digest: Digest, user: &str) {
        if let Tokens::Simple(tokens) = &self.tokens {
            tokens.assign(digest, self.view().shared_name(user), Instant::now());
        }
    }

    /// Accepts a token that was issued by the source cluster of a migration. It expires like a simple token.
    pub(crate) fn adopt_token(&self, digest: Digest, user: &str) {
        let tokens = self.adopted.get_or_init(|| SimpleTokens::new(self.token_lifetime));
        tokens.assign(digest, self.view().shared_name(user), Instant::now());
    }

    fn token_tables(&self) -> impl Iterator<Item = &SimpleTokens> {
        let simple = match &self.tokens {
            Tokens::Simple(tokens) => Some(tokens),
            Tokens::None | Tokens::Jwt(_) => None,
        };
        simple.into_iter().chain(self.adopted.get())
    }

    pub(crate) fn forget_tokens_of(&self, user: &str) {
        self.token_tables().for_each(|tokens| tokens.forget_user(user));
    }

    pub(crate) fn forget_tokens(&self) {
        self.token_tables().for_each(SimpleTokens::clear);
    }

    pub fn sweep(&self) {
        self.token_tables().for_each(|tokens| tokens.sweep(Instant::now()));
    }
}

impl From<Unidentified> for Error {
    fn from(_: Unidentified) -> Error {
        WireError::InvalidAuthToken.into()
    }
}

fn read_all<T: Message + Default>(store: &Store, table: Table, what: &str) -> Result<Vec<T>> {
    store
        .table_scan(table)
        .into_iter()
        .map(|(_, bytes)| T::decode(bytes))
        .collect::<Result<_, _>>()
        .map_err(|error| Error::Internal(format!("a stored {what} is damaged: {error}")))
}
