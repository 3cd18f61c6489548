//! A CA in a directory, and the certificates that it has issued.
//!
//! ```text
//! DIR/ca.crt    ca.key       the CA, valid for ten years
//! DIR/NAME.crt  NAME.key     a member or a user
//! ```
//!
//! A key is never replaced. A renewal therefore changes only one file, and a member never sees a certificate
//! with the wrong key.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::fs::{self, DirBuilder, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _, fchown};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kvd_tls::{Certificate, pem};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose, SerialNumber,
};
use rustls::pki_types::CertificateDer;
use x509_parser::extensions::ParsedExtension;

use super::content::TbsCertificate;
use crate::failure::{Failure, Outcome};

/// The base name of the CA's files.
pub(super) const CA_FILE_STEM: &str = "ca";
pub(super) const DAY: Duration = Duration::from_secs(24 * 3600);
const CA_COMMON_NAME: &str = "kvd-ca";
const PEM_BEGIN: &str = "-----BEGIN CERTIFICATE-----";
const PEM_END: &str = "-----END CERTIFICATE-----";
const PEM_LINE_BYTES: usize = 48;
const CA_VALIDITY_DAYS: u32 = 3653;
/// A certificate's validity starts this much before its creation, to allow for clock skew.
const CLOCK_SKEW_MARGIN: Duration = Duration::from_secs(3600);

/// The holder of a certificate.
pub(super) struct Subject {
    pub(super) common_name: String,
    /// DNS names and IP addresses. A user has none.
    pub(super) hosts: BTreeSet<String>,
}

impl Subject {
    pub(super) fn is_member(&self) -> bool {
        !self.hosts.is_empty()
    }
}

pub(super) struct Authority {
    dir: PathBuf,
    /// The index of this CA's certificate in `ca.crt`, which contains several during a rotation.
    position: usize,
    der: CertificateDer<'static>,
    certificate: Certificate,
    key: KeyPair,
}

impl Authority {
    /// Creates the directory and a CA in it. Returns false if a CA already exists.
    pub(super) fn create_if_missing(dir: &Path) -> Result<bool, Failure> {
        if file_path(dir, CA_FILE_STEM, "crt").exists() {
            return Ok(false);
        }
        DirBuilder::new().recursive(true).mode(0o700).create(dir).map_err(file_error(dir))?;
        let key = read_or_make_key(&file_path(dir, CA_FILE_STEM, "key"))?;
        let certificate = ca_parameters().self_signed(&key).map_err(file_error(dir))?;
        write_atomically(&file_path(dir, CA_FILE_STEM, "crt"), &certificate.pem(), 0o644)?;
        Ok(true)
    }

    pub(super) fn open(dir: &Path) -> Result<Authority, Failure> {
        let dir = std::path::absolute(dir).map_err(file_error(dir))?;
        let hint = "Set --dir to the directory that contains the CA's certificate and key.\n";
        let file = file_path(&dir, CA_FILE_STEM, "crt");
        read_certificate(&file, 0).map_err(|failure| failure.with_details(hint))?;
        let key = read_key(&file_path(&dir, CA_FILE_STEM, "key"))
            .map_err(|failure| failure.with_details(hint))?;
        let position = read_certificates(&file)?
            .iter()
            .position(|der| certificate_matches_key(der, &key))
            .unwrap_or(0);
        let (der, certificate) = read_certificate(&file, position)?;
        Ok(Authority { dir, position, der, certificate, key })
    }

    /// Returns the absolute path of `NAME.crt` or `NAME.key`, depending on `extension`.
    pub(super) fn absolute_path(&self, name: &str, extension: &str) -> String {
        file_path(&self.dir, name, extension).display().to_string()
    }

    pub(super) fn expires_within(&self, period: Duration) -> bool {
        let end = Duration::from_secs(self.certificate.not_after.max(0).unsigned_abs());
        UNIX_EPOCH + end < SystemTime::now() + period
    }

    /// Returns false if the name constraints of this CA, or of its issuers in `ca.crt`, forbid a host.
    pub(super) fn may_sign_for_host(&self, host: &str) -> Result<bool, Failure> {
        let file = file_path(&self.dir, CA_FILE_STEM, "crt");
        let mut others = read_certificates(&file)?;
        let mut der = self.der.clone();
        while kvd_tls::may_sign(&der, host)
            .map_err(|error| kvd_tls::explain(&error))
            .map_err(file_error(&file))?
        {
            match others.iter().position(|issuer| kvd_tls::has_issued(issuer, &der)) {
                Some(at) => der = others.remove(at),
                None => return Ok(true),
            }
        }
        Ok(false)
    }

    /// Returns the names of all certificates in the directory, except the CA's.
    pub(super) fn certificate_names(&self) -> Result<Vec<String>, Failure> {
        let mut names = Vec::new();
        for entry in fs::read_dir(&self.dir).map_err(file_error(&self.dir))? {
            let file = entry.map_err(file_error(&self.dir))?.file_name();
            let name = file.to_str().and_then(|file| file.strip_suffix(".crt"));
            names.extend(name.filter(|name| *name != CA_FILE_STEM).map(str::to_owned));
        }
        names.sort();
        Ok(names)
    }

    /// Returns the holder of a certificate, or `None` if there is no such file.
    pub(super) fn read_subject(&self, name: &str) -> Result<Option<Subject>, Failure> {
        let file = file_path(&self.dir, name, "crt");
        if !file.exists() {
            return Ok(None);
        }
        let (der, certificate) = read_certificate(&file, 0)?;
        if !kvd_tls::has_issued(&self.der, &der) {
            return Err(file_error(&file)(
                "it was signed by another CA, not by ca.crt: move the certificate out of this directory",
            ));
        }
        let addresses = certificate.addresses.iter().map(ToString::to_string);
        Ok(Some(Subject {
            hosts: addresses.chain(certificate.dns_names).collect(),
            common_name: certificate.common_name.unwrap_or_default(),
        }))
    }

    /// Writes a certificate. Generates a key only if neither a key nor a certificate exists under this name.
    pub(super) fn issue(&self, name: &str, subject: &Subject, validity: Duration) -> Outcome {
        let file = file_path(&self.dir, name, "crt");
        let hosts = Vec::from_iter(subject.hosts.iter().cloned());
        let mut parameters = certificate_parameters(&subject.common_name, validity);
        parameters.subject_alt_names =
            CertificateParams::new(hosts).map_err(file_error(&file))?.subject_alt_names;
        parameters.is_ca = IsCa::ExplicitNoCa;
        parameters.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        parameters.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        if subject.is_member() {
            parameters.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
        }
        let key_file = file_path(&self.dir, name, "key");
        // If a certificate exists, its key must too: a new key would not match the copies that are deployed.
        let key = if file.exists() { read_key(&key_file)? } else { read_or_make_key(&key_file)? };
        let content = self.build_tbs_certificate(parameters, &key)?;
        write_atomically(&file, &format!("{PEM_BEGIN}{}{PEM_END}\n", self.sign(content)?), 0o644)
    }

    /// Renews a certificate's validity, and keeps its key, names and extensions.
    pub(super) fn renew(&self, name: &str, validity: Duration) -> Outcome {
        let file = file_path(&self.dir, name, "crt");
        let position = if name == CA_FILE_STEM { self.position } else { 0 };
        let (der, _) = read_certificate(&file, position)?;
        let mut content = TbsCertificate::from_der(&der).map_err(file_error(&file))?;
        let mut parameters = certificate_parameters(name, validity);
        // Keep the start date (`notBefore`) when renewing the CA. After a reload, members check that each
        // open connection was valid at its handshake time, which a later start date would make false.
        if name == CA_FILE_STEM {
            let seconds = u64::try_from(self.certificate.not_before).unwrap_or(0);
            let start = UNIX_EPOCH + Duration::from_secs(seconds);
            parameters.not_before = start.min(SystemTime::now()).into();
        }
        let fresh = self.build_tbs_certificate(parameters, &self.key)?;
        // A CA keeps its serial number, because the certificates that it has signed may refer to it.
        if name != CA_FILE_STEM {
            content.copy_missing_authority_key_id(&fresh);
            content.serial = fresh.serial;
        }
        content.algorithm = fresh.algorithm;
        // Never shorten a CA's validity, which may be longer if another tool created it.
        if name != CA_FILE_STEM || self.expires_within(validity) {
            content.validity = fresh.validity;
        }
        // Preserve the rest of the file, which may contain a chain or other CAs.
        let text = fs::read_to_string(&file).map_err(file_error(&file))?;
        let (before, after) = split_around(&text, &der)
            .ok_or("it has changed during the renewal: try again")
            .map_err(file_error(&file))?;
        let mode = fs::metadata(&file).map_err(file_error(&file))?.permissions().mode();
        write_atomically(
            &file,
            &format!("{before}{PEM_BEGIN}{}{PEM_END}{after}", self.sign(content)?),
            mode,
        )
    }

    /// Renews the CA's certificate. The certificates that it has signed stay valid.
    pub(super) fn renew_ca(&mut self) -> Outcome {
        let file = file_path(&self.dir, CA_FILE_STEM, "crt");
        if !kvd_tls::has_issued(&self.der, &self.der) {
            return Err(file_error(&file)(
                "this CA certificate is not self-signed: renew it with the CA that issued it",
            ));
        }
        self.renew(CA_FILE_STEM, DAY * CA_VALIDITY_DAYS)?;
        (self.der, self.certificate) = read_certificate(&file, self.position)?;
        Ok(())
    }

    /// Builds the to-be-signed fields of a new certificate, with this CA's subject copied verbatim as the
    /// issuer.
    fn build_tbs_certificate(
        &self,
        mut parameters: CertificateParams,
        key: &KeyPair,
    ) -> Result<TbsCertificate, Failure> {
        let file = file_path(&self.dir, CA_FILE_STEM, "crt");
        let (_, ca_certificate) =
            x509_parser::parse_x509_certificate(&self.der).map_err(file_error(&file))?;
        let mut issuer = ca_parameters();
        for extension in ca_certificate.extensions() {
            if let ParsedExtension::SubjectKeyIdentifier(id) = extension.parsed_extension() {
                issuer.key_identifier_method = KeyIdMethod::PreSpecified(id.0.to_vec());
                parameters.use_authority_key_identifier_extension = true;
            }
        }
        let draft = parameters
            .signed_by(key, &Issuer::new(issuer, &self.key))
            .map_err(file_error(&file))?;
        let mut content = TbsCertificate::from_der(draft.der()).map_err(file_error(&file))?;
        content.issuer = ca_certificate.subject().as_raw().to_vec();
        Ok(content)
    }

    /// Signs a certificate. Returns its PEM body, without the BEGIN and END lines.
    fn sign(&self, content: TbsCertificate) -> Result<String, Failure> {
        let der = CertificateDer::from(content.sign(&self.key).map_err(file_error(&self.dir))?);
        if !kvd_tls::has_issued(&self.der, &der) {
            return Err(file_error(&self.dir)("ca.key does not match ca.crt: use another --dir"));
        }
        let lines: String =
            der.chunks(PEM_LINE_BYTES).map(|line| STANDARD.encode(line) + "\n").collect();
        Ok(format!("\n{lines}"))
    }
}

fn certificate_parameters(common_name: &str, validity: Duration) -> CertificateParams {
    let now = SystemTime::now();
    let mut parameters = CertificateParams::default();
    parameters.distinguished_name = DistinguishedName::new();
    parameters.distinguished_name.push(DnType::CommonName, common_name);
    (parameters.not_before, parameters.not_after) =
        ((now - CLOCK_SKEW_MARGIN).into(), (now + validity).into());
    // Use a random serial number. By default it is derived from the key, which a renewal keeps, so revoking
    // the old certificate would also revoke the renewed one.
    parameters.serial_number = Some(SerialNumber::from_slice(&rand::random::<[u8; 16]>()));
    parameters
}

fn ca_parameters() -> CertificateParams {
    let mut parameters = certificate_parameters(CA_COMMON_NAME, DAY * CA_VALIDITY_DAYS);
    parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    parameters.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    parameters
}

fn file_path(dir: &Path, name: &str, extension: &str) -> PathBuf {
    dir.join(format!("{name}.{extension}"))
}

fn file_error<E: Display>(file: &Path) -> impl Fn(E) -> Failure {
    move |error| Failure::error(format!("{}: {error}", file.display()))
}

/// Returns the text before and after the PEM section that contains `certificate`.
fn split_around<'t>(text: &'t str, certificate: &CertificateDer<'_>) -> Option<(&'t str, &'t str)> {
    text.match_indices("-----BEGIN ").find_map(|(start, _)| {
        let (_, end_line) = text[start..].split_once("-----END ")?;
        let (_, after) = end_line.split_once("-----")?;
        let section = &text.as_bytes()[start..text.len() - after.len()];
        (pem::certificates(section).ok()?.first()?[..] == certificate[..])
            .then_some((&text[..start], after))
    })
}

fn read_certificates(file: &Path) -> Result<Vec<CertificateDer<'static>>, Failure> {
    pem::certificates(&fs::read(file).map_err(file_error(file))?).map_err(file_error(file))
}

fn read_certificate(
    file: &Path,
    position: usize,
) -> Result<(CertificateDer<'static>, Certificate), Failure> {
    let der = read_certificates(file)?
        .into_iter()
        .nth(position)
        .ok_or("it contains no certificate")
        .map_err(file_error(file))?;
    let certificate = Certificate::read(&der).map_err(file_error(file))?;
    Ok((der, certificate))
}

fn read_key(file: &Path) -> Result<KeyPair, Failure> {
    let der = pem::private_key(&fs::read(file).map_err(file_error(file))?)
        .map_err(|error| file_error(file)(format!("no unencrypted key in PEM format: {error}")))?;
    KeyPair::try_from(&der).map_err(file_error(file))
}

fn certificate_matches_key(der: &[u8], key: &KeyPair) -> bool {
    x509_parser::parse_x509_certificate(der)
        .is_ok_and(|(_, it)| it.public_key().subject_public_key.data == key.public_key_raw())
}

fn read_or_make_key(file: &Path) -> Result<KeyPair, Failure> {
    if file.exists() {
        return read_key(file);
    }
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).map_err(file_error(file))?;
    write_atomically(file, &key.serialize_pem(), 0o600)?;
    Ok(key)
}

/// Replaces a file atomically, because a member may be reading it. Preserves its owner, and follows a
/// symlink.
fn write_atomically(file: &Path, text: &str, mode: u32) -> Outcome {
    let target = fs::canonicalize(file);
    let file = target.as_deref().unwrap_or(file);
    replace_file(file, text, mode).map_err(file_error(file))
}

fn replace_file(file: &Path, text: &str, mode: u32) -> io::Result<()> {
    let dir = file.parent().unwrap_or(file);
    let mut new = tempfile::NamedTempFile::new_in(dir)?;
    new.write_all(text.as_bytes())?;
    if let Ok(old) = fs::metadata(file) {
        let chown_result = fchown(&new, Some(old.uid()), Some(old.gid()));
        // Changing a file's owner requires root. Report the failure only if the file is not world-readable,
        // because the old owner could then no longer read it.
        if mode & 0o004 == 0 {
            chown_result?;
        }
    }
    new.as_file().set_permissions(Permissions::from_mode(mode))?;
    new.as_file().sync_all()?;
    new.persist(file)?;
    kvd_base::directory::sync(dir)
}
