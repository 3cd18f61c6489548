//! `--discovery-dns`: where to find other members.
//!
//! ```text
//! etcd.kvd.svc.cluster.local        every address of the name, at the port of this member's peers
//! tasks.etcd:2380,10.0.0.7:2380     several, with ports
//! file:/etc/kvd/peers               one HOST[:PORT] per line, read again each time
//! ```

use std::fmt;

/// A source of member addresses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Source {
    /// All addresses of a host. The host may itself be an address.
    Host {
        /// The host, without brackets. A name with a final dot is absolute.
        host: String,
        /// The port for peers.
        port: u16,
    },
    /// The path of a file with more hosts.
    File(String),
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Source::Host { host, port } if host.contains(':') => write!(f, "[{host}]:{port}"),
            Source::Host { host, port } => write!(f, "{host}:{port}"),
            Source::File(path) => write!(f, "file:{path}"),
        }
    }
}

/// Parses a list of sources. Entries without a port get `port`.
///
/// Fails with the first invalid entry.
pub fn parse(text: &str, port: u16) -> Result<Vec<Source>, String> {
    text.split(',')
        .map(str::trim)
        .filter(|entry| !entry.is_empty())
        .map(|entry| match entry.strip_prefix("file:") {
            Some(path) if !path.is_empty() => Ok(Source::File(path.to_owned())),
            Some(_) => Err(entry.to_owned()),
            None => host(entry, port).ok_or_else(|| entry.to_owned()),
        })
        .collect()
}

/// Parses the lines of a file. Empty lines and lines that begin with `#` are skipped.
///
/// Fails with the first invalid line.
pub fn parse_lines(text: &str, port: u16) -> Result<Vec<Source>, String> {
    let lines =
        text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
    lines.map(|line| host(line, port).ok_or_else(|| line.to_owned())).collect()
}

fn host(entry: &str, port: u16) -> Option<Source> {
    let (host, port) = if let Some(rest) = entry.strip_prefix('[') {
        let (host, rest) = rest.split_once(']')?;
        match rest.strip_prefix(':') {
            Some(port) => (host, port.parse().ok()?),
            None if rest.is_empty() => (host, port),
            None => return None,
        }
    } else {
        match entry.rsplit_once(':') {
            // More than one colon without brackets is an IPv6 address.
            Some((host, _)) if host.contains(':') => (entry, port),
            Some((host, port)) => (host, port.parse().ok()?),
            None => (entry, port),
        }
    };
    let fits = !host.is_empty() && port != 0 && host.chars().all(is_host_character);
    fits.then(|| Source::Host { host: host.to_owned(), port })
}

fn is_host_character(c: char) -> bool {
    c.is_ascii_alphanumeric() || "-_.:%".contains(c)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(text: &str) -> Vec<String> {
        let sources = parse(text, 2380).expect("readable");
        sources.iter().map(Source::to_string).collect()
    }

    #[test]
    fn names_addresses_and_files_are_distinguished() {
        assert_eq!(texts("etcd.kvd.svc."), ["etcd.kvd.svc.:2380"], "absolute");
        assert_eq!(texts("a:1, 10.0.0.7 ,"), ["a:1", "10.0.0.7:2380"]);
        assert_eq!(texts("[fd00::1]:7,fd00::2"), ["[fd00::1]:7", "[fd00::2]:2380"]);
        assert_eq!(texts("file:/etc/peers"), ["file:/etc/peers"]);
        for wrong in ["a:b", "a:0", "file:", "http://a:1", "[::1", "a b", "[::1]x"] {
            assert!(parse(wrong, 2380).is_err(), "{wrong}");
        }
        let sources = parse_lines("# hosts\n\na:1\n b \n", 9).expect("readable");
        let lines: Vec<String> = sources.iter().map(Source::to_string).collect();
        assert_eq!(lines, ["a:1", "b:9"]);
        assert_eq!(parse_lines("a:1\nb:x\n", 9), Err("b:x".to_owned()));
    }
}
