//! The profiles of the AWS tools, in `~/.aws/credentials` and `~/.aws/config`, which the client library does
//! not read.
//!
//! Without keys the library takes the role of the machine. So a file or profile that a variable names must
//! exist, or a mistake would silently change the identity.

use std::collections::HashMap;
use std::io;
use std::path::{Path, PathBuf};

use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};

/// Variables that name other credentials. The files count only without them.
const OTHERS: [&str; 4] = [
    "AWS_ACCESS_KEY_ID",
    "AWS_WEB_IDENTITY_TOKEN_FILE",
    "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",
    "AWS_CONTAINER_CREDENTIALS_FULL_URI",
];
/// Variables that the library ignores without a second one.
const PAIRS: [(&str, &str); 2] = [
    ("AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_ROLE_ARN"),
    (
        "AWS_CONTAINER_CREDENTIALS_FULL_URI",
        "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE",
    ),
];
const NO_METADATA: &str = "AWS_EC2_METADATA_DISABLED";
const CREDENTIALS_FILE: &str = "AWS_SHARED_CREDENTIALS_FILE";
const KEY_ID: &str = "aws_access_key_id";
const SECRET: &str = "aws_secret_access_key";
/// Settings that ask for credentials which kvd cannot get.
const UNSUPPORTED: [&str; 4] = [
    "role_arn",
    "credential_process",
    "sso_session",
    "sso_start_url",
];

/// The settings of a profile, by their names in lower case.
type Profile = HashMap<String, String>;
/// Returns the value of a variable, unless it is unset or empty.
type Variables<'a> = &'a dyn Fn(&str) -> Option<String>;

/// Adds the keys of the profile `AWS_PROFILE`, or `default`, if no variable names other credentials.
///
/// Errors: a named file or profile is missing, or the profile cannot be used.
pub(crate) fn apply(mut builder: AmazonS3Builder) -> io::Result<AmazonS3Builder> {
    let mut profile = load(&|name| std::env::var(name).ok().filter(|value| !value.is_empty()))?;
    if builder
        .get_config_value(&AmazonS3ConfigKey::Region)
        .is_some()
    {
        profile.remove("region");
    }
    for (name, key) in [
        (KEY_ID, AmazonS3ConfigKey::AccessKeyId),
        (SECRET, AmazonS3ConfigKey::SecretAccessKey),
        ("aws_session_token", AmazonS3ConfigKey::Token),
        ("region", AmazonS3ConfigKey::Region),
    ] {
        if let Some(value) = profile.remove(name) {
            builder = builder.with_config(key, value);
        }
    }
    Ok(builder)
}

fn load(variable: Variables<'_>) -> io::Result<Profile> {
    if OTHERS.iter().any(|name| variable(name).is_some()) {
        return check_others(variable).map(|()| Profile::new());
    }
    let chosen = variable("AWS_PROFILE").or_else(|| variable("AWS_DEFAULT_PROFILE"));
    let name = chosen.as_deref().unwrap_or("default");
    let config = parse(&read(variable, "AWS_CONFIG_FILE", "~/.aws/config")?, name);
    let credentials = parse(
        &read(variable, CREDENTIALS_FILE, "~/.aws/credentials")?,
        name,
    );
    let exists = config.is_some() || credentials.is_some();
    let mut profile = config.unwrap_or_default();
    if let Some(credentials) = credentials {
        // A key must not get the secret or the token of another one.
        profile
            .retain(|setting, _| !setting.starts_with("aws_") || !credentials.contains_key(KEY_ID));
        profile.extend(credentials);
    }
    let key_count = [KEY_ID, SECRET]
        .iter()
        .filter(|it| profile.contains_key(**it))
        .count();
    let problem = match UNSUPPORTED.iter().find(|it| profile.contains_key(**it)) {
        _ if key_count == 2 => return Ok(profile),
        Some(setting) => format!("has {setting}, which kvd does not support"),
        None if !exists && chosen.is_some() => "does not exist".to_owned(),
        None if key_count == 1 || variable(CREDENTIALS_FILE).is_some() => "lacks a key".to_owned(),
        None if is_true(variable, NO_METADATA) && !is_true(variable, "AWS_SKIP_SIGNATURE") => {
            format!("has no keys, and {NO_METADATA} forbids the role of the machine")
        }
        None => return Ok(profile),
    };
    let file = variable(CREDENTIALS_FILE).unwrap_or_else(|| "~/.aws/credentials".to_owned());
    Err(io::Error::other(format!(
        "the profile {name:?} {problem}: give it {KEY_ID} and {SECRET} in {file:?}, or choose another one \
         with AWS_PROFILE"
    )))
}

fn is_true(variable: Variables<'_>, name: &str) -> bool {
    variable(name).is_some_and(|value| value.eq_ignore_ascii_case("true"))
}

/// Refuses other credentials if all that are named are incomplete.
fn check_others(variable: Variables<'_>) -> io::Result<()> {
    let mut outcome = Ok(());
    for name in OTHERS.iter().filter(|name| variable(name).is_some()) {
        match PAIRS.iter().find(|(first, _)| first == name) {
            Some((_, second)) if variable(second).is_none() => {
                outcome = Err(io::Error::other(format!(
                    "{name} needs {second}: set both or neither"
                )));
            }
            _ => return Ok(()),
        }
    }
    outcome
}

/// Reads the file in the variable `name`, or else the usual one, which counts as empty if it is missing.
fn read(variable: Variables<'_>, name: &str, usual: &str) -> io::Result<String> {
    let named = variable(name);
    let path = named.as_deref().unwrap_or(usual);
    let path = match path.strip_prefix("~/").zip(variable("HOME")) {
        Some((below, home)) => Path::new(&home).join(below),
        None => PathBuf::from(path),
    };
    match kvd_base::text_file::read(&path) {
        // A service may be unable to enter its home directory.
        Err(_) if named.is_none() && !path.exists() => Ok(String::new()),
        text => text.map_err(|error| {
            io::Error::other(format!("{path:?}: {error}: correct the file, or {name}"))
        }),
    }
}

/// Returns the settings of the sections `[NAME]` and `[profile NAME]`, or `None` if there is none.
fn parse(text: &str, name: &str) -> Option<Profile> {
    let mut profile = None;
    let mut is_wanted = false;
    // A line that is indented further than a setting without a value belongs to that one.
    let mut last_indent = usize::MAX;
    for line in text.lines() {
        let indent = line.len() - line.trim_start().len();
        let line = without_comment(line).trim();
        if let Some((section, _)) = line.strip_prefix('[').and_then(|it| it.split_once(']')) {
            let section = section.trim();
            let section = section.strip_prefix("profile ").unwrap_or(section);
            is_wanted = section.trim().trim_matches('"') == name;
            last_indent = usize::MAX;
            if is_wanted {
                profile.get_or_insert_with(Profile::new);
            }
        } else if is_wanted
            && indent <= last_indent
            && let Some((setting, value)) = line.split_once(['=', ':'])
        {
            if value.is_empty() {
                last_indent = indent;
            } else {
                last_indent = usize::MAX;
                let setting = setting.trim().to_ascii_lowercase();
                profile.as_mut()?.insert(setting, value.trim().to_owned());
            }
        }
    }
    profile
}

/// Cuts a comment, which begins a line or follows a blank.
fn without_comment(line: &str) -> &str {
    let mut beginnings = line.match_indices(['#', ';']).map(|(at, _)| &line[..at]);
    let content = beginnings.find(|it| it.is_empty() || it.ends_with(char::is_whitespace));
    content.unwrap_or(line)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the key ID and the secret, or the error.
    fn keys(variables: &[(&str, &str)]) -> String {
        let home = tempfile::tempdir().unwrap();
        let folder = home.path().join(".aws");
        std::fs::create_dir(&folder).unwrap();
        let credentials = "[default] # prod\r\nAWS_ACCESS_KEY_ID = a ; old\n# aws_access_key_id = x\n\
                           aws_secret_access_key: b#=\ns3 =\n  aws_access_key_id = x\n\
                           [half]\naws_access_key_id = c\n";
        let config = "[profile other]\naws_access_key_id=d\naws_secret_access_key=e\n\
                      [profile role]\nrole_arn = arn:x\n[profile machine]\nregion = r\n";
        std::fs::write(folder.join("credentials"), credentials).unwrap();
        std::fs::write(folder.join("config"), config).unwrap();
        let mut all = HashMap::from([("HOME", home.path().to_str().unwrap())]);
        all.extend(variables.iter().copied());
        match load(&|name| all.get(name).map(ToString::to_string)) {
            Ok(mut profile) => [KEY_ID, SECRET]
                .map(|it| profile.remove(it).unwrap_or_default())
                .concat(),
            Err(error) => error.to_string(),
        }
    }

    #[test]
    fn the_keys_are_those_of_the_profile() {
        assert_eq!(keys(&[]), "ab#=");
        assert_eq!(keys(&[("AWS_PROFILE", "other")]), "de");
        assert_eq!(keys(&[("AWS_PROFILE", "machine")]), "");
        assert_eq!(keys(&[("HOME", "/nonexistent")]), "");
        assert_eq!(keys(&[("AWS_ACCESS_KEY_ID", "x")]), "");
        assert_eq!(keys(&[(PAIRS[0].0, "token"), (PAIRS[0].1, "arn")]), "");
    }

    #[test]
    fn what_is_named_and_unusable_is_an_error() {
        for (name, value, error) in [
            ("AWS_PROFILE", "typo", "does not exist"),
            ("AWS_PROFILE", "half", "lacks a key"),
            ("AWS_PROFILE", "role", "has role_arn"),
            ("AWS_PROFILE", "machine", NO_METADATA),
            (PAIRS[0].0, "token", PAIRS[0].1),
            (PAIRS[1].0, "url", PAIRS[1].1),
            (CREDENTIALS_FILE, "~/.aws/config", "lacks a key"),
            (CREDENTIALS_FILE, "~/missing", CREDENTIALS_FILE),
        ] {
            let text = keys(&[(name, value), (NO_METADATA, "True")]);
            assert!(text.contains(error), "{value}: {text}");
        }
    }
}
