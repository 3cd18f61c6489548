//! Generates certificates for `--auto-tls` and `--peer-auto-tls`.
//!
//! These certificates protect against eavesdropping, but not against a man in the middle, because no CA signs
//! them.
//!
//! Source: etcd `client/pkg/transport/listener.go`, `SelfCert`. Differs from etcd: the key is
//! P-256, which every client supports (etcd's is P-521); the certificate cannot issue others, so a
//! client can trust it safely; and an expired one is replaced at the start.

use std::fs::{self, DirBuilder};
use std::io;
use std::net::IpAddr;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::time::{Duration, SystemTime};

use kvd_base::clock::unix_time;
use kvd_state::datadir::directories::explain;
use kvd_tls::Certificate;
use rcgen::{
    CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, KeyPair,
    KeyUsagePurpose, SanType,
};
use rustls::sign::CertifiedKey;
use tracing::{info, warn};

use super::error::{Error, unusable_config_error};
use super::files;
use super::options::Options;

const YEAR: Duration = Duration::from_secs(365 * 24 * 3600);
/// The certificate's validity starts this much before its creation, to allow for clock skew.
const CLOCK_SKEW_MARGIN: Duration = Duration::from_secs(60);

/// Returns TLS options that use the generated certificate in `dir`. Creates the certificate if it is missing,
/// damaged or expired.
///
/// A new certificate covers the DNS names and IP addresses in `hosts`, and is valid for `years`.
///
/// Fails if `years` is 0, or a file cannot be read or written.
pub fn load_or_create_self_signed(
    dir: &Path,
    hosts: &[String],
    years: u64,
) -> Result<Options, Error> {
    let years = u32::try_from(years).unwrap_or(u32::MAX);
    if years == 0 {
        return Err(unusable_config_error(
            "selfSignedCertValidity is invalid,it should be greater than 0",
        ));
    }
    let cert_path = dir.join("cert.pem");
    let key_path = dir.join("key.pem");
    if !(cert_path.exists() && key_path.exists() && is_certificate_usable(&cert_path, &key_path)?) {
        generate_certificate(dir, &cert_path, &key_path, hosts, years)?;
    }
    Ok(Options {
        cert_file: Some(cert_path.clone()),
        key_file: Some(key_path.clone()),
        client_cert_file: Some(cert_path),
        client_key_file: Some(key_path),
        auto: true,
        is_self_signed: true,
        ..Options::default()
    })
}

/// Reports whether an existing certificate is still valid, and belongs to the key.
fn is_certificate_usable(cert_path: &Path, key_path: &Path) -> Result<bool, Error> {
    let cert_pem = read_file(cert_path)?;
    let key_pem = read_file(key_path)?;
    let now = unix_time().as_secs();
    let is_usable = certificate_expiry(cert_path, &cert_pem, &key_pem).is_some_and(|end| end > now);
    if !is_usable {
        warn!(path = %cert_path.display(), "the generated certificate has expired or is damaged; creating a new one");
    }
    Ok(is_usable)
}

fn read_file(path: &Path) -> Result<Vec<u8>, Error> {
    fs::read(path)
        .map_err(|source| Error::Read { path: path.to_owned(), source: explain(path, source) })
}

/// Returns a certificate's expiry in seconds since 1970, or `None` if the certificate or its key is damaged.
fn certificate_expiry(cert_path: &Path, cert_pem: &[u8], key_pem: &[u8]) -> Option<u64> {
    let chain = files::parse_certificates(cert_path, cert_pem).ok()?;
    let not_after = Certificate::read(chain.first()?).ok()?.not_after;
    let key = kvd_tls::pem::private_key(key_pem).ok()?;
    CertifiedKey::from_der(chain, key, &kvd_tls::provider::shared()).ok()?;
    u64::try_from(not_after).ok()
}

fn generate_certificate(
    dir: &Path,
    cert_path: &Path,
    key_path: &Path,
    hosts: &[String],
    years: u32,
) -> Result<(), Error> {
    let now = SystemTime::now();
    // Cap the expiry, because X.509 cannot represent years after 9999.
    let end = YEAR
        .checked_mul(years)
        .and_then(|years| now.checked_add(years))
        .filter(|end| *end < SystemTime::UNIX_EPOCH + YEAR * 8000)
        .unwrap_or(SystemTime::UNIX_EPOCH + YEAR * 8000);
    let mut params = CertificateParams::default();
    params.not_before = (now - CLOCK_SKEW_MARGIN).into();
    params.not_after = end.into();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, "kvd");
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    for host in hosts {
        params.subject_alt_names.push(match host.parse::<IpAddr>() {
            Ok(address) => SanType::IpAddress(address),
            Err(_) => {
                SanType::DnsName(host.as_str().try_into().map_err(certificate_generation_error)?)
            }
        });
    }
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
        .map_err(certificate_generation_error)?;
    let certificate = params.self_signed(&key).map_err(certificate_generation_error)?;
    warn!(
        "certificate-validity-bound-not-after" = %humantime::format_rfc3339_seconds(end),
        "automatically generate certificates"
    );
    create_dir(dir).map_err(write_error_mapper(dir))?;
    kvd_base::directory::replace(cert_path, 0o644, certificate.pem().as_bytes())
        .map_err(write_error_mapper(cert_path))?;
    info!(path = %cert_path.display(), "created cert file");
    kvd_base::directory::replace(key_path, 0o600, key.serialize_pem().as_bytes())
        .map_err(write_error_mapper(key_path))?;
    info!(path = %key_path.display(), "created key file");
    kvd_base::directory::sync(dir).map_err(write_error_mapper(dir))
}

fn certificate_generation_error(error: rcgen::Error) -> Error {
    unusable_config_error(format!("cannot generate a certificate: {error}"))
}

fn write_error_mapper(path: &Path) -> impl FnOnce(std::io::Error) -> Error {
    let path = path.to_owned();
    move |source| Error::Write { source: explain(&path, source), path }
}

fn create_dir(dir: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir)
}
