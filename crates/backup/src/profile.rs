//! The credentials file of the AWS tools, `~/.aws/credentials`, which the client library does not read.

use std::env;
use std::path::PathBuf;

use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};

/// Variables that name other credentials. The file counts only without them.
const OTHERS: [&str; 4] = [
    "AWS_ACCESS_KEY_ID",
    "AWS_WEB_IDENTITY_TOKEN_FILE",
    "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",
    "AWS_CONTAINER_CREDENTIALS_FULL_URI",
];

/// Adds the keys of the profile `AWS_PROFILE`, or `default`, if no variable names other credentials.
pub(crate) fn apply(builder: AmazonS3Builder) -> AmazonS3Builder {
    if OTHERS.iter().any(|name| env::var_os(name).is_some()) {
        return builder;
    }
    let named_file = env::var_os("AWS_SHARED_CREDENTIALS_FILE").map(PathBuf::from);
    let usual = || Some(PathBuf::from(env::var_os("HOME")?).join(".aws/credentials"));
    let Some(text) = named_file
        .or_else(usual)
        .and_then(|path| kvd_api::text_file::read(&path).ok())
    else {
        return builder;
    };
    let name = env::var("AWS_PROFILE").unwrap_or_else(|_| "default".to_owned());
    keys(&text, &name).fold(builder, |builder, (key, value)| {
        builder.with_config(key, value)
    })
}

/// Returns the keys of a profile.
fn keys<'a>(text: &'a str, name: &'a str) -> impl Iterator<Item = (AmazonS3ConfigKey, &'a str)> {
    let is_other = move |line: &&str| line.trim() != format!("[{name}]");
    let lines = text.lines().skip_while(is_other).skip(1);
    let section = lines.take_while(|line| !line.trim_start().starts_with('['));
    section.filter_map(|line| {
        let (key, value) = line.split_once('=')?;
        let key = match key.trim().to_ascii_lowercase().as_str() {
            "aws_access_key_id" => AmazonS3ConfigKey::AccessKeyId,
            "aws_secret_access_key" => AmazonS3ConfigKey::SecretAccessKey,
            "aws_session_token" => AmazonS3ConfigKey::Token,
            _ => return None,
        };
        Some((key, value.trim()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_keys_are_those_of_the_profile() {
        let file = "[default]\naws_access_key_id = a\n\n[other]\nAWS_ACCESS_KEY_ID=b\n\
                    aws_secret_access_key = c=\nregion = x\n[last]\naws_session_token = d\n";
        let read = |name| keys(file, name).map(|(_, value)| value).collect::<Vec<_>>();
        assert_eq!(read("default"), ["a"]);
        assert_eq!(read("other"), ["b", "c="]);
        assert!(read("none").is_empty());
    }
}
