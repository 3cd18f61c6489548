//! The entry point for `fuzz/`: no certificate that the other side presents may cause a panic.

use std::time::Duration;

use rustls::Error;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::{Purpose, Roots, constraints, der, explain, names, provider};

/// A day in 2033, on which the seed in `fuzz/seeds` is valid.
const NOW: Duration = Duration::from_secs(2_000_000_000);

/// Verifies concatenated DER certificates: a leaf, any intermediate CAs, and the trusted root.
///
/// Returns true if the chain is valid for a client and for the server `a.test`.
pub fn certificate_chain(mut data: &[u8]) -> bool {
    let mut chain = Vec::new();
    while let Some((_, rest)) = der::element(data) {
        chain.push(CertificateDer::from(&data[..data.len() - rest.len()]));
        data = rest;
    }
    let [leaf, intermediates @ .., root] = chain.as_slice() else {
        return false;
    };
    let Ok(roots) = Roots::new(vec![root.clone().into_owned()]) else {
        return false;
    };
    let algorithms = provider::all().signature_verification_algorithms;
    let now = UnixTime::since_unix_epoch(NOW);
    let name = ServerName::try_from("a.test").expect("a valid name");
    let verdicts = [
        roots.verify(leaf, intermediates, Purpose::Client, now, &algorithms),
        roots.verify(leaf, intermediates, Purpose::Server, now, &algorithms),
        // A mutation breaks the leaf's signature, so the checks that follow it are also called directly.
        check_constraints(root, leaf),
        names::verify(leaf, &name),
    ];
    for error in verdicts.iter().filter_map(|verdict| verdict.as_ref().err()) {
        assert!(!explain(error).is_empty(), "{error:?} has no explanation");
    }
    verdicts.iter().all(Result::is_ok)
}

fn check_constraints(ca: &[u8], leaf: &[u8]) -> Result<(), Error> {
    let (_, ca) = X509Certificate::from_der(ca).map_err(explain::damaged)?;
    let (_, leaf) = X509Certificate::from_der(leaf).map_err(explain::damaged)?;
    constraints::check(&ca, &[&leaf])
}

#[cfg(test)]
mod tests {
    use super::*;

    const SEED: &[u8] = include_bytes!("../../../fuzz/seeds/certificate_chain/chain.der");

    #[test]
    fn a_flipped_bit_never_panics_and_invalidates_a_signed_leaf() {
        assert!(certificate_chain(SEED));
        let (_, leaf) = X509Certificate::from_der(SEED).unwrap();
        // The signed part follows the certificate's tag and length.
        let signed_part = 4..4 + leaf.tbs_certificate.as_ref().len();
        for offset in 0..SEED.len() {
            let mut chain = SEED.to_vec();
            chain[offset] ^= 1 << (offset % 8);
            let is_valid = certificate_chain(&chain);
            assert!(!(is_valid && signed_part.contains(&offset)), "{offset}");
        }
    }
}
