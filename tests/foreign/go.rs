//! Builds the Go programs in `go/`, and creates their user.

use std::path::Path;
use std::process::Command;

use anyhow::Result;
use kvd_tests::cluster::Cluster;
use kvd_tests::printed;

/// Returns a command that runs the program `name` against `cluster`. Builds the program at its first use.
pub fn command(name: &str, cluster: &Cluster) -> Result<Command> {
    let program = cluster.folder().join(name);
    if !program.exists() {
        let mut build = Command::new("go");
        build.current_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("foreign/go").join(name));
        printed::succeed(build.args(["build", "-buildvcs=false", "-o"]).arg(&program))?;
    }
    let mut command = Command::new(program);
    command.env("KVD_ENDPOINTS", cluster.client_urls().join(","));
    Ok(command)
}

/// Turns authentication on, with the users `root:root` and `app:secret`. `app` gets `access` to `app/`.
pub fn add_users(cluster: &Cluster, access: &str) -> Result<()> {
    let commands = format!(
        "kvctl user add root:root && kvctl user grant-role root root \
         && kvctl user add app:secret && kvctl role add app && kvctl user grant-role app app \
         && kvctl role grant-permission app --prefix {access} app/ && kvctl auth enable"
    );
    printed::at(&cluster.members[0], &commands)?;
    Ok(())
}
