//! Chains whose CA constrains each kind of name. rcgen cannot write most of them, so this module writes DER.

use std::net::Ipv4Addr;

use anyhow::{Context, Result, bail};
use rcgen::CustomExtension;

use super::{Chain, Oddity, chain_with_leaf};

/// Permitted subtrees, excluded subtrees, and the leaf's names besides 127.0.0.1.
pub(super) type Case = (&'static str, &'static str, &'static str);

const CASES: [Case; 30] = [
    ("uri:a.test", "", "uri:spiffe://a.test/app"),
    ("uri:a.test", "", "uri:https://ann@x.A.test:8/"),
    ("uri:a.test", "", "uri:spiffe://b.test/a.test"),
    ("uri:a.test", "", "uri:x://a.test uri:x://xa.test"),
    ("uri:a.test", "", "dns:b.test"),
    ("uri:.a.test", "", "uri:spiffe://a.test"),
    ("uri:.a.test", "", "uri:spiffe://x.a.test"),
    ("", "uri:a.test", "uri:spiffe://a.test/app"),
    ("", "uri:a.test", "uri:spiffe://b.test/app"),
    ("", "uri:a.test", "uri:urn:a:b"),
    ("", "uri:a.test", "uri:spiffe://10.0.0.1/app"),
    ("email:a.test", "", "email:ann@a.test"),
    ("email:a.test", "", "email:ann@b.test"),
    ("email:a.test", "", "email:a.test"),
    ("email:ann@a.test", "", "email:ann@A.test"),
    ("email:ann@a.test", "", "email:Ann@a.test"),
    ("email:a.test", "email:ann@a.test", "email:ann@a.test"),
    ("dns:b.test dns:a.test", "", "dns:*.a.test"),
    ("dns:a.test", "dns:x.a.test", "dns:y.x.a.test"),
    ("dns: email: uri:", "", "dns:a email:a@a uri:x://a"),
    ("", "dns:", "dns:a.test"),
    ("ip:127.0.0.0/255.0.0.0", "", ""),
    ("ip:127.0.0.0/255.0.0.0", "", "ip:10.0.0.1"),
    ("", "ip:127.0.0.0/255.0.0.0", ""),
    ("dir:Corp", "", "dir:Corp"),
    ("dir:Corp dns:a.test", "", "dns:a.test"),
    ("dir:Corp dns:a.test", "", "dns:b.test"),
    ("upn:@a.test", "", "upn:ann@a.test"),
    ("upn:@a.test", "", "upn:ann@b.test"),
    ("", "upn:@a.test", "upn:ann@a.test"),
];

/// Returns each case with a root whose constraints are critical, and an intermediate whose are not.
pub(super) fn from_cases(cases: &[Case]) -> Result<Vec<Chain>> {
    let mut chains = Vec::new();
    for (permitted, excluded, names) in cases {
        let label = format!("permits [{permitted}], excludes [{excluded}], signs [{names}]");
        let content = der(0x30, &[subtrees(0xa0, permitted)?, subtrees(0xa1, excluded)?].concat());
        let names = der(0x30, &encode_all(&format!("ip:127.0.0.1 {names}"))?.concat());
        let names = CustomExtension::from_oid_content(&[2, 5, 29, 17], names);
        for (shape, is_critical) in [("o-", true), ("-o-", false)] {
            let mut constraints =
                CustomExtension::from_oid_content(&[2, 5, 29, 30], content.clone());
            constraints.set_criticality(is_critical);
            chains.push(chain_with_leaf(
                shape,
                &label,
                |ca| {
                    ca.subject_alt_names.clear();
                    ca.custom_extensions.push(constraints.clone());
                },
                |leaf| {
                    leaf.subject_alt_names.clear();
                    leaf.custom_extensions.push(names.clone());
                },
            )?);
        }
    }
    Ok(chains)
}

/// Returns the chains on which kvd must agree with etcd.
pub(super) fn chains() -> Result<Vec<Chain>> {
    let mut chains = from_cases(&CASES)?;
    let constrained: Oddity = |ca| super::permit(ca, "localhost");
    for (label, oddity) in super::ODDITIES {
        chains.push(chain_with_leaf(
            "o-",
            &format!("constrains a leaf with {label}"),
            constrained,
            oddity,
        )?);
    }
    Ok(chains)
}

fn subtrees(tag: u8, names: &str) -> Result<Vec<u8>> {
    let list = Vec::from_iter(encode_all(names)?.iter().flat_map(|name| der(0x30, name)));
    Ok(if list.is_empty() { list } else { der(tag, &list) })
}

fn encode_all(names: &str) -> Result<Vec<Vec<u8>>> {
    names.split_whitespace().map(encode).collect()
}

fn encode(name: &str) -> Result<Vec<u8>> {
    const ORGANIZATION: &[u8] = b"\x06\x03\x55\x04\x0a";
    const UPN: &[u8] = b"\x06\x0a\x2b\x06\x01\x04\x01\x82\x37\x14\x02\x03";
    let (kind, text) = name.split_once(':').context("a kind of name")?;
    let utf8 = der(0x0c, text.as_bytes());
    Ok(match kind {
        "upn" => der(0xa0, &[UPN, &der(0xa0, &utf8)].concat()),
        "email" => der(0x81, text.as_bytes()),
        "dns" => der(0x82, text.as_bytes()),
        "dir" => {
            let attribute = der(0x30, &[ORGANIZATION, &utf8].concat());
            der(0xa4, &der(0x30, &der(0x31, &attribute)))
        }
        "uri" => der(0x86, text.as_bytes()),
        "ip" => {
            let mut octets = Vec::new();
            for part in text.split('/') {
                octets.extend(part.parse::<Ipv4Addr>()?.octets());
            }
            der(0x87, &octets)
        }
        _ => bail!("unknown kind of name: {name}"),
    })
}

fn der(tag: u8, content: &[u8]) -> Vec<u8> {
    assert!(content.len() < 0x80, "the length fits into one byte");
    [&[tag, content.len() as u8], content].concat()
}
