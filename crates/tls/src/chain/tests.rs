use rcgen::{
    BasicConstraints, CertificateParams, CustomExtension, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, SigningKey,
};
use rustls::server::ParsedCertificate;

use super::*;
use crate::der::{element, key_of};
use crate::provider;

/// A day in 2020 on which all certificates here are valid.
const NOW: u64 = 1_580_000_000;

struct Authority {
    params: CertificateParams,
    key: KeyPair,
}

impl Authority {
    fn new(name: &str, is_ca: IsCa) -> Authority {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = is_ca;
        let key = KeyPair::generate().unwrap();
        Authority { params, key }
    }

    fn certificate(&self) -> CertificateDer<'static> {
        self.params.self_signed(&self.key).unwrap().der().clone()
    }

    fn issue(&self, change: impl FnOnce(&mut CertificateParams)) -> CertificateDer<'static> {
        let mut params = CertificateParams::new(["a.test".to_owned()]).unwrap();
        change(&mut params);
        let issuer = Issuer::from_params(&self.params, &self.key);
        let key = KeyPair::generate().unwrap();
        params.signed_by(&key, &issuer).unwrap().der().clone()
    }

    /// Returns the same certificate without version and extensions, which makes it version 1.
    fn in_version_1(&self, leaf: &CertificateDer<'_>) -> CertificateDer<'static> {
        let (whole, _) = element(leaf).unwrap();
        let (content, after_content) = element(whole).unwrap();
        let (_, after_algorithm) = element(after_content).unwrap();
        let algorithm = &after_content[..after_content.len() - after_algorithm.len()];
        let (_, mut rest) = element(content).unwrap();
        let mut kept = Vec::new();
        while !rest.is_empty() && rest[0] != 0xa3 {
            let (_, after) = element(rest).unwrap();
            kept.extend_from_slice(&rest[..rest.len() - after.len()]);
            rest = after;
        }
        let kept = sequence(&kept);
        let signature = self.key.sign(&kept).unwrap();
        let mut bits = vec![0x03, u8::try_from(signature.len() + 1).unwrap(), 0];
        bits.extend(signature);
        sequence(&[&kept, algorithm, &bits].concat()).into()
    }
}

fn sequence(content: &[u8]) -> Vec<u8> {
    let length = u16::try_from(content.len()).unwrap().to_be_bytes();
    [&[0x30, 0x82], &length[..], content].concat()
}

fn with_policy(params: &mut CertificateParams) {
    // The policy "any".
    let content = b"\x30\x08\x30\x06\x06\x04\x55\x1d\x20\x00".to_vec();
    let mut extension = CustomExtension::from_oid_content(&[2, 5, 29, 32], content);
    extension.set_criticality(true);
    params.custom_extensions.push(extension);
}

fn with_any_use(params: &mut CertificateParams) {
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::Any];
}

fn is_good(
    leaf: &CertificateDer<'_>,
    trusted: &[CertificateDer<'static>],
    by_client: bool,
) -> bool {
    let algorithms = provider::all().signature_verification_algorithms;
    let now = UnixTime::since_unix_epoch(std::time::Duration::from_secs(NOW));
    let purpose = if by_client { Purpose::Client } else { Purpose::Server };
    let roots = Roots::new(trusted.to_vec()).unwrap();
    roots.verify(leaf, &[], purpose, now, &algorithms).is_ok()
}

#[test]
fn certificates_that_webpki_cannot_read_follow_gos_rules() {
    let authority = Authority::new("ca", IsCa::Ca(BasicConstraints::Unconstrained));
    let trusted = [authority.certificate()];
    let old = authority.in_version_1(&authority.issue(|_| {}));
    let policy = authority.issue(with_policy);
    for unreadable in [&old, &policy] {
        assert!(ParsedCertificate::try_from(unreadable).is_err());
        assert!(key_of(unreadable).is_some());
    }
    let marked = authority.issue(|params| params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained));
    for leaf in [old, policy, authority.issue(with_any_use), marked] {
        assert!(is_good(&leaf, &trusted, true));
        assert!(is_good(&leaf, &trusted, false));
        // Changes one bit of the signature.
        let mut forged = leaf.to_vec();
        *forged.last_mut().unwrap() ^= 1;
        assert!(!is_good(&forged.into(), &trusted, true));
    }
}

#[test]
fn an_issuer_must_be_valid_and_allowed_to_issue() {
    let good = Authority::new("ca", IsCa::Ca(BasicConstraints::Unconstrained));
    let namesake = Authority::new("ca", IsCa::Ca(BasicConstraints::Unconstrained));
    let other_name = Authority::new("other", IsCa::Ca(BasicConstraints::Unconstrained));
    let no_authority = Authority::new("ca", IsCa::ExplicitNoCa);
    let leaf = good.issue(with_any_use);
    for stranger in [&namesake, &other_name] {
        assert!(!is_good(&leaf, &[stranger.certificate()], true));
    }
    let leaf = no_authority.issue(with_any_use);
    assert!(!is_good(&leaf, &[no_authority.certificate()], true));

    let trusted = [good.certificate()];
    let late = good.issue(|params| {
        with_any_use(params);
        params.not_after = rcgen::date_time_ymd(2020, 1, 1);
    });
    assert!(!is_good(&late, &trusted, true));
    let for_servers = good.issue(|params| {
        with_policy(params);
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    });
    assert!(is_good(&for_servers, &trusted, false));
    assert!(!is_good(&for_servers, &trusted, true));
    let unknown = good.issue(|params| {
        with_any_use(params);
        let mut extension = CustomExtension::from_oid_content(&[1, 2, 3], vec![5, 0]);
        extension.set_criticality(true);
        params.custom_extensions.push(extension);
    });
    assert!(!is_good(&unknown, &trusted, true));
}

#[test]
fn a_search_among_issuers_that_sign_each_other_ends() {
    let stranger = Authority::new("ca", IsCa::Ca(BasicConstraints::Unconstrained));
    let others: Vec<_> = (0..120).map(|_| stranger.certificate()).collect();
    let algorithms = provider::all().signature_verification_algorithms;
    let roots = Roots::new(vec![Authority::new("other", IsCa::NoCa).certificate()]).unwrap();
    let leaf = stranger.issue(|_| {});
    let verdict = roots.verify(&leaf, &others, Purpose::Client, UnixTime::now(), &algorithms);
    assert!(explain(&verdict.unwrap_err()).contains("too many"));
}

#[test]
fn a_violated_constraint_is_explained_with_the_name_and_the_ca() {
    let mut authority = Authority::new("corp", IsCa::Ca(BasicConstraints::Unconstrained));
    authority.params.name_constraints = Some(rcgen::NameConstraints {
        permitted_subtrees: vec![rcgen::GeneralSubtree::DnsName("b.test".into())],
        excluded_subtrees: Vec::new(),
    });
    let algorithms = provider::all().signature_verification_algorithms;
    let roots = Roots::new(vec![authority.certificate()]).unwrap();
    let leaf = authority.issue(|_| {});
    let verdict = roots.verify(&leaf, &[], Purpose::Client, UnixTime::now(), &algorithms);
    let text = explain(&verdict.unwrap_err());
    assert!(text.contains(r#""a.test" is not permitted"#) && text.contains("CN=corp"), "{text}");
}
