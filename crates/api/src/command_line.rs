//! The command line as logs and debug pages show it: without secrets.

/// Flags whose value has a password.
const SECRET_FLAGS: [&str; 2] = ["discovery-password", "discovery-user"];
const HIDDEN: &str = "…";

/// Returns the words of this process, without passwords, and without the credentials and options of URLs.
pub fn shown() -> Vec<String> {
    let words = std::env::args_os().map(|word| word.to_string_lossy().into_owned());
    without_secrets(&words.collect::<Vec<_>>())
}

fn without_secrets(arguments: &[String]) -> Vec<String> {
    let is_secret = |flag: &str| SECRET_FLAGS.contains(&flag.trim_start_matches('-'));
    let flags = std::iter::once("").chain(arguments.iter().map(String::as_str));
    let hidden = flags
        .zip(arguments)
        .map(|(before, word)| match word.split_once('=') {
            _ if is_secret(before) => HIDDEN.to_owned(),
            Some((flag, _)) if is_secret(flag) => format!("{flag}={HIDDEN}"),
            _ => word
                .split(',')
                .map(without_credentials)
                .collect::<Vec<_>>()
                .join(","),
        });
    hidden.collect()
}

fn without_credentials(word: &str) -> String {
    let Some((start, rest)) = word.split_once("://") else {
        return word.to_owned();
    };
    let rest = match rest.split_once('?') {
        Some((path, _)) => format!("{path}?{HIDDEN}"),
        None => rest.to_owned(),
    };
    match rest.rsplit_once('@') {
        Some((_, host)) => format!("{start}://{HIDDEN}@{host}"),
        None => format!("{start}://{rest}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passwords_are_hidden_and_the_rest_stays() {
        let line = "kvd --discovery-password a=b -discovery-user=root:c --backup-to=s3://key:d/e@bucket/f?sig=g \
                    --follow http://h:1,http://root:i@j:2 --name=k";
        let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
        assert_eq!(
            without_secrets(&words).join(" "),
            "kvd --discovery-password … -discovery-user=… --backup-to=s3://…@bucket/f?… \
             --follow http://h:1,http://…@j:2 --name=k"
        );
    }
}
