//! Reads URLs like etcd (`client/pkg/types/urls.go`) and keeps their text unchanged.
//!
//! A URL library would normalise the text: `http://x:80` loses its port, and a slash appears. But
//! the member ID is a hash of the text, and logs and comparisons use it.

use std::collections::BTreeMap;
use std::fmt;

/// The scheme of a URL.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Scheme {
    /// TCP without TLS.
    Http,
    /// TCP with TLS.
    Https,
    /// A unix socket without TLS.
    Unix,
    /// A unix socket with TLS.
    Unixs,
}

impl Scheme {
    /// Returns true for a unix socket.
    pub fn is_unix(self) -> bool {
        matches!(self, Scheme::Unix | Scheme::Unixs)
    }

    /// Returns true for a scheme with TLS.
    pub fn is_tls(self) -> bool {
        matches!(self, Scheme::Https | Scheme::Unixs)
    }
}

/// The reason why a text is not a valid URL of a member, in etcd's words.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Error(String);

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Error {}

fn bad_scheme(text: &str) -> Error {
    Error(format!("URL scheme must be http, https, unix, or unixs: {text}"))
}

/// A URL of a listener or a member.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Url {
    text: String,
    scheme: Scheme,
    /// `host:port`, or the part of a unix URL before the first slash.
    authority: String,
    path: String,
}

impl Url {
    /// Reads one URL. Ignores white space around it.
    pub fn parse(text: &str) -> Result<Url, Error> {
        let text = text.trim();
        if text.chars().any(|c| c.is_control() || c == ' ') {
            return Err(Error(format!("parse {text:?}: invalid character in URL")));
        }
        let Some((scheme, rest)) = text.split_once(':') else {
            return Err(bad_scheme(text));
        };
        let lower = scheme.to_ascii_lowercase();
        let kind = match lower.as_str() {
            "http" => Scheme::Http,
            "https" => Scheme::Https,
            "unix" => Scheme::Unix,
            "unixs" => Scheme::Unixs,
            _ if scheme.starts_with(|c: char| c.is_ascii_alphabetic()) => {
                return Err(bad_scheme(text));
            }
            _ => {
                return Err(Error(format!(
                    "parse {text:?}: first path segment in URL cannot contain colon"
                )));
            }
        };
        let (authority, path) = match rest.strip_prefix("//") {
            Some(rest) => rest.split_at(rest.find('/').unwrap_or(rest.len())),
            None => ("", rest),
        };
        let url = Url {
            text: format!("{lower}:{rest}"),
            scheme: kind,
            authority: authority.to_owned(),
            path: path.to_owned(),
        };
        if !kind.is_unix() {
            url.check_tcp()?;
        }
        Ok(url)
    }

    fn check_tcp(&self) -> Result<(), Error> {
        let Some((_, port)) = self.host_and_port() else {
            return Err(Error(format!("URL address does not have the form \"host:port\": {self}")));
        };
        if !port.bytes().all(|b| b.is_ascii_digit()) {
            let url = &self.text;
            let port = format!(":{port}");
            return Err(Error(format!("parse {url:?}: invalid port {port:?} after host")));
        }
        if !self.path.is_empty() {
            return Err(Error(format!("URL must not contain a path: {self}")));
        }
        Ok(())
    }

    /// The scheme.
    pub fn scheme(&self) -> Scheme {
        self.scheme
    }

    /// Returns true if both URLs name the same address or socket, with or without TLS.
    pub fn is_same_address(&self, other: &Url) -> bool {
        let sockets = (self.scheme.is_unix(), other.scheme.is_unix());
        match sockets {
            (true, true) => self.socket_path() == other.socket_path(),
            (false, false) => self.authority == other.authority,
            _ => false,
        }
    }

    /// The original text, with the scheme in lower case.
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// `host:port` of a TCP URL.
    pub fn authority(&self) -> &str {
        &self.authority
    }

    /// Returns the host without brackets, and the port. Returns `None` if one is missing and for
    /// unix URLs.
    pub fn host_and_port(&self) -> Option<(&str, &str)> {
        if self.scheme.is_unix() {
            return None;
        }
        let (host, port) = self.authority.rsplit_once(':')?;
        if let Some(inner) = host.strip_prefix('[') {
            return Some((inner.strip_suffix(']')?, port));
        }
        (!host.contains(':') && !host.contains('@')).then_some((host, port))
    }

    /// Returns the file of a unix socket. As in etcd, it is host and path together, so
    /// `unix://localhost:m1` is the file `localhost:m1` in the working directory.
    pub fn socket_path(&self) -> String {
        format!("{}{}", self.authority, self.path)
    }
}

impl fmt::Display for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// Reads URLs separated by commas. As in etcd, the result is sorted and has no duplicates. An empty
/// text has no URLs.
pub fn parse_list(text: &str) -> Result<Vec<Url>, Error> {
    if text.is_empty() {
        return Ok(Vec::new());
    }
    let mut urls = text.split(',').map(Url::parse).collect::<Result<Vec<_>, _>>()?;
    urls.sort();
    urls.dedup();
    Ok(urls)
}

/// Checks the URLs of a member. Returns their texts in etcd's order.
///
/// Fails if the list is empty, or if [`Url::parse`] rejects a URL.
pub fn canonical(texts: &[String]) -> Result<Vec<String>, Error> {
    if texts.is_empty() {
        return Err(Error("no valid URLs given".to_owned()));
    }
    let urls: Result<Vec<Url>, Error> = texts.iter().map(|text| Url::parse(text)).collect();
    let mut texts: Vec<String> = urls?.iter().map(Url::to_string).collect();
    texts.sort();
    Ok(texts)
}

/// Joins the texts of `urls` with commas.
pub fn join(urls: &[Url]) -> String {
    urls.iter().map(Url::as_str).collect::<Vec<_>>().join(",")
}

/// The peer URLs of the initial members, by name.
pub type Members = BTreeMap<String, Vec<Url>>;

/// Reads `a=http://x:1,a=http://y:1,b=http://z:1` (`client/pkg/types/urlsmap.go`).
pub fn parse_members(text: &str) -> Result<Members, Error> {
    let mut members = Members::new();
    for pair in text.split(',').filter(|pair| !pair.is_empty()) {
        let (name, url) = pair.split_once('=').unwrap_or((pair, ""));
        members.entry(name.to_owned()).or_default().push(Url::parse(url)?);
    }
    for urls in members.values_mut() {
        urls.sort();
    }
    Ok(members)
}

/// Formats `members` as sorted `name=URL` pairs.
pub fn join_members(members: &Members) -> String {
    let mut pairs: Vec<String> = members
        .iter()
        .flat_map(|(name, urls)| urls.iter().map(move |url| format!("{name}={url}")))
        .collect();
    pairs.sort();
    pairs.join(",")
}

/// Returns the URLs as texts.
pub fn texts(urls: &[Url]) -> Vec<String> {
    urls.iter().map(ToString::to_string).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_the_text_and_splits_it() {
        let url = Url::parse(" HTTP://Etcd-0.etcd:80 ").expect("parse");
        assert_eq!(url.as_str(), "http://Etcd-0.etcd:80");
        assert_eq!(url.host_and_port(), Some(("Etcd-0.etcd", "80")));
        let six = Url::parse("http://[::1]:2379").expect("parse");
        assert_eq!(six.host_and_port(), Some(("::1", "2379")));
    }

    #[test]
    fn names_files_of_unix_sockets() {
        for (text, path) in [
            ("unix:///run/kvd.sock", "/run/kvd.sock"),
            ("unix:/run/kvd.sock", "/run/kvd.sock"),
            ("unix://localhost:m1", "localhost:m1"),
        ] {
            assert_eq!(Url::parse(text).expect("parse").socket_path(), path);
        }
    }

    #[test]
    fn errors_have_etcds_text() {
        for (text, complaint) in [
            ("localhost:2380", "URL scheme must be http, https, unix, or unixs: localhost:2380"),
            (
                "127.0.0.1:2380",
                "parse \"127.0.0.1:2380\": first path segment in URL cannot contain colon",
            ),
            ("http://a:b", "parse \"http://a:b\": invalid port \":b\" after host"),
            ("http://a", "URL address does not have the form \"host:port\": http://a"),
            ("http://a:1/x", "URL must not contain a path: http://a:1/x"),
            ("http://a:1/", "URL must not contain a path: http://a:1/"),
            ("", "URL scheme must be http, https, unix, or unixs: "),
        ] {
            assert_eq!(Url::parse(text).expect_err(text).to_string(), complaint);
        }
        for text in ["http://[::1:1", "http://u@h:1", "http://::1:1"] {
            let complaint = Url::parse(text).expect_err(text).to_string();
            assert!(complaint.contains("\"host:port\""), "{complaint}");
        }
    }

    #[test]
    fn lists_are_sorted_and_each_once() {
        let urls = parse_list("http://b:1,http://a:1,http://b:1").expect("parse");
        assert_eq!(join(&urls), "http://a:1,http://b:1");
        assert_eq!(parse_list(""), Ok(Vec::new()));
    }

    #[test]
    fn members_may_have_several_urls() {
        let members = parse_members("b=http://z:1,a=http://y:1,a=http://x:1,").expect("parse");
        assert_eq!(join_members(&members), "a=http://x:1,a=http://y:1,b=http://z:1");
        assert!(parse_members("a").is_err());
    }
}
