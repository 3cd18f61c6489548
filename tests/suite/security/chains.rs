//! kvd and etcd give the same verdicts on generated chains, with each oddity at each place of the path.

mod names;

use std::fs;
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;

use anyhow::{Result, ensure};
use kvd_tests::cluster::Cluster;
use kvd_tests::member::binary;
use kvd_tests::pki::{Authority, Issued};
use kvd_tests::ports::Port;
use kvd_tests::programs;
use kvd_tests::secure::Identity;
use kvd_tests::wait::{self, DEADLINE};
use rcgen::ExtendedKeyUsagePurpose::{Any, ClientAuth, ServerAuth};
use rcgen::{
    BasicConstraints, CertificateParams, CustomExtension, DnType, GeneralSubtree, IsCa, Issuer,
    KeyPair, KeyUsagePurpose, NameConstraints, date_time_ymd,
};
use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

type Oddity = fn(&mut CertificateParams);

const ODDITIES: [(&str, Oddity); 15] = [
    ("nothing", |_| {}),
    ("CA:FALSE", |it| it.is_ca = IsCa::ExplicitNoCa),
    ("no basic constraints", |it| it.is_ca = IsCa::NoCa),
    ("pathlen 0", |it| it.is_ca = IsCa::Ca(BasicConstraints::Constrained(0))),
    ("pathlen 1", |it| it.is_ca = IsCa::Ca(BasicConstraints::Constrained(1))),
    ("expired", |it| it.not_after = date_time_ymd(2001, 1, 1)),
    ("future", |it| it.not_before = date_time_ymd(3001, 1, 1)),
    ("for servers", |it| it.extended_key_usages = vec![ServerAuth]),
    ("for clients", |it| it.extended_key_usages = vec![ClientAuth]),
    ("for any use", |it| it.extended_key_usages = vec![Any]),
    ("no keyCertSign", |it| it.key_usages = vec![KeyUsagePurpose::DigitalSignature]),
    ("unknown extension", |it| add_critical(it, &[1, 2, 3], b"\x05\x00")),
    ("policy", |it| add_critical(it, &[2, 5, 29, 32], b"\x30\x08\x30\x06\x06\x04\x55\x1d\x20\x00")),
    ("permits the name", |it| permit(it, "localhost")),
    ("permits another name", |it| permit(it, "other.test")),
];

fn add_critical(params: &mut CertificateParams, oid: &[u64], content: &[u8]) {
    let mut extension = CustomExtension::from_oid_content(oid, content.to_vec());
    extension.set_criticality(true);
    params.custom_extensions.push(extension);
}

fn permit(params: &mut CertificateParams, name: &str) {
    params.name_constraints = Some(NameConstraints {
        permitted_subtrees: vec![GeneralSubtree::DnsName(name.to_owned())],
        excluded_subtrees: Vec::new(),
    });
}

struct Chain {
    name: String,
    trusted: String,
    shown: Issued,
}

/// Makes a chain from a letter for each certificate, beginning with the root: `o` is odd, `-` is usual, and
/// `r` is odd but also there in a renewed, usual form.
fn chain(shape: &str, (label, oddity): (&str, Oddity)) -> Result<Chain> {
    chain_with_leaf(shape, label, oddity, |_| {})
}

/// Makes a [`chain`], and also applies `change_leaf` to its last certificate.
fn chain_with_leaf(
    shape: &str,
    label: &str,
    oddity: impl Fn(&mut CertificateParams),
    change_leaf: impl Fn(&mut CertificateParams),
) -> Result<Chain> {
    let name = format!("{shape} {label}");
    let mut issuer: Option<Issuer<'_, KeyPair>> = None;
    let mut shown = Issued { cert: String::new(), key: String::new() };
    let mut trusted = String::new();
    for (place, letter) in shape.chars().enumerate() {
        let mut usual = CertificateParams::new(["localhost".into(), "127.0.0.1".into()])?;
        usual.distinguished_name.push(DnType::CommonName, format!("{name} {place}"));
        if place + 1 < shape.len() {
            usual.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        } else {
            change_leaf(&mut usual);
        }
        let mut odd = usual.clone();
        oddity(&mut odd);
        let key = KeyPair::generate()?;
        let mut pem = String::new();
        for (params, letters) in [(&odd, "or"), (&usual, "-r")] {
            if letters.contains(letter) {
                pem += &match &issuer {
                    Some(issuer) => params.signed_by(&key, issuer)?.pem(),
                    None => params.self_signed(&key)?.pem(),
                };
            }
        }
        shown.cert.insert_str(0, &pem);
        shown.key = key.serialize_pem();
        if place == 0 {
            trusted = pem;
        }
        issuer = Some(Issuer::new(usual, key));
    }
    Ok(Chain { name, trusted, shown })
}

/// Returns all chains. The first is valid, and the last has a root that only shares a trusted one's name.
fn chains() -> Result<Vec<Chain>> {
    let mut chains = Vec::new();
    for shape in ["o-", "o", "r-", "o--", "-o-", "--o", "-r--"] {
        for oddity in ODDITIES {
            chains.push(chain(shape, oddity)?);
        }
    }
    chains.extend(names::chains()?);
    let trusted = chains[0].trusted.clone();
    chains.push(Chain { trusted, ..chain("o-", ODDITIES[0])? });
    Ok(chains)
}

async fn admits(address: &str, ca: &Authority, chain: &Chain) -> Result<bool> {
    let identity = Identity::with_protocols(&ca.pem(), Some(&chain.shown), &[b"http/1.1"])?;
    Ok(start_of_answer(&identity, address).await.is_ok_and(|start| start == *b"HTTP/"))
}

/// Does not wait for the end of the connection, because etcd's peer port often delays that by five seconds.
async fn start_of_answer(identity: &Identity, address: &str) -> Result<[u8; 5]> {
    let mut stream = identity.connect(address).await?;
    let request = format!("GET /version HTTP/1.1\r\nHost: {address}\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    let mut start = [0; 5];
    stream.read_exact(&mut start).await?;
    Ok(start)
}

/// Returns for each chain if the client, the peer and the metrics port admit it.
async fn verdicts_of_ports(program: Option<&Path>, chains: &[Chain]) -> Result<Vec<Vec<bool>>> {
    let mut cluster = Cluster::prepare_with_tls(1, &[], (true, true))?;
    let ca = Authority::new("ca")?;
    let files = ca.member_files(cluster.folder())?;
    let trusted: String = chains.iter().map(|it| it.trusted.as_str()).collect();
    fs::write(&files.authority, ca.pem() + &trusted)?;
    let port = Port::reserve()?;
    let metrics = format!("127.0.0.1:{}", port.number());
    let member = &mut cluster.members[0];
    member.set_program(program);
    member.add_arguments(&[&format!("--listen-metrics-urls=https://{metrics}")]);
    for prefix in ["--", "--peer-"] {
        member.add_arguments(&[
            &format!("{prefix}cert-file={}", files.cert),
            &format!("{prefix}key-file={}", files.key),
            &format!("{prefix}trusted-ca-file={}", files.authority),
            &format!("{prefix}client-cert-auth"),
        ]);
    }
    let addresses = [member.client_address(), member.peer_address(), metrics];
    cluster.start_all().await?;
    let mut verdicts = vec![Vec::new(); chains.len()];
    for address in addresses {
        wait::until("the port", DEADLINE, || async {
            ensure!(admits(&address, &ca, &chains[0]).await?);
            Ok(())
        })
        .await?;
        for (chain, verdicts) in chains.iter().zip(&mut verdicts) {
            verdicts.push(admits(&address, &ca, chain).await?);
        }
    }
    Ok(verdicts)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd"]
async fn each_port_admits_the_chains_that_etcd_admits() -> Result<()> {
    let chains = chains()?;
    let expected = verdicts_of_ports(Some(&programs::etcd()?), &chains).await?;
    ensure!(expected[chains.len() - 1] == [false; 3]);
    let actual = verdicts_of_ports(None, &chains).await?;
    let all = chains.iter().map(|it| &it.name).zip(actual.iter().zip(&expected));
    let differing: Vec<_> = all.filter(|(_, (kvd, etcd))| kvd != etcd).collect();
    ensure!(differing.is_empty(), "kvd, etcd: {differing:?}");
    Ok(())
}

/// etcd refuses these CAs if their constraints are critical, but kvd 0.3.0 accepted them.
#[tokio::test(flavor = "multi_thread")]
async fn a_constraint_that_cannot_be_checked_forbids_only_names_of_its_kind() -> Result<()> {
    let chains = names::from_cases(&[
        ("upn:@a.test", "", "dns:a.test"),
        ("email:@a.test", "", "dns:a.test"),
        ("", "email:@a.test", "email:ann@a.test"),
        ("upn:@a.test dns:a.test", "", "dns:b.test"),
    ])?;
    let verdicts = verdicts_of_ports(None, &chains).await?;
    assert_eq!(verdicts[..4], [[true; 3]; 4]);
    assert_eq!(verdicts[4..], [[false; 3]; 4]);
    Ok(())
}

/// Older builds of etcd give these verdicts. Those built with Go 1.26 cannot load the CAs at all.
#[tokio::test(flavor = "multi_thread")]
async fn a_single_dot_as_a_constraint_matches_every_name() -> Result<()> {
    let chains = names::from_cases(&[
        ("dns:a.test", "email:. uri:.", "dns:a.test"),
        ("", "dns:.", ""),
        ("dns:.", "", "dns:a.test"),
        ("", "dns:.", "dns:a.test"),
    ])?;
    let verdicts = verdicts_of_ports(None, &chains).await?;
    assert_eq!(verdicts[..6], [[true; 3]; 6]);
    assert_eq!(verdicts[6..], [[false; 3]; 2]);
    for (chain, ports) in chains.iter().zip(verdicts) {
        let is_trusted = trusts(&binary("kvctl")?, chain).await?;
        assert_eq!(is_trusted, ports[0], "{}", chain.name);
    }
    Ok(())
}

/// Returns true if `client` finishes the handshake with a server that shows `chain`.
async fn trusts(client: &Path, chain: &Chain) -> Result<bool> {
    let provider = kvd_tls::provider::shared();
    let shown = CertificateDer::pem_slice_iter(chain.shown.cert.as_bytes());
    let key = PrivateKeyDer::from_pem_slice(chain.shown.key.as_bytes())?;
    let identity = kvd_tls::identity(shown.collect::<Result<_, _>>()?, key, &provider)?;
    let mut config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_cert_resolver(identity);
    config.alpn_protocols = vec![b"h2".to_vec()];
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let trusted = tempfile::NamedTempFile::new()?;
    fs::write(&trusted, &chain.trusted)?;
    let mut child = std::process::Command::new(client)
        .arg(format!("--endpoints=https://{}", listener.local_addr()?))
        .arg(format!("--cacert={}", trusted.path().display()))
        .args(["--dial-timeout=60s", "--command-timeout=60s", "get", "a"])
        .stderr(Stdio::null())
        .spawn()?;
    let verdict = tokio::time::timeout(DEADLINE, async {
        let (stream, _) = listener.accept().await?;
        Ok(TlsAcceptor::from(Arc::new(config)).accept(stream).await.is_ok())
    })
    .await;
    child.kill()?;
    child.wait()?;
    verdict?
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd, etcdctl"]
async fn kvctl_trusts_the_chains_that_etcdctl_trusts() -> Result<()> {
    let etcdctl = programs::etcd()?.with_file_name("etcdctl");
    let chains = chains()?;
    ensure!(trusts(&etcdctl, &chains[0]).await?);
    let mut differing = Vec::new();
    for chain in chains {
        let expected = trusts(&etcdctl, &chain).await?;
        if trusts(&binary("kvctl")?, &chain).await? != expected {
            differing.push((chain.name, expected));
        }
    }
    ensure!(differing.is_empty(), "etcdctl says: {differing:?}");
    Ok(())
}
