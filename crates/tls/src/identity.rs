//! The certificate and key that this side presents.

use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{Error, InconsistentKeys};

use crate::der;

/// Combines a certificate, its chain, and its key. webpki need not be able to read the certificate,
/// because only the other side has to judge it.
///
/// Fails with a rustls error, for example [`InconsistentKeys::KeyMismatch`].
pub fn identity(
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
    provider: &CryptoProvider,
) -> Result<Arc<SingleCertAndKey>, Error> {
    let key = provider.key_provider.load_private_key(key)?;
    let leaf = chain.first().ok_or(Error::NoCertificatesPresented)?;
    if let (Some(public), Some(named)) = (key.public_key(), der::key_of(leaf))
        && public != named
    {
        return Err(InconsistentKeys::KeyMismatch.into());
    }
    let certified = CertifiedKey::new(chain, key);
    Ok(Arc::new(SingleCertAndKey::from(certified)))
}
