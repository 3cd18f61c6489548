//! Endpoints from DNS: the SRV records `_etcd-client-ssl._tcp` and `_etcd-client._tcp` of a domain.
//!
//! Source: etcd `client/pkg/srv/srv.go`, `etcdctl/ctlv3/command/global.go`.

use kvd_base::go::quote::quote;

use crate::args::SrvDiscovery;
use crate::failure::{Failure, Outcome};
use crate::print::Streams;

/// Looks up the endpoints of the domain, those with TLS first.
pub(crate) async fn discover_endpoints(
    discovery: SrvDiscovery<'_>,
    to: &mut Streams<'_>,
) -> Result<Vec<String>, Failure> {
    let mut endpoints = kvd_client::discover(discovery.domain, discovery.name).await?;
    if !discovery.is_insecure {
        drop_insecure_endpoints(&mut endpoints, to)?;
    }
    Ok(endpoints)
}

fn drop_insecure_endpoints(endpoints: &mut Vec<String>, to: &mut Streams<'_>) -> Outcome {
    let (insecure, secure) = std::mem::take(endpoints)
        .into_iter()
        .partition::<Vec<_>, _>(|endpoint| endpoint.starts_with("http://"));
    for endpoint in insecure {
        let endpoint = quote(endpoint.as_bytes());
        writeln!(to.err, "ignoring discovered insecure endpoint {endpoint}")?;
    }
    *endpoints = secure;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_without_tls_are_left_out_and_told() {
        let mut out = Vec::new();
        let mut err = Vec::new();
        let mut to = Streams { out: &mut out, err: &mut err };
        let mut endpoints = vec!["https://a:1".to_owned(), "http://b:2".to_owned()];
        drop_insecure_endpoints(&mut endpoints, &mut to).expect("written");
        assert_eq!(endpoints, ["https://a:1"]);
        assert_eq!(
            String::from_utf8(err).expect("text"),
            "ignoring discovered insecure endpoint \"http://b:2\"\n"
        );
    }
}
