//! The URLs on which the member listens, and those that it advertises.

use kvd_base::urls::{self, Url};

use super::reader::FlagReader;
use crate::error::{Error, Result, invalid_settings};

/// The listen URLs and advertised URLs, after they have been checked for consistency.
pub(super) struct Addresses {
    pub(super) listen_peer: Vec<Url>,
    pub(super) listen_client: Vec<Url>,
    pub(super) listen_http: Vec<Url>,
    pub(super) listen_metrics: Vec<Url>,
    pub(super) advertise_peer: Vec<Url>,
    pub(super) advertise_client: Vec<Url>,
}

impl Addresses {
    /// Reads the URL flags. `from_file` is true if they come from a config file, in which
    /// `advertise-client-urls` is optional.
    ///
    /// Fails with etcd's error message if a URL is not valid for listening or advertising.
    pub(super) fn read(flags: &FlagReader<'_>, from_file: bool) -> Result<Addresses> {
        let addresses = Addresses {
            listen_peer: read_listen_urls(flags, "listen-peer-urls")?,
            listen_client: read_listen_urls(flags, "listen-client-urls")?,
            listen_http: read_listen_urls(flags, "listen-client-http-urls")?,
            listen_metrics: read_listen_urls(flags, "listen-metrics-urls")?,
            advertise_peer: flags.urls("initial-advertise-peer-urls")?,
            advertise_client: flags.urls("advertise-client-urls")?,
        };
        addresses.check(flags, from_file)?;
        Ok(addresses)
    }

    fn check(&self, flags: &FlagReader<'_>, from_file: bool) -> Result<()> {
        if let Some(url) = find_url_without_host(&self.advertise_peer) {
            let urls = urls::join(&self.advertise_peer);
            return Err(invalid_settings(format!(
                "--initial-advertise-peer-urls {urls:?} must be \"host:port\" (unexpected empty host \
                 ({url}))"
            )));
        }
        if let Some(url) = find_url_without_host(&self.advertise_client) {
            let urls = urls::join(&self.advertise_client);
            return Err(invalid_settings(format!(
                "--advertise-client-urls {urls:?} must be in the format \"host:port\", \
                 \"unix:/path/to/socket\" or \"unixs:/path/to/socket\" (unexpected empty host ({url}))"
            )));
        }
        if !from_file
            && flags.assignments.is_set("listen-client-urls")
            && !flags.assignments.is_set("advertise-client-urls")
        {
            return Err(Error::AdvertiseClientMissing);
        }
        match self
            .listen_http
            .iter()
            .find(|url| self.listen_client.iter().any(|other| other.is_same_address(url)))
        {
            Some(url) => Err(invalid_settings(format!(
                "cannot bind both --listen-client-urls and --listen-client-http-urls on the same url {url}"
            ))),
            None => Ok(()),
        }
    }
}

fn read_listen_urls(flags: &FlagReader<'_>, flag: &str) -> Result<Vec<Url>> {
    let urls = flags.urls(flag)?;
    check_bindable(&urls)?;
    Ok(urls)
}

/// Checks that each URL has a form that can be bound: an IP address, `localhost` or a unix socket.
fn check_bindable(urls: &[Url]) -> Result<()> {
    for url in urls {
        let Some((host, _)) = url.host_and_port() else {
            continue;
        };
        if host != "localhost" && host.parse::<std::net::IpAddr>().is_err() {
            return Err(invalid_settings(format!("expected IP in URL for binding ({url})")));
        }
    }
    Ok(())
}

fn find_url_without_host(urls: &[Url]) -> Option<String> {
    urls.iter()
        .find(|url| url.host_and_port().is_some_and(|(host, _)| host.is_empty()))
        .map(Url::to_string)
}
