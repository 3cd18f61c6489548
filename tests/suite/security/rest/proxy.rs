//! Starts nginx or Traefik in front of a member, with their default settings and compression.

use std::fs;
use std::process::Command;

use anyhow::Result;
use kvd_tests::cluster::Cluster;
use kvd_tests::process::Process;

pub fn nginx(cluster: &Cluster, address: &str) -> Result<Process> {
    let member = cluster.members[0].client_url();
    // The slash at the end of `proxy_pass` makes nginx normalise the path.
    let config = format!(
        "daemon off; master_process off; pid nginx.pid; events {{}}
         http {{
           access_log off; client_body_temp_path temp; proxy_temp_path temp; fastcgi_temp_path temp;
           uwsgi_temp_path temp; scgi_temp_path temp;
           gzip on; gzip_types *;
           server {{ listen {address}; location / {{ proxy_pass {member}/; }} }}
         }}"
    );
    fs::write(cluster.folder().join("nginx.conf"), config)?;
    let mut nginx = Command::new("nginx");
    nginx.args(["-e", "stderr", "-c", "nginx.conf", "-p"]).arg(cluster.folder());
    Process::start(nginx, cluster.folder(), "nginx.log")
}

pub fn traefik(cluster: &Cluster, address: &str) -> Result<Process> {
    let member = cluster.members[0].client_url();
    let config = format!(
        "http:
           routers: {{kvd: {{rule: 'PathPrefix(`/`)', service: kvd, middlewares: [compress]}}}}
           middlewares: {{compress: {{compress: {{}}}}}}
           services: {{kvd: {{loadBalancer: {{servers: [{{url: '{member}'}}]}}}}}}"
    );
    fs::write(cluster.folder().join("routes.yaml"), config)?;
    let mut traefik = Command::new("traefik");
    traefik.args([
        &format!("--entrypoints.web.address={address}"),
        "--providers.file.filename=routes.yaml",
        "--providers.file.watch=false",
        "--global.checknewversion=false",
        "--global.sendanonymoususage=false",
    ]);
    Process::start(traefik, cluster.folder(), "traefik.log")
}
