//! The credentials of a request, and the caller that they stand for.
//!
//! Source: etcd `server/auth/store.go`, `AuthInfoFromCtx`, `AuthInfoFromTLS`.

use std::fmt;
use std::sync::Arc;

use http::HeaderMap;
use kvd_api::call::PeerInfo;

/// Header in which gRPC clients send their token.
const TOKEN: &str = "token";
/// Header in which HTTP clients send their token. gRPC clients may use it too.
const AUTHORIZATION: &str = "authorization";

/// A user that was identified at an auth revision.
#[derive(Clone, PartialEq, Eq)]
pub struct Caller {
    /// The user's name. The user may have been deleted since.
    pub user: Arc<str>,
    /// The auth revision. A change of users or roles to a higher one makes the caller outdated.
    pub revision: u64,
    /// The caller's token, if the cluster that this one follows has made it.
    pub adopted_token: Option<Arc<str>>,
}

impl Caller {
    /// Makes a caller that this cluster has identified by itself.
    pub fn new(user: Arc<str>, revision: u64) -> Caller {
        Caller { user, revision, adopted_token: None }
    }

    /// Makes a caller that no change of users or roles outdates, such as the name in a certificate. Each
    /// check uses the permissions that the user has at that moment.
    pub fn lasting(user: Arc<str>) -> Caller {
        Caller::new(user, u64::MAX)
    }
}

/// Leaves the token out, because it is a secret.
impl fmt::Debug for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} at auth revision {}", self.user, self.revision)
    }
}

/// The credentials of a request.
#[derive(Clone, Default)]
pub struct Credentials {
    /// The token, if the request has one.
    pub token: Option<Arc<str>>,
    /// The common name of a verified client certificate, if it may stand for a user.
    pub common_name: Option<Arc<str>>,
}

impl Credentials {
    /// Returns the token in the headers of a request.
    pub fn token(headers: &HeaderMap) -> Option<Arc<str>> {
        let header = headers.get(TOKEN).or_else(|| headers.get(AUTHORIZATION))?;
        // No issued token has such bytes, so the empty text is refused like a wrong token.
        let text = header.to_str().unwrap_or_default();
        Some(Arc::from(text.strip_prefix("Bearer ").unwrap_or(text)))
    }

    /// Returns the name in a client's certificate, if it may stand for a user.
    ///
    /// It counts only with `--client-cert-auth`. Through the gateway it counts only under `/v1/kv`, because
    /// the certificate may belong to a proxy for etcd's routes.
    pub fn name(peer: &PeerInfo, by_certificate: bool) -> Option<Arc<str>> {
        let name = peer.common_name.as_ref();
        let counts = by_certificate && (!peer.gateway || peer.logs_in_by_certificate);
        name.filter(|name| counts && !name.is_empty()).cloned()
    }
}

/// Leaves the token out, because it is a secret.
impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials")
            .field("token", &self.token.as_ref().map(|_| "…"))
            .field("common_name", &self.common_name)
            .finish()
    }
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::*;

    fn credentials(headers: &[(&'static str, &str)], peer: PeerInfo) -> Credentials {
        let mut map = HeaderMap::new();
        for (name, value) in headers {
            // Clients may send bytes outside of ASCII.
            let value = HeaderValue::from_bytes(value.as_bytes());
            map.append(*name, value.expect("a header value"));
        }
        Credentials { token: Credentials::token(&map), common_name: Credentials::name(&peer, true) }
    }

    #[test]
    fn the_token_is_found_as_in_etcd() {
        let token = |headers: &[(&'static str, &str)]| {
            credentials(headers, PeerInfo::default()).token.as_deref().map(str::to_owned)
        };
        assert_eq!(token(&[]), None);
        assert_eq!(token(&[("token", "a.1")]).as_deref(), Some("a.1"));
        assert_eq!(token(&[("token", "Bearer a.1")]).as_deref(), Some("a.1"));
        assert_eq!(token(&[("authorization", "Bearer a.1")]).as_deref(), Some("a.1"));
        let both = [("authorization", "b.1"), ("token", "a.1")];
        assert_eq!(token(&both).as_deref(), Some("a.1"));
        assert_eq!(token(&[("token", "\u{e4}.1")]).as_deref(), Some(""));
    }

    #[test]
    fn a_certificate_is_no_user_at_the_gateway() {
        let mut peer = PeerInfo { common_name: Some("alice".into()), ..PeerInfo::default() };
        let name = credentials(&[], peer.clone()).common_name;
        assert_eq!(name.as_deref(), Some("alice"));
        peer.gateway = true;
        assert_eq!(credentials(&[], peer).common_name, None);
    }

    #[test]
    fn tokens_are_not_printed() {
        let credentials = credentials(&[("token", "secret.1")], PeerInfo::default());
        assert!(!format!("{credentials:?}").contains("secret"));
    }
}
