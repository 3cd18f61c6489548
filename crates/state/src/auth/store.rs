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
    /// Random texts that members map to users.
    Simple,
    /// JSON web tokens.
    Jwt(JwtSettings),
}

/// Settings of auth.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The kind of tokens.
    pub tokens: TokenKind,
    /// Time without use after which a simple token expires (`--auth-token-ttl`).
    pub token_lifetime: Duration,
    /// Cost of hashing a password (`--bcrypt-cost`).
    pub bcrypt_cost: u32,
    /// Takes the common name of a certificate for a user (`--client-cert-auth`).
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

/// The reason why a caller could not be identified.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unidentified {
    /// The token is not valid.
    Invalid,
    /// Members know the token from this log index on, and this member has not applied it.
    NotApplied(LogIndex),
}

/// The users, roles and tokens that this member knows.
pub struct Auth {
    enabled: AtomicBool,
    view: ArcSwap<View>,
    /// Number of the current view. Subscribers see each change.
    changes: watch::Sender<u64>,
    tokens: Tokens,
    /// Tokens of any kind that the cluster that this one follows has made. Unset in most clusters.
    adopted: OnceLock<SimpleTokens>,
    token_lifetime: Duration,
    by_certificate: bool,
}

impl Settings {
    /// Checks that the keys for tokens can be used.
    ///
    /// Errors: those of [`Jwt::load`].
    pub fn check_keys(&self) -> Result<()> {
        if let TokenKind::Jwt(settings) = &self.tokens {
            Jwt::load(settings)?;
        }
        Ok(())
    }
}

impl Auth {
    /// Reads the users and roles from `store`, and the keys that `settings` names.
    ///
    /// Errors: [`Error::Internal`] if a stored user or role cannot be decoded; those of
    /// [`Jwt::load`].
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

    /// Replaces users and roles by those in `store`. Drops the tokens of users that are gone or
    /// have another password.
    ///
    /// Errors: [`Error::Internal`] if a stored user or role cannot be decoded.
    pub(crate) fn reload(&self, store: &Store) -> Result<()> {
        let enabled = store.table_get(Table::Auth, ENABLED);
        let revision = store.table_get(Table::Auth, REVISION);
        let revision = match revision.as_deref().map(<[u8; 8]>::try_from) {
            Some(Ok(bytes)) => u64::from_be_bytes(bytes),
            Some(Err(_)) => return Err(Error::Internal("the auth revision is damaged".into())),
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

    /// Returns true if auth is enabled. Every request calls this.
    pub fn is_enabled(&self) -> bool {
        self.enabled.load(Ordering::Acquire)
    }

    /// Returns the current users and roles.
    pub fn view(&self) -> Guard<Arc<View>> {
        self.view.load()
    }

    /// Returns the users who may log in: the current ones, or the last known administrators of a locked copy.
    pub fn login_view(&self) -> Arc<View> {
        let view = self.view.load_full();
        view.last_admins().map_or(view, Arc::new)
    }

    /// Returns the number of the current view.
    pub fn generation(&self) -> u64 {
        *self.changes.borrow()
    }

    /// Subscribes to new views.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }

    /// Publishes a new view. Only the applier calls this.
    pub fn publish(&self, view: View) {
        let enabled = view.is_enabled();
        self.view.store(Arc::new(view));
        self.enabled.store(enabled, Ordering::Release);
        self.changes.send_modify(|generation| *generation += 1);
    }

    /// Resolves credentials to a user. Returns `None` if the request carries none.
    ///
    /// Errors: [`Unidentified`].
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
                // The revision is read first, so a change in between makes the caller outdated.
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

    /// Returns the caller of an adopted token, or `None` if it is none or has expired.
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

    /// Returns true if the common name of a certificate counts as a user.
    pub fn by_certificate(&self) -> bool {
        self.by_certificate
    }

    /// Returns true if a new token must be replicated before it is valid.
    ///
    /// Errors: [`WireError::AuthFailed`] if tokens are disabled, as in etcd.
    pub fn tokens_are_replicated(&self) -> Result<bool, WireError> {
        match &self.tokens {
            Tokens::None => Err(WireError::AuthFailed),
            Tokens::Simple(_) => Ok(true),
            Tokens::Jwt(_) => Ok(false),
        }
    }

    /// Makes a token that needs no replication.
    ///
    /// Errors: those of signing.
    pub fn sign(&self, user: &str, revision: u64) -> Result<String> {
        match &self.tokens {
            Tokens::Jwt(jwt) => jwt.sign(user, revision),
            Tokens::None | Tokens::Simple(_) => Err(WireError::AuthFailed.into()),
        }
    }

    /// Adds a simple token. It expires by this member's clock, and nothing replicated depends on
    /// that.
    pub(crate) fn assign_token(&self, digest: Digest, user: &str) {
        if let Tokens::Simple(tokens) = &self.tokens {
            tokens.assign(digest, user, Instant::now());
        }
    }

    /// Adds a token of the cluster that this one follows. It expires like a simple one.
    pub(crate) fn adopt_token(&self, digest: Digest, user: &str) {
        let tokens = self.adopted.get_or_init(|| SimpleTokens::new(self.token_lifetime));
        tokens.assign(digest, user, Instant::now());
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

    /// Removes expired tokens.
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
    let stored = store.table_scan(table);
    let read = stored.into_iter().map(|(_, bytes)| T::decode(bytes));
    read.collect::<Result<_, _>>()
        .map_err(|error| Error::Internal(format!("a stored {what} is damaged: {error}")))
}
