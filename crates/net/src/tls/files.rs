//! Reads the TLS files and notices their changes.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use kvd_base::settings_file;
use kvd_state::datadir::directories::explain;
use kvd_tls::pem;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use super::error::{Error, bad_file_error};
use super::options::Options;

/// A function that reads a file: [`settings_file::load`] at startup, or [`settings_file::reload`] later.
type ReadFileFn = fn(&Path) -> std::io::Result<Vec<u8>>;

/// The bytes of all files of one port. They include keys, so they must never be printed.
#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct TlsFileContents {
    pub(super) cert: Option<Vec<u8>>,
    pub(super) key: Option<Vec<u8>>,
    pub(super) client_cert: Option<Vec<u8>>,
    pub(super) client_key: Option<Vec<u8>>,
    pub(super) trusted_ca: Option<Vec<u8>>,
    pub(super) crl: Option<Vec<u8>>,
}

impl TlsFileContents {
    /// Reads every file in `options`.
    ///
    /// Fails with [`Error::Read`] for the first file that cannot be read.
    pub(super) fn read(options: &Options, reader: ReadFileFn) -> Result<TlsFileContents, Error> {
        Ok(TlsFileContents {
            cert: read_optional_file(&options.cert_file, reader)?,
            key: read_optional_file(&options.key_file, reader)?,
            client_cert: read_optional_file(&options.client_cert_file, reader)?,
            client_key: read_optional_file(&options.client_key_file, reader)?,
            trusted_ca: read_optional_file(&options.trusted_ca_file, reader)?,
            crl: read_optional_file(&options.crl_file, reader)?,
        })
    }

    /// Caches these file contents as the ones in use. If the member restarts itself to repair its store, it
    /// loads the cached contents instead of the files on disk.
    pub(super) fn cache_for_self_restart(&self, options: &Options) {
        for file in [
            (&options.cert_file, &self.cert),
            (&options.key_file, &self.key),
            (&options.client_cert_file, &self.client_cert),
            (&options.client_key_file, &self.client_key),
            (&options.trusted_ca_file, &self.trusted_ca),
            (&options.crl_file, &self.crl),
        ] {
            if let (Some(path), Some(content)) = file {
                settings_file::adopt(path, content);
            }
        }
    }
}

fn read_optional_file(
    path: &Option<PathBuf>,
    reader: ReadFileFn,
) -> Result<Option<Vec<u8>>, Error> {
    let Some(path) = path else { return Ok(None) };
    match reader(path) {
        Ok(bytes) => Ok(Some(bytes)),
        Err(source) => Err(Error::Read { path: path.clone(), source: explain(path, source) }),
    }
}

/// The metadata of all files, which changes when a file is written or replaced. Symlinks are followed, so
/// retargeting a link, as Kubernetes does for a mounted Secret, also counts as a change.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct FileStamps(Vec<Option<FileStamp>>);

/// Device, inode, size, mtime and ctime. The times are seconds and nanoseconds.
type FileStamp = (u64, u64, u64, (i64, i64), (i64, i64));

impl FileStamps {
    pub(super) fn read(options: &Options) -> FileStamps {
        let files = [
            &options.cert_file,
            &options.key_file,
            &options.client_cert_file,
            &options.client_key_file,
            &options.trusted_ca_file,
            &options.crl_file,
        ];
        FileStamps(files.iter().map(|path| path.as_deref().and_then(file_stamp)).collect())
    }
}

fn file_stamp(path: &Path) -> Option<FileStamp> {
    let metadata = std::fs::metadata(path).ok()?;
    let modified = (metadata.mtime(), metadata.mtime_nsec());
    let changed = (metadata.ctime(), metadata.ctime_nsec());
    let device = metadata.dev();
    let inode = metadata.ino();
    Some((device, inode, metadata.size(), modified, changed))
}

/// Returns the certificates of a PEM file in their order.
///
/// Fails if the file is damaged or has no certificate.
pub(super) fn parse_certificates(
    path: &Path,
    pem: &[u8],
) -> Result<Vec<CertificateDer<'static>>, Error> {
    let certificates = pem::certificates(pem).map_err(|error| pem_error(path, error))?;
    if pem::has_trust_attributes(pem) {
        tracing::warn!(path = %path.display(), reason = %pem::TRUST_ATTRIBUTES, "a certificate is ignored");
    }
    if certificates.is_empty() {
        let why = "tls: failed to find any PEM data in certificate input";
        return Err(bad_file_error(path, why));
    }
    Ok(certificates)
}

/// Returns the first key of a PEM file.
///
/// Fails if the file is damaged or has no key, or if the key needs a password.
pub(super) fn parse_private_key(path: &Path, pem: &[u8]) -> Result<PrivateKeyDer<'static>, Error> {
    pem::private_key(pem).map_err(|error| match error {
        pem::NO_KEY => bad_file_error(path, "tls: failed to find any PEM data in key input"),
        error => pem_error(path, error),
    })
}

/// Returns the revocation lists of a file: one in DER, as etcd requires, or any number in PEM.
///
/// Fails if the file is damaged or has no list.
pub(super) fn parse_revocation_lists(path: &Path, bytes: &[u8]) -> Result<Vec<Vec<u8>>, Error> {
    let is_pem = bytes.windows(10).any(|window| window == b"-----BEGIN");
    if !is_pem {
        return Ok(vec![bytes.to_owned()]);
    }
    let lists = pem::revocation_lists(bytes).map_err(|error| pem_error(path, error))?;
    if lists.is_empty() {
        return Err(bad_revocation_list_error(path, "the file has no revocation list"));
    }
    Ok(lists)
}

fn pem_error(path: &Path, error: pem::Error) -> Error {
    bad_file_error(path, error.to_string())
}

/// Reports a revocation list that cannot be decoded.
pub(super) fn bad_revocation_list_error(path: &Path, why: &str) -> Error {
    bad_file_error(path, format!("malformed crl: {why}"))
}
