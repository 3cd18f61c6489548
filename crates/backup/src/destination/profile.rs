//! The profiles of the AWS tools, in `~/.aws/credentials` and `~/.aws/config`, which the client library does
//! not read.
//!
//! Without access keys, the library falls back to the machine's instance role. So if an environment variable
//! specifies a file or profile that does not exist, kvd fails. Otherwise a typo would silently select other
//! credentials.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::path::{Path, PathBuf};

use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};

/// Environment variables that supply credentials. If any is set, the profile files are ignored.
const CREDENTIAL_VARIABLES: [&str; 4] = [
    "AWS_ACCESS_KEY_ID",
    "AWS_WEB_IDENTITY_TOKEN_FILE",
    "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",
    "AWS_CONTAINER_CREDENTIALS_FULL_URI",
];
/// The library ignores the first variable of each pair unless the second is also set.
const PAIRED_VARIABLES: [(&str, &str); 2] = [
    ("AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_ROLE_ARN"),
    ("AWS_CONTAINER_CREDENTIALS_FULL_URI", "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"),
];
const METADATA_DISABLED_VARIABLE: &str = "AWS_EC2_METADATA_DISABLED";
const CREDENTIALS_FILE_VARIABLE: &str = "AWS_SHARED_CREDENTIALS_FILE";
const KEY_ID: &str = "aws_access_key_id";
const SECRET: &str = "aws_secret_access_key";
const ENDPOINT: &str = "endpoint_url";
/// Profile settings for credential sources that kvd does not support.
const UNSUPPORTED_SETTINGS: [&str; 4] =
    ["role_arn", "credential_process", "sso_session", "sso_start_url"];

/// The settings of a profile, by their names in lower case.
type Profile = HashMap<String, String>;
/// A function that looks up an environment variable. It returns `None` if the variable is unset or empty.
type VariableLookup<'a> = &'a dyn Fn(&str) -> Option<String>;

/// Builds the S3 settings from the environment. If no variable supplies credentials, they are read from the
/// profile that `AWS_PROFILE` specifies, or from the profile `default`.
///
/// Fails if a named file or profile is missing, or the profile cannot be used.
pub(crate) fn settings(environment: &BTreeMap<String, String>) -> io::Result<AmazonS3Builder> {
    let mut profile =
        load_profile(&|name| environment.get(name).filter(|it| !it.is_empty()).cloned())?;
    // Ignore the environment's session token if the profile has a long-term key. Only temporary keys
    // (`ASIA…`) use a token.
    let uses_environment_token = profile.get(KEY_ID).is_none_or(|id| id.starts_with("ASIA"));
    let mut builder = AmazonS3Builder::new();
    for (name, value) in environment.iter().filter(|(name, _)| name.starts_with("AWS_")) {
        if let Ok(key) = name.to_ascii_lowercase().parse()
            && (uses_environment_token || key != AmazonS3ConfigKey::Token)
        {
            builder = builder.with_config(key, value);
        }
    }
    // Ignore the profile's custom endpoint if the environment sets one, or if the profile has no access key.
    // Without a key, the client uses the instance role, whose credentials are meant only for AWS.
    if endpoint(&builder).is_some() || !profile.contains_key(KEY_ID) {
        profile.remove(ENDPOINT);
    }
    if builder.get_config_value(&AmazonS3ConfigKey::Region).is_some() {
        profile.remove("region");
    }
    for (name, key) in [
        (KEY_ID, AmazonS3ConfigKey::AccessKeyId),
        (SECRET, AmazonS3ConfigKey::SecretAccessKey),
        ("aws_session_token", AmazonS3ConfigKey::Token),
        (ENDPOINT, AmazonS3ConfigKey::Endpoint),
        ("region", AmazonS3ConfigKey::Region),
    ] {
        if let Some(value) = profile.remove(name) {
            builder = builder.with_config(key, value);
        }
    }
    Ok(builder)
}

/// Returns the custom endpoint, or `None` if AWS itself is used.
pub(crate) fn endpoint(builder: &AmazonS3Builder) -> Option<String> {
    let keys = [AmazonS3ConfigKey::S3Endpoint, AmazonS3ConfigKey::Endpoint];
    keys.iter().find_map(|key| builder.get_config_value(key))
}

fn load_profile(lookup_variable: VariableLookup<'_>) -> io::Result<Profile> {
    if CREDENTIAL_VARIABLES.iter().any(|name| lookup_variable(name).is_some()) {
        return check_credential_variables(lookup_variable).map(|()| Profile::new());
    }
    let selected_profile =
        lookup_variable("AWS_PROFILE").or_else(|| lookup_variable("AWS_DEFAULT_PROFILE"));
    let name = selected_profile.as_deref().unwrap_or("default");
    let config_text = read_profile_file(lookup_variable, "AWS_CONFIG_FILE", "~/.aws/config")?;
    let config = parse_section(&config_text, name);
    let credentials = parse_section(
        &read_profile_file(lookup_variable, CREDENTIALS_FILE_VARIABLE, "~/.aws/credentials")?,
        name,
    );
    let profile_exists = config.is_some() || credentials.is_some();
    let mut profile = config.unwrap_or_default();
    if let Some(credentials) = credentials {
        // Never combine a key ID from one file with a secret or token from the other.
        profile
            .retain(|setting, _| !setting.starts_with("aws_") || !credentials.contains_key(KEY_ID));
        profile.extend(credentials);
    }
    choose_endpoint(&mut profile, &config_text, lookup_variable);
    let credential_part_count =
        [KEY_ID, SECRET].iter().filter(|it| profile.contains_key(**it)).count();
    let problem = match UNSUPPORTED_SETTINGS.iter().find(|it| profile.contains_key(**it)) {
        _ if credential_part_count == 2 => return Ok(profile),
        Some(setting) => format!("has {setting}, which kvd does not support"),
        None if !profile_exists && selected_profile.is_some() => "does not exist".to_owned(),
        None if credential_part_count == 1
            || lookup_variable(CREDENTIALS_FILE_VARIABLE).is_some() =>
        {
            "lacks a key".to_owned()
        }
        None if is_true(lookup_variable, METADATA_DISABLED_VARIABLE)
            && !is_true(lookup_variable, "AWS_SKIP_SIGNATURE") =>
        {
            format!("has no keys, and {METADATA_DISABLED_VARIABLE} disables the instance role")
        }
        None => return Ok(profile),
    };
    let file = lookup_variable(CREDENTIALS_FILE_VARIABLE)
        .unwrap_or_else(|| "~/.aws/credentials".to_owned());
    Err(io::Error::other(format!(
        "the profile {name:?} {problem}: give it {KEY_ID} and {SECRET} in {file:?}, or choose another one \
         with AWS_PROFILE"
    )))
}

/// Applies the S3 endpoint from the profile's `services` section. Removes the endpoint if configured
/// endpoints are to be ignored.
fn choose_endpoint(profile: &mut Profile, config_text: &str, lookup_variable: VariableLookup<'_>) {
    let services = profile
        .get("services")
        .and_then(|name| parse_section(config_text, &format!("services {name}")));
    if let Some(url) = services.and_then(|mut it| it.remove("s3.endpoint_url")) {
        profile.insert(ENDPOINT.to_owned(), url);
    }
    let ignore_setting = lookup_variable("AWS_IGNORE_CONFIGURED_ENDPOINT_URLS")
        .or_else(|| profile.remove("ignore_configured_endpoint_urls"));
    if ignore_setting.is_some_and(|value| value.eq_ignore_ascii_case("true")) {
        profile.remove(ENDPOINT);
    }
}

fn is_true(lookup_variable: VariableLookup<'_>, name: &str) -> bool {
    lookup_variable(name).is_some_and(|value| value.eq_ignore_ascii_case("true"))
}

/// Fails if the credential variables that are set are all unusable, because each needs a second variable that
/// is unset. See `PAIRED_VARIABLES`.
fn check_credential_variables(lookup_variable: VariableLookup<'_>) -> io::Result<()> {
    let mut outcome = Ok(());
    for name in CREDENTIAL_VARIABLES.iter().filter(|name| lookup_variable(name).is_some()) {
        match PAIRED_VARIABLES.iter().find(|(first, _)| first == name) {
            Some((_, second)) if lookup_variable(second).is_none() => {
                outcome =
                    Err(io::Error::other(format!("{name} needs {second}: set both or neither")));
            }
            _ => return Ok(()),
        }
    }
    outcome
}

/// Reads the file that the variable `name` specifies, or else `default_path`. A missing default file counts
/// as empty.
fn read_profile_file(
    lookup_variable: VariableLookup<'_>,
    name: &str,
    default_path: &str,
) -> io::Result<String> {
    let configured_path = lookup_variable(name);
    let path = configured_path.as_deref().unwrap_or(default_path);
    let path = match path.strip_prefix("~/").zip(lookup_variable("HOME")) {
        Some((relative_path, home)) => Path::new(&home).join(relative_path),
        None => PathBuf::from(path),
    };
    match kvd_base::text_file::read(&path) {
        // Treat an inaccessible default file as missing too: a service may not be allowed to enter its home
        // directory.
        Err(_) if configured_path.is_none() && !path.exists() => Ok(String::new()),
        text => text.map_err(|error| {
            io::Error::other(format!(
                "{path:?}: {error}: correct the file, or set {name} to another one"
            ))
        }),
    }
}

/// Returns the settings of the sections `[NAME]` and `[profile NAME]`, or `None` if there is none.
fn parse_section(text: &str, name: &str) -> Option<Profile> {
    let mut profile = None;
    let mut is_in_wanted_section = false;
    // A setting without a value opens a nested block. Its indented lines are stored as `OUTER.INNER`.
    let mut enclosing_block: Option<(usize, String)> = None;
    for line in text.lines() {
        let indent = line.len() - line.trim_start().len();
        let line = without_comment(line).trim();
        if let Some((section, _)) = line.strip_prefix('[').and_then(|it| it.split_once(']')) {
            let section = section.trim();
            let section = section.strip_prefix("profile ").unwrap_or(section);
            is_in_wanted_section = section.trim().trim_matches('"') == name;
            enclosing_block = None;
            if is_in_wanted_section {
                profile.get_or_insert_with(Profile::new);
            }
        } else if is_in_wanted_section && let Some((setting, value)) = line.split_once(['=', ':']) {
            let mut setting = setting.trim().to_ascii_lowercase();
            enclosing_block = enclosing_block.filter(|(outer_indent, _)| indent > *outer_indent);
            if let Some((_, name)) = &enclosing_block {
                setting = format!("{name}.{setting}");
            }
            if value.is_empty() {
                enclosing_block.get_or_insert((indent, setting));
            } else {
                profile.as_mut()?.insert(setting, value.trim().to_owned());
            }
        }
    }
    profile
}

/// Strips a comment that starts the line or follows whitespace.
fn without_comment(line: &str) -> &str {
    line.match_indices(['#', ';'])
        .map(|(at, _)| &line[..at])
        .find(|it| it.is_empty() || it.ends_with(char::is_whitespace))
        .unwrap_or(line)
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
        match load_profile(&|name| all.get(name).map(ToString::to_string)) {
            Ok(mut profile) => {
                [KEY_ID, SECRET].map(|it| profile.remove(it).unwrap_or_default()).concat()
            }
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
        assert_eq!(keys(&[(PAIRED_VARIABLES[0].0, "token"), (PAIRED_VARIABLES[0].1, "arn")]), "");
    }

    #[test]
    fn the_keys_of_a_profile_get_its_endpoint_and_no_foreign_token() {
        let home = tempfile::tempdir().unwrap();
        let rest = "aws_secret_access_key = s\nendpoint_url = own";
        let config = format!(
            "[default]\naws_access_key_id = a\n{rest}\n[profile role]\nendpoint_url = own\n\
             [profile temporary]\naws_access_key_id = ASIA1\n{rest}\nservices = x\n\
             [services x]\ns3 =\n  endpoint_url = s3\nsts =\n  endpoint_url = sts\n"
        );
        std::fs::write(home.path().join("config"), config).unwrap();
        for (variable, url, has_token) in [
            (("AWS_PROFILE", "default"), Some("own"), false),
            (("AWS_PROFILE", "temporary"), Some("s3"), true),
            (("AWS_PROFILE", "role"), None, true),
            (("AWS_ACCESS_KEY_ID", "b"), None, true),
            (("AWS_ENDPOINT_URL", "other"), Some("other"), false),
            (("AWS_IGNORE_CONFIGURED_ENDPOINT_URLS", "true"), None, false),
        ] {
            let variables = [
                ("HOME", home.path().to_str().unwrap()),
                ("AWS_CONFIG_FILE", "~/config"),
                ("AWS_SESSION_TOKEN", "t"),
                variable,
            ];
            let builder =
                settings(&variables.map(|(name, value)| (name.into(), value.into())).into())
                    .unwrap();
            assert_eq!(endpoint(&builder).as_deref(), url, "{variable:?}");
            let token = builder.get_config_value(&AmazonS3ConfigKey::Token);
            assert_eq!(token.is_some(), has_token, "{variable:?}");
        }
    }

    #[test]
    fn what_is_named_and_unusable_is_an_error() {
        for (name, value, error) in [
            ("AWS_PROFILE", "typo", "does not exist"),
            ("AWS_PROFILE", "half", "lacks a key"),
            ("AWS_PROFILE", "role", "has role_arn"),
            ("AWS_PROFILE", "machine", METADATA_DISABLED_VARIABLE),
            (PAIRED_VARIABLES[0].0, "token", PAIRED_VARIABLES[0].1),
            (PAIRED_VARIABLES[1].0, "url", PAIRED_VARIABLES[1].1),
            (CREDENTIALS_FILE_VARIABLE, "~/.aws/config", "lacks a key"),
            (CREDENTIALS_FILE_VARIABLE, "~/missing", CREDENTIALS_FILE_VARIABLE),
        ] {
            let text = keys(&[(name, value), (METADATA_DISABLED_VARIABLE, "True")]);
            assert!(text.contains(error), "{value}: {text}");
        }
    }
}
