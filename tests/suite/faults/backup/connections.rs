//! Object stores with a private CA, or behind a proxy.

use std::sync::Arc;

use anyhow::{Result, ensure};
use kvd_tests::pki::Authority;
use kvd_tests::ports::Port;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;

use super::audits::start;
use super::bucket::Bucket;
use super::{URL, read, refused, restore, wait_fresh};

#[tokio::test(flavor = "multi_thread")]
async fn a_private_ca_and_a_proxy_come_from_their_variables() -> Result<()> {
    let bucket = Bucket::start().await?;
    let cluster = start(&bucket, &[]).await?;
    cluster.members[0].put("a", "1").await?;
    wait_fresh(&cluster.members[0]).await?;
    let files = Authority::new("private")?.member_files(cluster.folder())?;
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let config = rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_single_cert(
            vec![CertificateDer::from_pem_file(&files.cert)?],
            PrivateKeyDer::from_pem_file(&files.key)?,
        )?;
    let acceptor = TlsAcceptor::from(Arc::new(config));
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let secure = ("AWS_ENDPOINT_URL", format!("https://{}", listener.local_addr()?));
    let plain = bucket.variables()[0].1.clone();
    let address = plain.replace("http://", "");
    // The tasks end with the runtime of the test.
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let handshake = acceptor.accept(stream);
            let address = address.clone();
            tokio::spawn(async move {
                tokio::io::copy_bidirectional(
                    &mut handshake.await?,
                    &mut TcpStream::connect(address).await?,
                )
                .await
            });
        }
    });
    let with = |more: &[(&'static str, String)]| [&bucket.variables()[..], more].concat();
    let dir = cluster.folder().join("secure");
    let error = refused(URL, &[], &dir, &with(std::slice::from_ref(&secure)))?;
    ensure!(
        error.contains("signed by unknown authority") && error.contains("AWS_CA_BUNDLE"),
        "{error}"
    );
    restore(URL, &[], &dir, &with(&[secure, ("AWS_CA_BUNDLE", files.authority)]))?;
    ensure!(read(&dir, "a")?.1.as_deref() == Some("1"));

    // The bucket is the proxy of a port at which nothing listens.
    let closed = Port::reserve()?;
    let dir = cluster.folder().join("proxied");
    let endpoint = ("AWS_ENDPOINT_URL", format!("http://127.0.0.1:{}", closed.number()));
    restore(URL, &[], &dir, &with(&[endpoint, ("AWS_PROXY_URL", plain)]))?;
    ensure!(read(&dir, "a")?.1.as_deref() == Some("1"));
    Ok(())
}
