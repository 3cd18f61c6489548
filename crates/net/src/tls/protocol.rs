//! TLS versions and cipher suites, by Go's names.
//!
//! Source: etcd `client/pkg/tlsutil` (`versions.go`, `cipher_suites.go`), Go's `crypto/tls`.

use std::sync::Arc;

use kvd_tls::provider::{self, suites};
use rustls::crypto::CryptoProvider;
use rustls::{SupportedCipherSuite, SupportedProtocolVersion, version};

/// The allowed versions and cipher suites. The default is etcd's: TLS 1.2 and 1.3 with every suite
/// that is not weak.
#[derive(Clone, Debug, Default)]
pub struct ProtocolPolicy {
    min: TlsVersion,
    max: Option<TlsVersion>,
    /// The allowed TLS 1.2 suites. `None` allows all that kvd supports.
    suites: Option<Vec<SupportedCipherSuite>>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
enum TlsVersion {
    #[default]
    Tls12,
    Tls13,
}

/// The protocol settings, and the names of requested suites that Go supports but kvd does not.
pub type PolicyAndUnsupportedSuites = (ProtocolPolicy, Vec<String>);

impl ProtocolPolicy {
    /// Parses `--tls-min-version`, `--tls-max-version` and `--cipher-suites`. An empty value means the
    /// default.
    ///
    /// Fails if the versions or suites cannot be used, with etcd's message where one exists.
    pub fn parse(
        min: &str,
        max: &str,
        names: &[String],
    ) -> Result<PolicyAndUnsupportedSuites, String> {
        let min_version = parse_version(min)?;
        let max_version = parse_version(max)?;
        if max_version.is_some_and(|max_version| min_version.unwrap_or_default() > max_version) {
            return Err(format!("min version ({min}) is greater than max version ({max})"));
        }
        if min_version == Some(TlsVersion::Tls13) && !names.is_empty() {
            return Err("cipher suites cannot be configured when only TLS1.3 is enabled".into());
        }
        let mut selected_suites = Vec::new();
        let mut unsupported = Vec::new();
        let mut has_tls13 = false;
        for name in names {
            match find_cipher_suite(name) {
                SuiteLookup::Tls12(suite) => selected_suites.push(suite),
                SuiteLookup::Tls13 => has_tls13 = true,
                SuiteLookup::Unsupported => unsupported.push(name.clone()),
                SuiteLookup::Unknown => {
                    return Err(format!("unexpected TLS cipher suite {name:?}"));
                }
            }
        }
        // As in Go, the TLS 1.3 suites cannot be disabled.
        let allows_tls13 = max_version != Some(TlsVersion::Tls12);
        if !names.is_empty() && selected_suites.is_empty() && !(has_tls13 && allows_tls13) {
            return Err(
                "none of --cipher-suites can be used: kvd supports only the ECDHE suites with AES-GCM and \
                 ChaCha20-Poly1305"
                    .into(),
            );
        }
        let protocol = ProtocolPolicy {
            min: min_version.unwrap_or_default(),
            max: max_version,
            suites: (!names.is_empty()).then_some(selected_suites),
        };
        Ok((protocol, unsupported))
    }

    /// Returns the crypto provider, restricted to the allowed suites.
    pub(super) fn crypto_provider(&self) -> Arc<CryptoProvider> {
        let mut provider = provider::all();
        if let Some(selected_suites) = &self.suites {
            provider
                .cipher_suites
                .retain(|suite| suite.tls13().is_some() || selected_suites.contains(suite));
        }
        Arc::new(provider)
    }

    /// Returns the allowed versions, of which there is at least one.
    pub(super) fn versions(&self) -> Vec<&'static SupportedProtocolVersion> {
        let mut versions = Vec::new();
        if self.max != Some(TlsVersion::Tls12) {
            versions.push(&version::TLS13);
        }
        let no_suite = self.suites.as_ref().is_some_and(Vec::is_empty);
        if self.min == TlsVersion::Tls12 && !no_suite {
            versions.push(&version::TLS12);
        }
        versions
    }
}

fn parse_version(name: &str) -> Result<Option<TlsVersion>, String> {
    match name {
        "" => Ok(None),
        "TLS1.2" => Ok(Some(TlsVersion::Tls12)),
        "TLS1.3" => Ok(Some(TlsVersion::Tls13)),
        other => Err(format!("unexpected TLS version {other:?} (must be one of: TLS1.2, TLS1.3)")),
    }
}

/// The result of looking up a cipher suite's name.
enum SuiteLookup {
    Tls12(SupportedCipherSuite),
    Tls13,
    Unsupported,
    Unknown,
}

/// Finds a suite by its name in Go, or by one of two older names that etcd accepts.
fn find_cipher_suite(name: &str) -> SuiteLookup {
    SuiteLookup::Tls12(match name {
        "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256" => {
            suites::TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256
        }
        "TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384" => {
            suites::TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384
        }
        "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256" => suites::TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,
        "TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384" => suites::TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384,
        "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256" | "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305" => {
            suites::TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256
        }
        "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256"
        | "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305" => {
            suites::TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256
        }
        "TLS_AES_128_GCM_SHA256" | "TLS_AES_256_GCM_SHA384" | "TLS_CHACHA20_POLY1305_SHA256" => {
            return SuiteLookup::Tls13;
        }
        other if UNSUPPORTED_SUITES.contains(&other) => return SuiteLookup::Unsupported,
        _ => return SuiteLookup::Unknown,
    })
}

/// Suites that Go has and rustls does not: RC4, 3DES, CBC, and those without forward secrecy.
const UNSUPPORTED_SUITES: [&str; 16] = [
    "TLS_RSA_WITH_RC4_128_SHA",
    "TLS_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA",
    "TLS_RSA_WITH_AES_256_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA256",
    "TLS_RSA_WITH_AES_128_GCM_SHA256",
    "TLS_RSA_WITH_AES_256_GCM_SHA384",
    "TLS_ECDHE_ECDSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA256",
    "TLS_ECDHE_RSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA256",
];

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(min: &str, max: &str, names: &[&str]) -> Result<PolicyAndUnsupportedSuites, String> {
        let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
        ProtocolPolicy::parse(min, max, &names)
    }

    #[test]
    fn complains_in_etcds_words() {
        for (min, max, names, text) in [
            (
                "TLS1.1",
                "",
                &[][..],
                "unexpected TLS version \"TLS1.1\" (must be one of: TLS1.2, TLS1.3)",
            ),
            ("TLS1.3", "TLS1.2", &[], "min version (TLS1.3) is greater than max version (TLS1.2)"),
            (
                "TLS1.3",
                "",
                &["TLS_AES_128_GCM_SHA256"],
                "cipher suites cannot be configured when only TLS1.3 is enabled",
            ),
            ("", "", &["AES"], "unexpected TLS cipher suite \"AES\""),
        ] {
            assert_eq!(parse(min, max, names).expect_err(text), text);
        }
        let weak = parse("", "", &["TLS_RSA_WITH_RC4_128_SHA"]).expect_err("weak");
        assert!(weak.starts_with("none of --cipher-suites"), "{weak}");
    }

    #[test]
    fn suites_narrow_tls_1_2_and_leave_1_3_alone() {
        let names = ["TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256", "TLS_RSA_WITH_AES_128_CBC_SHA"];
        let (protocol, unsupported) = parse("TLS1.2", "", &names).expect("parse");
        assert_eq!(unsupported, ["TLS_RSA_WITH_AES_128_CBC_SHA"]);
        assert_eq!(protocol.versions().len(), 2);
        let kept = protocol.crypto_provider().cipher_suites.clone();
        let tls12 = kept.iter().filter(|suite| suite.tls13().is_none());
        assert_eq!(tls12.count(), 1);
        assert_eq!(kept.len(), 4);
        let (only, _) = parse("", "", &["TLS_AES_128_GCM_SHA256"]).expect("parse");
        assert_eq!(only.versions(), [&version::TLS13]);
        let (old, _) = parse("", "TLS1.2", &[]).expect("parse");
        assert_eq!(old.versions(), [&version::TLS12]);
        assert_eq!(ProtocolPolicy::default().versions().len(), 2);
    }
}
