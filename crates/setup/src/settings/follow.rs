//! The flags for following another cluster.

use kvd_client::{Builder, Client, TlsOptions};
use kvd_migration::{Account, SourceCluster};

use super::reader::Reader;
use crate::error::{Result, unusable};
use crate::flags::value;

/// Reads the flags. Returns `None` without `--follow`.
///
/// Fails if an endpoint or a file cannot be used, or a flag lacks the one that it belongs to.
pub(super) fn source_cluster(read: &Reader<'_>) -> Result<Option<SourceCluster>> {
    let endpoints = value::list(read.given.get("follow"));
    let is_read_only = read.bool("follow-read-only");
    if endpoints.is_empty() {
        let others = ["cacert", "cert", "key", "user", "password-file"];
        let mut others = others.map(|flag| read.non_empty(&format!("follow-{flag}"))).into_iter();
        return if is_read_only || others.any(|text| text.is_some()) {
            Err(unusable("the --follow-… flags require endpoints in --follow"))
        } else {
            Ok(None)
        };
    }
    let builder = with_tls(read, Client::builder(endpoints))?;
    SourceCluster::new(builder, account(read)?, is_read_only)
        .map(Some)
        .map_err(|error| unusable(format!("--follow: {error}")))
}

fn with_tls(read: &Reader<'_>, builder: Builder) -> Result<Builder> {
    let [authority, certificate, key] =
        ["follow-cacert", "follow-cert", "follow-key"].map(|flag| read.path(flag));
    let mut tls = TlsOptions::new();
    match (certificate, key) {
        (Some(_), Some(_)) if !asks_for_certificates(read) => {
            return Err(unusable(
                "--follow-cert: the source cluster requires client certificates, so this cluster must \
                 require them too: set --client-cert-auth and --trusted-ca-file, and use https in \
                 --listen-client-urls",
            ));
        }
        (Some(certificate), Some(key)) => {
            let texts = (load(&certificate)?, load(&key)?);
            tls = if certificate.is_file() && key.is_file() {
                tls.identity(certificate, key)
            } else {
                tls.identity_pem(texts.0, texts.1)
            };
        }
        (None, None) if authority.is_none() => return Ok(builder),
        (None, None) => {}
        _ => {
            return Err(unusable("--follow-cert and --follow-key must be given together"));
        }
    }
    if let Some(authority) = authority {
        let text = load(&authority)?;
        tls = if authority.is_file() { tls.ca(authority) } else { tls.ca_pem(text) };
    }
    Ok(builder.tls(tls))
}

/// Reads a TLS file. The client needs the text of a pipe, and of a file that was removed before a repair. It
/// reads other files for each connection.
fn load(path: &std::path::Path) -> Result<Vec<u8>> {
    kvd_base::settings_file::load(path)
        .map_err(|error| unusable(format!("--follow: open {}: {error}", path.display())))
}

/// Returns true if no client can come without a certificate.
fn asks_for_certificates(read: &Reader<'_>) -> bool {
    let urls = ["listen-client-urls", "listen-client-http-urls"].map(|flag| read.given.get(flag));
    let mut urls = urls.into_iter().flat_map(value::list);
    read.bool("client-cert-auth")
        && !urls.any(|url| url.starts_with("http:") || url.starts_with("unix:"))
}

fn account(read: &Reader<'_>) -> Result<Option<Account>> {
    match (read.given.secret("follow-user"), read.path("follow-password-file")) {
        (Some(user), Some(file)) => {
            Account::read(user.clone(), file.clone()).map(Some).map_err(|error| {
                unusable(format!("--follow-password-file {}: {error}", file.display()))
            })
        }
        (None, None) => Ok(None),
        _ => Err(unusable("--follow-user and --follow-password-file must be given together")),
    }
}
