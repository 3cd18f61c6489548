//! Libraries of Go, Rust, Java and Python, tested by packages in folders of these names that know kvd by
//! its endpoints alone.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use kvd_tests::cluster::Cluster;

const TARGET: &str = concat!(env!("CARGO_TARGET_TMPDIR"), "/..");

/// Starts three members and runs a package's own tests in `folder` against them.
async fn passes(folder: &str, program: &str, arguments: &[&str]) -> Result<()> {
    let cluster = Cluster::start(3, &[]).await?;
    let endpoints: Vec<String> = cluster.members.iter().map(|m| m.client_address()).collect();
    let output = Command::new(program)
        .args(arguments)
        .current_dir(
            Path::new(env!("CARGO_MANIFEST_DIR"))
                .join("foreign")
                .join(folder),
        )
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

/// Netty sends frames for streams that it has reset already.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs programs beside Rust: make foreign"]
async fn jetcd_keeps_a_watch_while_it_cancels_others() -> Result<()> {
    let run = [
        "-q",
        "-B",
        "compile",
        "exec:java",
        "-Dexec.mainClass=Cancels",
    ];
    passes("java", "mvn", &run).await
}

/// gRPC's C core, at least up to this version, resets streams that it has not opened.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs programs beside Rust: make foreign"]
async fn grpcio_keeps_a_watch_while_it_cancels_calls() -> Result<()> {
    let run = "export PYTHONPATH=$CARGO_TARGET_DIR/grpcio
        python3 -c 'import grpc' || python3 -m pip install -q --only-binary :all: \
            --target $PYTHONPATH grpcio==1.62.3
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
/// Runs of h2spec. A request may be answered before its faulty frame comes, and then nothing is wrong with
/// it any more. So only what fails in each run counts.
const RUNS: usize = 3;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs programs beside Rust: make foreign"]
async fn h2spec_finds_only_what_is_forgiven() -> Result<()> {
    let cluster = Cluster::start(1, &[]).await?;
    let address = cluster.members[0].client_address();
    let (host, port) = address.rsplit_once(':').context("a port")?;
    let h2spec = "github.com/summerwind/h2spec/cmd/h2spec@v2.2.1+incompatible";
    let mut always: Option<BTreeSet<String>> = None;
    for _ in 0..RUNS {
        let output = Command::new("go")
            .args(["run", h2spec, "-h", host, "-p", port, "-P", "/v3/kv/range"])
            .output()
            .context("go is missing")?;
        let text = String::from_utf8_lossy(&output.stdout);
        ensure!(text.contains("145 tests, "), "{output:?}");
        let (_, failures) = text.split_once("Failures:").context("failures")?;
        let titles = failures
            .lines()
            .filter_map(|line| line.split_once("× ")?.1.split_once(": "));
        let failed: BTreeSet<String> = titles.map(|(_, title)| title.to_owned()).collect();
        always = Some(match always {
            Some(before) => &before & &failed,
            None => failed,
        });
    }
    let forgiven = FORGIVEN.map(str::to_owned).into();
    ensure!(always == Some(forgiven), "{always:#?}");
    Ok(())
}
