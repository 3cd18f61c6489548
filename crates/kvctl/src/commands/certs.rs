//! `certs`: creates and renews certificates, and prints the settings that use them.
//!
//! One CA signs both member and user certificates. The peer port accepts only the members' common name,
//! because it checks no permissions.

mod authority;
mod content;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use kvd_base::escape::shell_word;
use rustls::pki_types::DnsName;

use crate::args::{CertsArgs, CertsCommand, MEMBER_COMMON_NAME};
use crate::failure::{Failure, Outcome};
use crate::print::Streams;
use authority::{Authority, CA_FILE_STEM, DAY, Subject};

const VALIDITY_DAYS_MAX: u32 = 3650;
/// Hosts that every member's certificate includes, for local clients and forwarded ports.
const LOOPBACK_HOSTS: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

pub(crate) fn run(command: &CertsCommand, to: &mut Streams<'_>) -> Outcome {
    match command {
        CertsCommand::Member(args) => issue_member_certificate(&args.certs, &args.common_name, to),
        CertsCommand::User(args) => issue_user_certificate(args, to),
        CertsCommand::Renew(args) => renew_certificates(args, to),
    }
}

fn issue_member_certificate(args: &CertsArgs, common_name: &str, to: &mut Streams<'_>) -> Outcome {
    let words = positional_args(args);
    let Some((name, hosts @ [_, ..])) = words.split_first() else {
        return Err(Failure::bad_args(
            "certs member requires a name and the hosts in the member's URLs, such as: m0 10.0.0.1 \
             m0.example.com",
        ));
    };
    let hosts = hosts.iter().flat_map(|hosts| hosts.split(','));
    let subject = Subject {
        common_name: common_name.to_owned(),
        hosts: hosts.map(parse_host).collect::<Result<_, _>>()?,
    };
    let [cert, key, ca] = issue_certificate(args, name, subject, to)?;
    // Quote the values as JSON strings, which are also valid in the YAML configuration printed below.
    let [cert, key, ca, common_name] = [&cert, &key, &ca, common_name].map(serde_json::Value::from);
    let port = format!(
        "  cert-file: {cert}\n  key-file: {key}\n  trusted-ca-file: {ca}\n  client-cert-auth: true"
    );
    writeln!(
        to.err,
        "Copy these three files to the member, give it https:// URLs, and add to its config file:"
    )?;
    writeln!(to.out, "client-transport-security:\n{port}")?;
    writeln!(to.out, "peer-transport-security:\n{port}\n  allowed-cn: [{common_name}]")?;
    Ok(())
}

fn issue_user_certificate(args: &CertsArgs, to: &mut Streams<'_>) -> Outcome {
    let [name] = &positional_args(args)[..] else {
        return Err(Failure::bad_args("certs user requires one name, such as root"));
    };
    if name == MEMBER_COMMON_NAME {
        return Err(Failure::bad_args(format!(
            "{name} is reserved as the common name of member certificates: choose another name"
        )));
    }
    let subject = Subject { common_name: name.clone(), hosts: BTreeSet::new() };
    let [cert, key, ca] = issue_certificate(args, name, subject, to)?.map(shell_word);
    writeln!(to.out, "export KVCTL_CACERT={ca} KVCTL_CERT={cert} KVCTL_KEY={key}")?;
    Ok(())
}

fn renew_certificates(args: &CertsArgs, to: &mut Streams<'_>) -> Outcome {
    let validity = validity_period(args)?;
    let mut names = positional_args(args);
    let mut authority = Authority::open(&args.dir)?;
    if names.is_empty() {
        names = authority.certificate_names()?;
    }
    if names.iter().any(|name| name == CA_FILE_STEM) {
        authority.renew_ca()?;
        writeln!(to.err, "Renewed {}.", authority.absolute_path(CA_FILE_STEM, "crt"))?;
    }
    for name in names.iter().filter(|name| *name != CA_FILE_STEM) {
        check_certificate_name(name)?;
        if authority.read_subject(name)?.is_none() {
            return Err(Failure::error(format!(
                "{} is missing",
                authority.absolute_path(name, "crt")
            )));
        }
        authority.renew(name, validity)?;
        writeln!(
            to.err,
            "Renewed {} for {} days.",
            authority.absolute_path(name, "crt"),
            args.days
        )?;
    }
    writeln!(to.err, "Copy the files over the old ones. Members reload them without a restart.")?;
    warn_of_ca_expiry(args, &authority, to)
}

/// Issues a certificate, creating the CA first if necessary. Returns the paths of the certificate, its key
/// and the CA.
fn issue_certificate(
    args: &CertsArgs,
    name: &str,
    mut subject: Subject,
    to: &mut Streams<'_>,
) -> Result<[String; 3], Failure> {
    check_certificate_name(name)?;
    let validity = validity_period(args)?;
    let is_new = Authority::create_if_missing(&args.dir)?;
    let authority = Authority::open(&args.dir)?;
    if is_new {
        writeln!(
            to.err,
            "Made a CA. Keep {} secret: no member needs it.",
            authority.absolute_path(CA_FILE_STEM, "key")
        )?;
    }
    let files = [(name, "crt"), (name, "key"), (CA_FILE_STEM, "crt")]
        .map(|(name, extension)| authority.absolute_path(name, extension));
    if authority.read_subject(name)?.is_some_and(|old| old.is_member() != subject.is_member()) {
        return Err(Failure::error(format!(
            "{} already exists, and a member and a user cannot share a name: choose another name",
            files[0]
        )));
    }
    if subject.is_member() {
        add_loopback_hosts(&mut subject, &authority, to)?;
    }
    if Path::new(&files[1]).exists() {
        writeln!(
            to.err,
            "Reusing the existing key {}. If it has leaked, a new certificate does not help: see \
             docs/tls.md#after-a-key-has-leaked.",
            files[1]
        )?;
    }
    authority.issue(name, &subject, validity)?;
    writeln!(to.err, "Made {} for {} days.", files[0], args.days)?;
    warn_of_ca_expiry(args, &authority, to)?;
    Ok(files)
}

/// Adds the loopback hosts that the CA's name constraints allow. A single forbidden host would make the whole
/// certificate invalid.
fn add_loopback_hosts(
    subject: &mut Subject,
    authority: &Authority,
    to: &mut Streams<'_>,
) -> Outcome {
    for host in &subject.hosts {
        if !authority.may_sign_for_host(host)? {
            return Err(Failure::error(format!(
                "the name constraints of {} forbid the host {host}: leave it out, or use another CA",
                authority.absolute_path(CA_FILE_STEM, "crt")
            )));
        }
    }
    for host in LOOPBACK_HOSTS {
        if authority.may_sign_for_host(host)? {
            subject.hosts.insert(host.to_owned());
        } else {
            writeln!(to.err, "Left out {host}, which the CA's name constraints forbid.")?;
        }
    }
    Ok(())
}

fn warn_of_ca_expiry(args: &CertsArgs, authority: &Authority, to: &mut Streams<'_>) -> Outcome {
    if authority.expires_within(validity_period(args)?) {
        let dir = shell_word(args.dir.as_os_str().as_encoded_bytes());
        writeln!(
            to.err,
            "The CA expires before this certificate does. To renew the CA with the same key, run \
             `kvctl certs renew {CA_FILE_STEM} --dir={dir}`."
        )?;
    }
    Ok(())
}

fn positional_args(args: &CertsArgs) -> Vec<String> {
    args.words.iter().map(|word| word.to_string_lossy().into_owned()).collect()
}

fn validity_period(args: &CertsArgs) -> Result<Duration, Failure> {
    match u32::try_from(args.days) {
        Ok(days @ 1..=VALIDITY_DAYS_MAX) => Ok(DAY * days),
        _ => Err(Failure::bad_args(format!("--days must be from 1 to {VALIDITY_DAYS_MAX}"))),
    }
}

/// Refuses a name that is not usable as a file name in the certificate directory.
fn check_certificate_name(name: &str) -> Outcome {
    if name.is_empty()
        || name.eq_ignore_ascii_case(CA_FILE_STEM)
        || name.starts_with('.')
        || !name.chars().all(is_allowed_in_name)
    {
        return Err(Failure::bad_args(format!(
            "{name:?} is not a valid certificate name: use letters, digits and -_.@: (the name \
             {CA_FILE_STEM} is reserved)"
        )));
    }
    Ok(())
}

fn is_allowed_in_name(letter: char) -> bool {
    letter.is_alphanumeric() || "-_.@:".contains(letter)
}

/// Checks an IP address, or a DNS name that may begin with `*.`.
fn parse_host(text: &str) -> Result<String, Failure> {
    if let Ok(address) = text.trim_matches(['[', ']']).parse::<IpAddr>() {
        return Ok(address.to_string());
    }
    match DnsName::try_from(text.strip_prefix("*.").unwrap_or(text)) {
        Ok(_) => Ok(text.trim_end_matches('.').to_owned()),
        Err(_) => Err(Failure::bad_args(format!(
            "{text:?} is not a valid host: use a DNS name or an IP address, without scheme and port"
        ))),
    }
}
