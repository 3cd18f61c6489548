//! Signs and verifies JSON web tokens, and reads the keys for that.
//!
//! | Method | Private key | Public key |
//! |---|---|---|
//! | RS, PS | PKCS#1 or PKCS#8, 2,048 bits at least | SubjectPublicKeyInfo, PKCS#1 or a certificate |
//! | ES | SEC 1 or PKCS#8 | SubjectPublicKeyInfo or a certificate |
//! | EdDSA | PKCS#8 | SubjectPublicKeyInfo or a certificate |
//! | HS | the whole content of the file | |
//!
//! All but HS are PEM files. As in etcd, the label of the PEM block does not matter.
//!
//! Differs from etcd: RSA keys must have 2,048 bits.

use std::fmt::Display;
use std::path::PathBuf;

use aws_lc_rs::hmac;
use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::rsa;
use aws_lc_rs::signature::{self, EcdsaKeyPair, Ed25519KeyPair, KeyPair, UnparsedPublicKey};
use x509_parser::pem::Pem;
use x509_parser::prelude::{FromDer, X509Certificate};
use x509_parser::public_key::RSAPublicKey;
use x509_parser::x509::SubjectPublicKeyInfo;

use crate::error::{Error, Result, StartError};

/// A JWT signing method, as named by `sign-method` in `--auth-token`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Algorithm {
    /// HMAC with a shared secret: `HS256`, `HS384` or `HS512`.
    Hs(Hash),
    /// RSA with PKCS#1 v1.5.
    Rs(Hash),
    /// RSA with PSS.
    Ps(Hash),
    /// ECDSA, on the curve that corresponds to the hash: P-256, P-384 or P-521.
    Es(Hash),
    Ed,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hash {
    Sha256,
    Sha384,
    Sha512,
}

const ALGORITHMS: [(&str, Algorithm); 13] = [
    ("HS256", Algorithm::Hs(Hash::Sha256)),
    ("HS384", Algorithm::Hs(Hash::Sha384)),
    ("HS512", Algorithm::Hs(Hash::Sha512)),
    ("RS256", Algorithm::Rs(Hash::Sha256)),
    ("RS384", Algorithm::Rs(Hash::Sha384)),
    ("RS512", Algorithm::Rs(Hash::Sha512)),
    ("PS256", Algorithm::Ps(Hash::Sha256)),
    ("PS384", Algorithm::Ps(Hash::Sha384)),
    ("PS512", Algorithm::Ps(Hash::Sha512)),
    ("ES256", Algorithm::Es(Hash::Sha256)),
    ("ES384", Algorithm::Es(Hash::Sha384)),
    ("ES512", Algorithm::Es(Hash::Sha512)),
    ("EdDSA", Algorithm::Ed),
];

impl Algorithm {
    /// Looks up a signing method by its JWT name, such as `RS256`. The error lists the valid names.
    pub fn parse(name: &str) -> Result<Algorithm> {
        let row = ALGORITHMS.iter().find(|row| row.0 == name);
        row.map(|row| row.1).ok_or_else(|| {
            let names: Vec<_> = ALGORITHMS.iter().map(|row| row.0).collect();
            StartError::Config(format!(
                "auth: invalid auth signature method: --auth-token=jwt accepts sign-method={}, not \
                 {name:?}",
                names.join("|")
            ))
            .into()
        })
    }

    /// Returns the name for a token's `alg` header, such as `RS256`.
    pub fn name(self) -> &'static str {
        let row = ALGORITHMS.iter().find(|row| row.1 == self);
        row.map_or("none", |row| row.0)
    }
}

/// The contents of a key file, with its path for error messages.
pub struct KeyFile {
    pub path: PathBuf,
    pub content: Vec<u8>,
}

impl KeyFile {
    fn refused(&self, what: impl Display) -> Error {
        StartError::Config(format!("auth: {what} in {}", self.path.display())).into()
    }
}

/// The keys with which this member signs and verifies tokens.
pub enum Keys {
    /// An HMAC secret, which both signs and verifies.
    Secret(Box<hmac::Key>),
    /// A public key, and the private key if this member may sign.
    Pair { private: Option<Box<Private>>, public: UnparsedPublicKey<Vec<u8>> },
}

pub enum Private {
    /// RSA, with its padding.
    Rsa(rsa::KeyPair, &'static dyn signature::RsaEncoding),
    Ecdsa(EcdsaKeyPair),
    Ed(Ed25519KeyPair),
}

impl Keys {
    /// Parses the key files. An empty file counts as missing. Fails if a required key is missing or invalid,
    /// or if the two keys do not match.
    pub fn new(
        algorithm: Algorithm,
        private: Option<KeyFile>,
        public: Option<KeyFile>,
    ) -> Result<Keys> {
        let private = private.filter(|file| !file.content.is_empty());
        let public = public.filter(|file| !file.content.is_empty());
        if let Algorithm::Hs(hash) = algorithm {
            let secret = private.ok_or_else(missing)?;
            let key = hmac::Key::new(hash.hmac(), &secret.content);
            return Ok(Keys::Secret(Box::new(key)));
        }
        let private = private.map(|file| Private::read(algorithm, &file)).transpose()?;
        let of_file = public.map(|file| public_key(&file)).transpose()?;
        let of_private = private.as_ref().map(Private::public_key);
        let public = match (of_private, of_file) {
            (None, None) => return Err(missing()),
            (Some(of_private), Some(of_file)) if of_private != of_file => {
                let text = "auth: public and private keys don't match";
                return Err(StartError::Config(text.into()).into());
            }
            (Some(key), _) | (None, Some(key)) => key,
        };
        Ok(Keys::Pair {
            private: private.map(Box::new),
            public: UnparsedPublicKey::new(algorithm.verification()?, public),
        })
    }

    /// Signs `message`. Fails if this member has only the public key.
    pub fn sign(&self, message: &[u8]) -> Result<Vec<u8>> {
        match self {
            Keys::Secret(key) => Ok(hmac::sign(key, message).as_ref().to_vec()),
            Keys::Pair { private: None, .. } => {
                let text = "auth: token signing attempted with verify-only key";
                Err(Error::Unknown(text.into()))
            }
            Keys::Pair { private: Some(private), .. } => private
                .sign(message)
                .map_err(|_| Error::Internal("a token cannot be signed".into())),
        }
    }

    pub fn verify(&self, message: &[u8], signature: &[u8]) -> bool {
        match self {
            Keys::Secret(key) => hmac::verify(key, message, signature).is_ok(),
            Keys::Pair { public, .. } => public.verify(message, signature).is_ok(),
        }
    }
}

impl Private {
    fn read(algorithm: Algorithm, file: &KeyFile) -> Result<Private> {
        let der = decode_pem(file)?;
        match algorithm {
            Algorithm::Rs(_) | Algorithm::Ps(_) => {
                let key = rsa::KeyPair::from_pkcs8(&der)
                    .or_else(|_| rsa::KeyPair::from_der(&der))
                    .map_err(|error| file.refused(format_args!("no usable RSA key ({error})")))?;
                Ok(Private::Rsa(key, algorithm.padding()?))
            }
            Algorithm::Es(hash) => {
                let key =
                    EcdsaKeyPair::from_private_key_der(hash.curve(), &der).map_err(|error| {
                        let method = algorithm.name();
                        let what =
                            format!("no EC key on the curve that {method} requires ({error})");
                        file.refused(what)
                    })?;
                Ok(Private::Ecdsa(key))
            }
            Algorithm::Ed => {
                let key = Ed25519KeyPair::from_pkcs8_maybe_unchecked(&der);
                Ok(Private::Ed(key.map_err(|_| file.refused("no Ed25519 key"))?))
            }
            Algorithm::Hs(_) => Err(file.refused("no key pair")),
        }
    }

    fn public_key(&self) -> Vec<u8> {
        match self {
            Private::Rsa(key, _) => key.public_key().as_ref().to_vec(),
            Private::Ecdsa(key) => key.public_key().as_ref().to_vec(),
            Private::Ed(key) => key.public_key().as_ref().to_vec(),
        }
    }

    fn sign(&self, message: &[u8]) -> std::result::Result<Vec<u8>, aws_lc_rs::error::Unspecified> {
        let random = SystemRandom::new();
        match self {
            Private::Rsa(key, padding) => {
                let mut signature = vec![0; key.public_modulus_len()];
                key.sign(*padding, &random, message, &mut signature)?;
                Ok(signature)
            }
            Private::Ecdsa(key) => Ok(key.sign(&random, message)?.as_ref().to_vec()),
            Private::Ed(key) => Ok(key.sign(message).as_ref().to_vec()),
        }
    }
}

impl Algorithm {
    fn verification(self) -> Result<&'static dyn signature::VerificationAlgorithm> {
        Ok(match self {
            Algorithm::Rs(Hash::Sha256) => &signature::RSA_PKCS1_2048_8192_SHA256,
            Algorithm::Rs(Hash::Sha384) => &signature::RSA_PKCS1_2048_8192_SHA384,
            Algorithm::Rs(Hash::Sha512) => &signature::RSA_PKCS1_2048_8192_SHA512,
            Algorithm::Ps(Hash::Sha256) => &signature::RSA_PSS_2048_8192_SHA256,
            Algorithm::Ps(Hash::Sha384) => &signature::RSA_PSS_2048_8192_SHA384,
            Algorithm::Ps(Hash::Sha512) => &signature::RSA_PSS_2048_8192_SHA512,
            Algorithm::Es(Hash::Sha256) => &signature::ECDSA_P256_SHA256_FIXED,
            Algorithm::Es(Hash::Sha384) => &signature::ECDSA_P384_SHA384_FIXED,
            Algorithm::Es(Hash::Sha512) => &signature::ECDSA_P521_SHA512_FIXED,
            Algorithm::Ed => &signature::ED25519,
            Algorithm::Hs(_) => return Err(unsupported()),
        })
    }

    fn padding(self) -> Result<&'static dyn signature::RsaEncoding> {
        Ok(match self {
            Algorithm::Rs(Hash::Sha256) => &signature::RSA_PKCS1_SHA256,
            Algorithm::Rs(Hash::Sha384) => &signature::RSA_PKCS1_SHA384,
            Algorithm::Rs(Hash::Sha512) => &signature::RSA_PKCS1_SHA512,
            Algorithm::Ps(Hash::Sha256) => &signature::RSA_PSS_SHA256,
            Algorithm::Ps(Hash::Sha384) => &signature::RSA_PSS_SHA384,
            Algorithm::Ps(Hash::Sha512) => &signature::RSA_PSS_SHA512,
            Algorithm::Es(_) | Algorithm::Hs(_) | Algorithm::Ed => return Err(unsupported()),
        })
    }
}

impl Hash {
    fn hmac(self) -> hmac::Algorithm {
        match self {
            Hash::Sha256 => hmac::HMAC_SHA256,
            Hash::Sha384 => hmac::HMAC_SHA384,
            Hash::Sha512 => hmac::HMAC_SHA512,
        }
    }

    fn curve(self) -> &'static signature::EcdsaSigningAlgorithm {
        match self {
            Hash::Sha256 => &signature::ECDSA_P256_SHA256_FIXED_SIGNING,
            Hash::Sha384 => &signature::ECDSA_P384_SHA384_FIXED_SIGNING,
            Hash::Sha512 => &signature::ECDSA_P521_SHA512_FIXED_SIGNING,
        }
    }
}

fn missing() -> Error {
    StartError::Config("auth: missing key data".into()).into()
}

fn unsupported() -> Error {
    StartError::Config("auth: invalid auth signature method".into()).into()
}

/// Returns the content of the first PEM block that holds a key.
fn decode_pem(file: &KeyFile) -> Result<Vec<u8>> {
    kvd_tls::pem::first_key_or_certificate(&file.content).or_else(|error| {
        // Unlike etcd, 0.8.0 accepted a damaged BEGIN or END line, and an upgraded member must start.
        Pem::iter_from_buffer(&file.content)
            .map_while(Result::ok)
            .find(|block| block.label != "EC PARAMETERS")
            .map(|block| block.contents)
            .ok_or_else(|| file.refused(format_args!("no key in PEM form ({error})")))
    })
}

/// Extracts the public key from a PEM file that contains a SubjectPublicKeyInfo, a certificate or a PKCS#1
/// key.
fn public_key(file: &KeyFile) -> Result<Vec<u8>> {
    let der = decode_pem(file)?;
    if let Ok((_, info)) = SubjectPublicKeyInfo::from_der(&der) {
        return Ok(info.subject_public_key.data.to_vec());
    }
    if let Ok((_, certificate)) = X509Certificate::from_der(&der) {
        return Ok(certificate.public_key().subject_public_key.data.to_vec());
    }
    if RSAPublicKey::from_der(&der).is_ok() {
        // Assume that this is a PKCS#1 key, which the signature verifier accepts without conversion.
        return Ok(der);
    }
    Err(file.refused("no usable public key"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_may_have_headers_or_a_damaged_boundary() {
        for text in [
            "\u{feff}-----BEGIN PRIVATE KEY-----\nfriendlyName: key\n\nMAA=\n-----END PRIVATE KEY-----",
            "-----BEGIN PRIVATE KEY-----\nMAA=\n-----END PRIVATE KEY----",
            "-----BEGIN PRIVATE KEY------\nMAA=\n-----END PRIVATE KEY-----",
            "-----BEGIN EC PRIVATE KEY-----\nMAA=\n-----END PRIVATE KEY-----",
        ] {
            let file = KeyFile { path: PathBuf::new(), content: text.into() };
            assert_eq!(decode_pem(&file).ok(), Some(vec![0x30, 0]), "{text}");
        }
    }
}
