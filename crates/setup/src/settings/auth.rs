//! Reads `--auth-token`.
//!
//! Source: etcd `server/auth/{store,options}.go`, `decomposeOpts`, `jwtOptions`.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use kvd_state::auth::{JwtSettings, TokenKind};

use crate::error::{Error, Result, invalid_settings};
use crate::flags::value;

/// Applies if `--auth-token` has no `ttl` option. The value is etcd's.
const DEFAULT_JWT_LIFETIME: Duration = Duration::from_secs(300);

/// Parses the value of `--auth-token`: a token type, followed by comma-separated options.
///
/// The error names the part that is wrong. The key files are read when the member starts.
pub(super) fn parse_token_kind(text: &str) -> Result<TokenKind> {
    let invalid_option = |what: String| -> Error {
        invalid_settings(format!("auth: invalid auth options: {what} in --auth-token={text:?}"))
    };
    let mut parts = text.split(',');
    let kind = parts.next().unwrap_or_default();
    let mut options: BTreeMap<&str, &str> = BTreeMap::new();
    for part in parts {
        let (name, value) = match part.split_once('=') {
            Some((name, value)) if !value.contains('=') => (name, value),
            _ => return Err(invalid_option(format!("{part:?} is not NAME=VALUE"))),
        };
        if options.insert(name, value).is_some() {
            return Err(invalid_option(format!("{name} is given twice")));
        }
    }
    match kind {
        // With no token type, users can authenticate only by certificate.
        "" => Ok(TokenKind::None),
        "simple" => Ok(TokenKind::Simple),
        "jwt" => {
            let file = |name| options.get(name).filter(|path| !path.is_empty());
            let lifetime = match options.get("ttl").filter(|ttl| !ttl.is_empty()) {
                None => DEFAULT_JWT_LIFETIME,
                Some(ttl) => value::duration(ttl).map(value::to_duration).ok_or_else(|| {
                    invalid_option(format!("invalid ttl {ttl:?} (use a duration such as 10m)"))
                })?,
            };
            Ok(TokenKind::Jwt(JwtSettings {
                sign_method: options.get("sign-method").copied().unwrap_or("").to_owned(),
                public_key: file("pub-key").map(PathBuf::from),
                private_key: file("priv-key").map(PathBuf::from),
                lifetime,
            }))
        }
        other => Err(invalid_option(format!("unknown token type {other:?} (use simple or jwt)"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_what_etcd_reads() {
        assert!(matches!(parse_token_kind("simple"), Ok(TokenKind::Simple)));
        assert!(matches!(parse_token_kind(""), Ok(TokenKind::None)));
        let jwt = parse_token_kind("jwt,pub-key=a.pub,priv-key=a.key,sign-method=RS256,ttl=10m");
        let Ok(TokenKind::Jwt(jwt)) = jwt else {
            panic!("{jwt:?}");
        };
        assert_eq!(jwt.sign_method, "RS256");
        assert_eq!(jwt.public_key, Some("a.pub".into()));
        assert_eq!(jwt.lifetime, Duration::from_secs(600));
        for bad in ["jwt,a", "jwt,a=b=c", "jwt,a=1,a=2", "other", "jwt,ttl=x"] {
            let error = parse_token_kind(bad).expect_err(bad);
            assert!(error.to_string().contains("auth: invalid auth options"), "{error}");
        }
    }
}
