//! Many TLS handshakes at once.

use anyhow::{Result, ensure};
use futures_util::future::try_join_all;
use kvd_tests::cluster::Cluster;
use kvd_tests::pki::Authority;
use kvd_tests::secure::Identity;
use kvd_tests::wait::DEADLINE;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::time::timeout;

#[tokio::test(flavor = "multi_thread")]
async fn queued_handshakes_finish_beside_stalled_clients() -> Result<()> {
    let authority = Authority::new("authority")?;
    let folder = tempfile::tempdir()?;
    let files = authority.member_files(folder.path())?;
    let flags = ["--cert-file", &files.cert, "--key-file", &files.key];
    let mut cluster = Cluster::prepare_with_tls(1, &flags, (true, false))?;
    cluster.start_all().await?;
    let address = cluster.members[0].client_address();
    // So many unfinished handshakes make the member queue all further ones.
    let mut stalled = Vec::new();
    for _ in 0..40 {
        let mut socket = TcpStream::connect(&address).await?;
        socket.write_all(b"\x16\x03\x01").await?;
        stalled.push(socket);
    }
    let identity = Identity::new(&authority.pem(), None)?.without_resumption();
    let requests = try_join_all((0..40).map(|_| identity.get(&address, "/version")));
    for response in timeout(DEADLINE, requests).await?? {
        ensure!(response.contains("etcdserver"), "{response}");
    }
    ensure!(!cluster.members[0].log().contains("not finished in time"));
    Ok(())
}
