//! Libraries of Go, Rust, Java and Python, tested by packages in folders of these names that know kvd by
//! its endpoints alone.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use kvd_tests::cluster::Cluster;
use kvd_tests::production::{Production, ROOT_PASSWORD};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

const TARGET: &str = concat!(env!("CARGO_TARGET_TMPDIR"), "/..");

/// Starts three members and runs a package's own tests in `folder` against them.
async fn passes(folder: &str, program: &str, arguments: &[&str]) -> Result<()> {
    let cluster = Cluster::start(3, &[]).await?;
    let endpoints: Vec<String> = cluster.members.iter().map(|m| m.client_address()).collect();
    let output = Command::new(program)
        .args(arguments)
        .current_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("foreign").join(folder))
        .env("KVD_ENDPOINTS", endpoints.join(","))
        // Has most of what the Rust package needs already.
        .env("CARGO_TARGET_DIR", TARGET)
        // CI sets it for test programs. Build scripts would see it, and everything would be built again.
        .env_remove("RUSTC_BOOTSTRAP")
        .output()
        .with_context(|| format!("{program} is missing"))?;
    ensure!(
        output.status.success(),
        "{}{}",
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs programs beside Rust: make foreign"]
async fn clientv3_works_against_three_members() -> Result<()> {
    passes("go", "go", &["test", "-count=1", "./..."]).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs programs beside Rust: make foreign"]
async fn etcd_client_works_against_three_members() -> Result<()> {
    let one_by_one = ["test", "--locked", "--", "--test-threads=1"];
    passes("rust", "cargo", &one_by_one).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs programs beside Rust: make foreign"]
async fn the_quick_starts_work_in_production() -> Result<()> {
    let production = Production::start(&[]).await?;
    let address = production.cluster.members[1].client_address();
    let (_, port) = address.split_once(':').context("a port")?;
    let status = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/foreign/quickstart"))
        .args(["--secured", port, "certs"])
        .current_dir(production.cluster.folder())
        .env("PASSWORD", ROOT_PASSWORD)
        .status()?;
    ensure!(status.success(), "an example failed: {status}");
    Ok(())
}

/// Netty sends frames for streams that it has reset already.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs programs beside Rust: make foreign"]
async fn jetcd_keeps_a_watch_while_it_cancels_others() -> Result<()> {
    let run = ["-q", "-B", "compile", "exec:java", "-Dexec.mainClass=Cancels"];
    passes("java", "mvn", &run).await
}

/// gRPC's C core has been seen to reset streams that it has not opened, in version 1.62.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs programs beside Rust: make foreign"]
async fn grpcio_keeps_a_watch_while_it_cancels_calls() -> Result<()> {
    let run = "export PYTHONPATH=$CARGO_TARGET_DIR/grpcio
        python3 -c 'import grpc' || python3 -m pip install -q --only-binary :all: \
            --target $PYTHONPATH grpcio==1.86.1
        python3 cancels.py";
    passes("python", "sh", &["-ec", run]).await
}

/// Faults for which h2spec wants the connection to end. kvd forgives them, because real clients make them.
const FORGIVEN: [&str; 5] = [
    "Sends invalid connection preface",
    "idle: Sends a RST_STREAM frame",
    "Sends HEADERS frame that depend on itself",
    "Sends PRIORITY frame that depend on itself",
    "Sends a RST_STREAM frame on a idle stream",
];
/// Silence after which the frames of h2spec are passed on together. Otherwise a request may be answered
/// before its faulty frame comes, and then nothing is wrong with that frame.
const GATHER: Duration = Duration::from_millis(20);
/// Most runs of h2spec. A busy machine may delay a frame for longer, so only what fails in each run counts.
const RUNS: usize = 3;

/// Passes a connection on to `server`, with the client's bytes gathered.
async fn gather(mut client: TcpStream, server: String) -> std::io::Result<()> {
    let mut server = TcpStream::connect(server).await?;
    let (mut from_client, mut to_client) = client.split();
    let (mut from_server, mut to_server) = server.split();
    let requests = async {
        let mut bytes = Vec::with_capacity(1 << 20);
        while from_client.read_buf(&mut bytes).await? > 0 {
            while let Ok(Ok(1..)) = timeout(GATHER, from_client.read_buf(&mut bytes)).await {}
            // The answer to the last bytes may still be on its way if the server has closed.
            if to_server.write_all(&bytes).await.is_err() {
                return std::future::pending().await;
            }
            bytes.clear();
        }
        Ok(())
    };
    tokio::select! {
        ended = requests => ended,
        ended = tokio::io::copy(&mut from_server, &mut to_client) => ended.map(drop),
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs programs beside Rust: make foreign"]
async fn h2spec_finds_only_what_is_forgiven() -> Result<()> {
    let cluster = Cluster::start(1, &[]).await?;
    let address = cluster.members[0].client_address();
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let host = "127.0.0.1";
    let port = &listener.local_addr()?.port().to_string();
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            tokio::spawn(gather(client, address.clone()));
        }
    });
    let h2spec = "github.com/summerwind/h2spec/cmd/h2spec@v2.2.1+incompatible";
    let mut always: Option<BTreeSet<String>> = None;
    let forgiven: Option<BTreeSet<String>> = Some(FORGIVEN.map(str::to_owned).into());
    for _ in 0..RUNS {
        if always == forgiven {
            break;
        }
        let output = Command::new("go")
            .args(["run", h2spec, "-h", host, "-p", port, "-P", "/v3/kv/range"])
            .output()
            .context("go is missing")?;
        let text = String::from_utf8_lossy(&output.stdout);
        ensure!(text.contains("145 tests, "), "{output:?}");
        let (_, failures) = text.split_once("Failures:").context("failures")?;
        let titles = failures.lines().filter_map(|line| line.split_once("× ")?.1.split_once(": "));
        let failed: BTreeSet<String> = titles.map(|(_, title)| title.to_owned()).collect();
        always = Some(match always {
            Some(before) => &before & &failed,
            None => failed,
        });
    }
    ensure!(always == forgiven, "{always:#?}");
    Ok(())
}
