//! Lets HTTP requests with a password share one token per user, so that they add no login entries to the Raft
//! log.
//!
//! The member checks the password of every request, and the token in every call. A password change
//! invalidates the token, so the cache needs no expiry of its own.

use std::collections::HashMap;

use http::HeaderValue;
use kvd_api::call::PeerInfo;
use kvd_api::pb::etcdserverpb::AuthenticateRequest;
use parking_lot::Mutex;

use crate::member::Member;

/// Number of tokens at which the cache is emptied.
const TOKENS_MAX: usize = 4096;

/// The latest token of each user.
#[derive(Default)]
pub(crate) struct TokenCache(Mutex<HashMap<String, HeaderValue>>);

impl TokenCache {
    /// Returns the user's cached token if the password is correct. `None` does not prove the password wrong,
    /// because this member may not have applied a password change yet, so the caller must then perform a real
    /// login.
    pub(crate) async fn get(
        &self,
        member: &dyn Member,
        peer: &PeerInfo,
        login: &AuthenticateRequest,
    ) -> Option<HeaderValue> {
        // Read the token before checking the password. In the opposite order, a password change in between
        // could give a client with the old password a token that was issued for the new one.
        let token = self.0.lock().get(&login.name).cloned();
        // Check the password even without a token, so that the response time is the same for unknown users.
        if member.accepts_password(peer, login).await { token } else { None }
    }

    pub(crate) fn insert(&self, user: &str, token: HeaderValue) {
        let mut tokens = self.0.lock();
        if tokens.len() >= TOKENS_MAX {
            tokens.clear();
        }
        tokens.insert(user.to_owned(), token);
    }
}
