//! The signed part of a certificate, as encoded fields (RFC 5280, 4.1).
//!
//! A renewal replaces a few fields and copies the others byte for byte. It therefore preserves names and
//! extensions from any tool, even those that kvctl cannot parse.

use rcgen::{KeyPair, SigningKey as _};
use yasna::{ASN1Error, ASN1ErrorKind, ASN1Result, Tag};

/// The DER tags of the `version` and `extensions` fields.
const VERSION_TAG: u8 = 0xa0;
const EXTENSIONS_TAG: u8 = 0xa3;
/// The encoded OID of the extension `authorityKeyIdentifier`.
const AUTHORITY_KEY_ID_OID: &[u8] = &[6, 3, 0x55, 0x1d, 0x23];

pub(super) struct TbsCertificate {
    /// Empty in an X.509 version 1 certificate.
    version: Vec<u8>,
    pub(super) serial: Vec<u8>,
    pub(super) algorithm: Vec<u8>,
    pub(super) issuer: Vec<u8>,
    pub(super) validity: Vec<u8>,
    subject: Vec<u8>,
    /// The public key, and unique identifiers if there are any.
    key: Vec<u8>,
    extensions: Vec<Vec<u8>>,
}

impl TbsCertificate {
    pub(super) fn from_der(certificate: &[u8]) -> ASN1Result<TbsCertificate> {
        let truncated = ASN1Error::new(ASN1ErrorKind::Eof);
        let mut fields =
            parse_der_sequence(parse_der_sequence(certificate)?.first().ok_or(truncated)?)?;
        let extensions = match fields.pop_if(|last| last.starts_with(&[EXTENSIONS_TAG])) {
            Some(field) => {
                parse_der_sequence(yasna::parse_der(&field, |it| it.read_tagged_der())?.value())?
            }
            None => Vec::new(),
        };
        let mut fields = fields.into_iter().peekable();
        Ok(TbsCertificate {
            version: fields.next_if(|first| first.starts_with(&[VERSION_TAG])).unwrap_or_default(),
            serial: fields.next().ok_or(truncated)?,
            algorithm: fields.next().ok_or(truncated)?,
            issuer: fields.next().ok_or(truncated)?,
            validity: fields.next().ok_or(truncated)?,
            subject: fields.next().ok_or(truncated)?,
            key: fields.flatten().collect(),
            extensions,
        })
    }

    /// Copies the authority key identifier from `other` if it is missing, because strict clients require it.
    pub(super) fn copy_missing_authority_key_id(&mut self, other: &TbsCertificate) {
        if !self.version.is_empty() && self.authority_key_id().is_none() {
            self.extensions.extend(other.authority_key_id().cloned());
        }
    }

    fn authority_key_id(&self) -> Option<&Vec<u8>> {
        self.extensions.iter().find(|extension| {
            parse_der_sequence(extension)
                .is_ok_and(|parts| parts.first().is_some_and(|oid| oid == AUTHORITY_KEY_ID_OID))
        })
    }

    /// Signs the content and returns the certificate as DER. `key` must match the content's signature
    /// algorithm.
    pub(super) fn sign(self, key: &KeyPair) -> Result<Vec<u8>, rcgen::Error> {
        let mut fields = vec![
            self.version,
            self.serial,
            self.algorithm.clone(),
            self.issuer,
            self.validity,
            self.subject,
            self.key,
        ];
        if !self.extensions.is_empty() {
            let list = encode_der_sequence(&self.extensions);
            fields.push(yasna::construct_der(|it| {
                it.write_tagged(Tag::context(3), |it| it.write_der(&list))
            }));
        }
        let content = encode_der_sequence(&fields);
        let signature = key.sign(&content)?;
        let bits =
            yasna::construct_der(|it| it.write_bitvec_bytes(&signature, 8 * signature.len()));
        Ok(encode_der_sequence(&[content, self.algorithm, bits]))
    }
}

fn parse_der_sequence(sequence: &[u8]) -> ASN1Result<Vec<Vec<u8>>> {
    yasna::parse_der(sequence, |reader| reader.collect_sequence_of(|element| element.read_der()))
}

fn encode_der_sequence(elements: &[Vec<u8>]) -> Vec<u8> {
    yasna::construct_der(|writer| {
        writer.write_sequence(|it| it.next().write_der(&elements.concat()))
    })
}
