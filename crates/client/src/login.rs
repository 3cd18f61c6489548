//! The client's own user.
//!
//! A client with a name and a password authenticates before its first request and sends the token
//! with every request. A server refuses an unknown or outdated token before the request has any
//! effect. The client then authenticates again and repeats the request, even a write.
//!
//! A server also refuses a request if users or roles changed while it was under way. A client whose user
//! is the name in its certificate repeats it without a login.
//!
//! Source: etcd `client/v3/retry_interceptor.go`.

use std::fmt;

use kvd_api::error::WireError;
use kvd_api::pb::etcdserverpb::{AuthenticateRequest, AuthenticateResponse};
use tokio::sync::Mutex;
use tonic::metadata::{Ascii, MetadataValue};

use crate::error::{Error, Result};

/// A token that identifies the user of a request.
pub(crate) type Token = MetadataValue<Ascii>;

/// The credentials of a client.
#[derive(Clone)]
pub(crate) enum Credentials {
    Password { name: String, password: String },
    Token(String),
}

impl fmt::Debug for Credentials {
    /// Omits the password and the token.
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Credentials::Password { name, .. } => write!(to, "Password({name:?})"),
            Credentials::Token(_) => to.write_str("Token"),
        }
    }
}

/// The token that the server gave for the password.
#[derive(Default)]
enum TokenState {
    #[default]
    Unknown,
    /// Authentication is disabled on the server.
    NotEnabled,
    Known(Token),
}

/// The user of a client and all its clones, with the token.
pub(crate) struct Authenticator {
    credentials: Option<Credentials>,
    state: Mutex<TokenState>,
}

impl fmt::Debug for Authenticator {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        to.write_str("Authenticator")
    }
}

impl Authenticator {
    pub(crate) fn new(credentials: Option<Credentials>) -> Self {
        Authenticator {
            credentials,
            state: Mutex::default(),
        }
    }

    pub(crate) fn credentials(&self) -> Option<&Credentials> {
        self.credentials.as_ref()
    }

    /// Returns the token to send. Authenticates first if necessary. Returns `None` without a user,
    /// or if authentication is disabled. `authenticate` sends the request.
    ///
    /// Errors: [`Error::Login`].
    pub(crate) async fn token<F>(
        &self,
        authenticate: impl FnOnce(AuthenticateRequest) -> F,
    ) -> Result<Option<Token>>
    where
        F: Future<Output = Result<AuthenticateResponse>>,
    {
        let (name, password) = match &self.credentials {
            None => return Ok(None),
            Some(Credentials::Token(token)) => return ascii(token).map(Some),
            Some(Credentials::Password { name, password }) => (name, password),
        };
        let mut state = self.state.lock().await;
        if let TokenState::Unknown = *state {
            let request = AuthenticateRequest {
                name: name.clone(),
                password: password.clone(),
            };
            *state = TokenState::from(authenticate(request).await)?;
        }
        Ok(match &*state {
            TokenState::Known(token) => Some(token.clone()),
            TokenState::Unknown | TokenState::NotEnabled => None,
        })
    }

    /// Returns true if `error` says that the caller's identity is outdated, and another attempt can succeed.
    /// The next call of [`Authenticator::token`] replaces the `attached` token.
    pub(crate) async fn outdated(&self, error: &Error, attached: Option<&Token>) -> bool {
        match &self.credentials {
            Some(Credentials::Password { .. }) => {}
            Some(Credentials::Token(_)) => return false,
            None => return error.wire() == Some(WireError::RevisionOfAuthStoreIsOld),
        }
        let refused = match error.wire() {
            Some(WireError::InvalidAuthToken | WireError::RevisionOfAuthStoreIsOld) => true,
            // Authentication was enabled after this client found it disabled.
            Some(WireError::UserNameIsEmpty) => attached.is_none(),
            _ => false,
        };
        if refused {
            let mut state = self.state.lock().await;
            let current = match &*state {
                TokenState::Known(token) => Some(token),
                TokenState::Unknown | TokenState::NotEnabled => None,
            };
            // Another request may have replaced the token already.
            if current == attached {
                *state = TokenState::Unknown;
            }
        }
        refused
    }
}

fn ascii(token: &str) -> Result<Token> {
    MetadataValue::try_from(token).map_err(|_| Error::BadToken)
}

impl TokenState {
    fn from(answer: Result<AuthenticateResponse>) -> Result<TokenState> {
        match answer {
            Ok(answer) => ascii(&answer.token).map(TokenState::Known),
            Err(error) if error.wire() == Some(WireError::AuthenticationIsNotEnabled) => {
                Ok(TokenState::NotEnabled)
            }
            Err(error) => Err(Error::Login(Box::new(error))),
        }
    }
}
