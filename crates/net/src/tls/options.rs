//! The TLS flags of one port.

use std::fmt;
use std::path::PathBuf;

use super::error::{Error, unusable_config_error};
use super::protocol::ProtocolPolicy;

/// The TLS files and rules of one port. The comments give the client port's flags. Most flags of the peer
/// port add the prefix `peer-`.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// `--cert-file`: the certificate, followed by any intermediate CAs.
    pub cert_file: Option<PathBuf>,
    /// `--key-file`.
    pub key_file: Option<PathBuf>,
    /// `--client-cert-file`, for connections that this member makes.
    pub client_cert_file: Option<PathBuf>,
    /// `--client-key-file`.
    pub client_key_file: Option<PathBuf>,
    /// `--trusted-ca-file`, the issuers of accepted certificates.
    pub trusted_ca_file: Option<PathBuf>,
    /// `--client-crl-file`, `--peer-crl-file`.
    pub crl_file: Option<PathBuf>,
    /// `--client-cert-auth`.
    pub client_cert_auth: bool,
    /// `--peer-cert-allowed-cn`; empty means any.
    pub allowed_cns: Vec<String>,
    /// `--client-cert-allowed-hostname`; empty means any.
    pub allowed_hostnames: Vec<String>,
    /// `--peer-skip-client-san-verification`.
    pub skip_client_san_verification: bool,
    /// `--auto-tls`.
    pub auto: bool,
    /// True if the certificate was generated. No CA has signed it, so members cannot verify each other.
    pub is_self_signed: bool,
    /// `--cipher-suites`, `--tls-min-version`, `--tls-max-version`.
    pub protocol: ProtocolPolicy,
}

impl Options {
    /// Reports whether neither certificate nor key is given, so that the port cannot use TLS.
    pub fn lacks_cert_and_key(&self) -> bool {
        self.cert_file.is_none() && self.key_file.is_none()
    }

    /// Reports whether clients need a certificate.
    pub fn requires_client_certificate(&self) -> bool {
        self.trusted_ca_file.is_some() || self.client_cert_auth
    }

    /// Checks the flags that require or exclude each other.
    pub fn validate(&self) -> Result<(), Error> {
        if self.cert_file.is_none() || self.key_file.is_none() {
            let key = display_path_or_empty(&self.key_file);
            let cert = display_path_or_empty(&self.cert_file);
            return Err(unusable_config_error(format!(
                "KeyFile and CertFile must both be present[key: {key}, cert: {cert}]"
            )));
        }
        if self.client_cert_file.is_some() != self.client_key_file.is_some() {
            let key = display_path_or_empty(&self.client_key_file);
            let cert = display_path_or_empty(&self.client_cert_file);
            return Err(unusable_config_error(format!(
                "ClientKeyFile and ClientCertFile must both be present or both absent: key: {key}, \
                 cert: {cert}]"
            )));
        }
        if !self.allowed_cns.is_empty() && !self.allowed_hostnames.is_empty() {
            let cns = format_quoted_list(&self.allowed_cns);
            let hostnames = format_quoted_list(&self.allowed_hostnames);
            return Err(unusable_config_error(format!(
                "AllowedCNs and AllowedHostnames are mutually exclusive (cns={cns}, \
                 hostnames={hostnames})"
            )));
        }
        Ok(())
    }
}

impl fmt::Display for Options {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "cert = {}, key = {}, client-cert={}, client-key={}, trusted-ca = {}, \
             client-cert-auth = {}, crl-file = {}",
            display_path_or_empty(&self.cert_file),
            display_path_or_empty(&self.key_file),
            display_path_or_empty(&self.client_cert_file),
            display_path_or_empty(&self.client_key_file),
            display_path_or_empty(&self.trusted_ca_file),
            self.client_cert_auth,
            display_path_or_empty(&self.crl_file),
        )
    }
}

fn display_path_or_empty(path: &Option<PathBuf>) -> String {
    match path {
        Some(path) => path.display().to_string(),
        None => String::new(),
    }
}

/// Formats a list as Go's `%q` does.
fn format_quoted_list(names: &[String]) -> String {
    let names: Vec<String> = names.iter().map(|name| format!("{name:?}")).collect();
    format!("[{}]", names.join(" "))
}
