//! Keeps the secrets in flags out of logs, pages and errors.
//!
//! A flag with a secret has a [secret kind](Kind::is_secret). Its value can be read only as a
//! [`Secret`](kvd_base::secret::Secret), and is printed only by [`redact`]. Any other flag refuses a URL with
//! credentials, so these never reach code that prints addresses.

use kvd_base::secret::{HIDDEN, hide_credentials};

use super::table::{Flag, Kind, find};
use super::value::ValueError;

/// Text and list flags that contain addresses, possibly without a scheme.
const ADDRESS_FLAGS: [&str; 5] = [
    "discovery-dns",
    "discovery-endpoints",
    "distributed-tracing-address",
    "follow",
    "initial-cluster",
];

/// Replaces any password or token in `text`, a flag value of type `kind`, with a placeholder.
pub fn redact(kind: Kind, text: &str) -> String {
    match (kind, text.split_once(':')) {
        (Kind::Secret, _) if !text.is_empty() => HIDDEN.to_owned(),
        (Kind::Login, Some((name, _))) => format!("{name}:{HIDDEN}"),
        _ => hide_credentials(text),
    }
}

/// Rejects an address that contains credentials or a query string, unless the flag's value is treated as a
/// secret.
pub(super) fn check(flag: &Flag, text: &str) -> Result<(), ValueError> {
    let has_addresses = matches!(flag.kind, Kind::Urls | Kind::Origins)
        || ADDRESS_FLAGS.contains(&flag.name)
        || ["http://", "https://"].iter().any(|it| text.starts_with(it));
    if flag.kind.is_secret() || !has_addresses || !text.split(',').any(has_credentials) {
        return Ok(());
    }
    let remedy = match flag.name {
        "follow" => "use --follow-user and --follow-password-file",
        "discovery-endpoints" => "use --discovery-user and --discovery-password",
        _ => "remove it",
    };
    Err(format!("an address must not contain a user, a password or a query: {remedy}"))
}

/// Returns true if `entry`, an address or `NAME=ADDRESS`, contains credentials or a query string.
fn has_credentials(entry: &str) -> bool {
    let address = match entry.split_once('=') {
        Some((name, address)) if !name.contains([':', '?']) => address,
        _ => entry,
    };
    address.contains(['@', '?'])
        && !["file:", "unix:", "unixs:"]
            .iter()
            .any(|scheme| address.trim_start().starts_with(*scheme))
}

/// Returns the words of a command line without secrets. The line need not be valid: the value of an
/// unknown flag counts as a secret, and so does a stray word after a secret.
pub fn command_line(words: &[String]) -> Vec<String> {
    let mut kind = Kind::Text;
    let mut expects_value = false;
    let mut redacted_words = Vec::new();
    for word in words {
        if std::mem::take(&mut expects_value) || !word.starts_with('-') {
            redacted_words.push(redact(kind, word));
            continue;
        }
        let (name, value) = word.split_once('=').unzip();
        let flag = find(name.unwrap_or(word).trim_start_matches('-'));
        kind = flag.map_or(Kind::Secret, |flag| flag.kind);
        expects_value =
            value.is_none() && flag.is_some() && !matches!(kind, Kind::Bool | Kind::Bare);
        redacted_words.push(match name.zip(value) {
            Some((name, value)) => format!("{name}={}", redact(kind, value)),
            None => word.clone(),
        });
    }
    redacted_words
}

/// Returns the command line of this process without secrets.
pub fn own_command_line() -> Vec<String> {
    let words = std::env::args_os().map(|word| word.to_string_lossy().into_owned());
    command_line(&words.collect::<Vec<_>>())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::flags::table::all;

    #[test]
    fn the_command_line_is_shown_without_secrets() {
        let line = "kvd --discovery-password -a=b c -discovery-user=root:c --pre-vote --follow-user root:d \
                    --backup-to=s3://key:d/e@bucket/f?sig=g --unknown h --name=k";
        let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
        assert_eq!(
            command_line(&words).join(" "),
            "kvd --discovery-password … … -discovery-user=root:… --pre-vote --follow-user root:… \
             --backup-to=s3://…@bucket/f?… --unknown … --name=k"
        );
    }

    #[test]
    fn a_flag_that_sounds_like_a_secret_has_a_secret_kind() {
        let public = ["auth-token", "initial-cluster-token", "max-leases-per-user"];
        let endings = ["password", "token", "secret", "user", "credentials"];
        for flag in all().filter(|flag| !public.contains(&flag.name)) {
            let sounds_secret = endings.iter().any(|ending| flag.name.ends_with(ending));
            assert!(flag.kind.is_secret() || !sounds_secret, "{}", flag.name);
        }
    }
}
