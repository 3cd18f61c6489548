//! Keeps passwords and tokens out of logs, pages and errors.

use std::fmt;

/// The text that stands for a secret.
pub const HIDDEN: &str = "…";

/// The longest password that bcrypt can hash.
pub const PASSWORD_BYTES_MAX: usize = 72;

/// A password or token. It has no `Display`, and `Debug` prints [`HIDDEN`].
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(String);

impl Secret {
    /// Wraps a text.
    pub fn new(text: impl Into<String>) -> Secret {
        Secret(text.into())
    }

    /// Returns the text, for the code that sends or hashes it.
    pub fn expose(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(HIDDEN)
    }
}

/// Hides `USER:PASSWORD@` and `?QUERY` in an address or a list of addresses.
///
/// A password may contain any separator. So everything up to the last `@` is hidden, also other
/// addresses of the list.
pub fn hide_credentials(text: &str) -> String {
    let query = text.find('?').filter(|at| text[..*at].contains([':', '/', '.']));
    let (address, query) = text.split_at(query.unwrap_or(text.len()));
    let hidden_query = if query.is_empty() { "" } else { "?…" };
    let login = text.find('@').and_then(|first| {
        let before = &text[..first.min(address.len())];
        let after_scheme = before.rfind("://").map(|at| at + "://".len());
        after_scheme.or(before.contains(':').then_some(0))
    });
    match (login, address.rfind('@')) {
        (Some(start), Some(end)) if !query.contains('@') => {
            let scheme = &address[..start];
            let host = &address[end..];
            format!("{scheme}{HIDDEN}{host}{hidden_query}")
        }
        // The `?` is part of a password, or the `@` part of a query.
        (Some(start), _) => format!("{}{HIDDEN}", &address[..start]),
        (None, _) => format!("{address}{hidden_query}"),
    }
}

/// Applies [`hide_credentials`] to each word of a message.
pub fn hide_credentials_in(message: &str) -> String {
    let words: Vec<String> = message.split(' ').map(hide_credentials).collect();
    words.join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_are_hidden_and_the_rest_stays() {
        for (text, shown) in [
            ("a=http://h:1,b=http://j:2", "a=http://h:1,b=http://j:2"),
            ("me@example.org", "me@example.org"),
            ("data-dir?", "data-dir?"),
            ("s3://key:d/e@bucket/f?sig=g", "s3://…@bucket/f?…"),
            ("http://h:1,http://root:i@j:2", "http://h:1,http://…@j:2"),
            ("http://root:a,b@c@j:2", "http://…@j:2"),
            ("http://root:a?b@j:2", "http://…"),
            ("http://j:2/?user=a@b&token=c", "http://…"),
            ("root:a@j:2", "…@j:2"),
            ("j:2?token=a", "j:2?…"),
        ] {
            assert_eq!(hide_credentials(text), shown);
        }
        assert_eq!(format!("{:?}", Some(Secret::new("a"))), "Some(…)");
    }
}
