//! Members that listen on `0.0.0.0` and have only IPv6 addresses, and a kernel without IPv6.

use std::path::Path;

use anyhow::{Result, ensure};
use kvd_tests::hosts::{isolated, replace};
use kvd_tests::kvctl::Kvctl;
use kvd_tests::member::READY;
use kvd_tests::process::{Process, kvd};
use kvd_tests::require;
use kvd_tests::wait::{self, DEADLINE};
use kvd_tests::{http, shim};

/// Makes `socket` refuse IPv6, as a kernel with `ipv6.disable=1` does.
const NO_IPV6: &str = "#define _GNU_SOURCE
#include <errno.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <unistd.h>
int socket(int domain, int type, int protocol) {
    if (domain != AF_INET6) return syscall(SYS_socket, domain, type, protocol);
    errno = EAFNOSUPPORT;
    return -1;
}";

/// Starts the member `m-NUMBER` as the manifests do, with the ports `NUMBER2379` to `NUMBER2381`.
fn start(folder: &Path, number: u16, arguments: &[&str]) -> Result<Process> {
    let mut command = kvd(arguments)?;
    command.args([
        format!("--name=m-{number}"),
        format!("--listen-client-urls=http://0.0.0.0:{number}2379"),
        format!("--listen-peer-urls=http://0.0.0.0:{number}2380"),
        format!("--listen-metrics-urls=http://0.0.0.0:{number}2381"),
        format!("--advertise-client-urls=http://six.test:{number}2379"),
        format!("--initial-advertise-peer-urls=http://six.test:{number}2380"),
    ]);
    Process::start(command, folder, &format!("{number}.log"))
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces"]
async fn autopilot_probes_and_following_work_with_ipv6_alone() -> Result<()> {
    if !isolated("ipv6::autopilot_probes_and_following_work_with_ipv6_alone")? {
        return Ok(());
    }
    let folder = tempfile::tempdir()?;
    replace(folder.path(), "/etc/hosts", "::1 six.test\n")?;
    replace(folder.path(), "/etc/nsswitch.conf", "hosts: files\n")?;
    let auto = [
        "--initial-cluster-state=auto",
        "--autopilot-first-ordinal=1",
        "--discovery-dns=six.test:12380,six.test:22380,[::1]:32380",
    ];
    let members = (1..=3).map(|number| start(folder.path(), number, &auto));
    let mut members = members.collect::<Result<Vec<_>>>()?;
    for member in &mut members {
        member.wait_log(READY, DEADLINE).await?;
    }
    let follow = "--follow=http://[::1]:12379,six.test:22379";
    let _copy = start(folder.path(), 4, &[follow])?;
    wait::until("a write through the copy", DEADLINE, || async {
        Kvctl::default().succeed(&["--endpoints=[::1]:42379", "put", "a", "b"])?;
        for address in ["[::1]:32381", "127.0.0.1:32381"] {
            ensure!(http::get(address, "/readyz")?.status == 200, "{address}");
        }
        let get = Kvctl::default().output(&["--endpoints=six.test:32379", "get", "a"])?;
        ensure!(get.status.success(), "{get:?}");
        require!(get.stdout == b"a\nb\n", "{get:?}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces"]
async fn a_wildcard_takes_one_family_if_the_other_is_listed_or_missing() -> Result<()> {
    if !isolated("ipv6::a_wildcard_takes_one_family_if_the_other_is_listed_or_missing")? {
        return Ok(());
    }
    let folder = tempfile::tempdir()?;
    let urls = "http://0.0.0.0:2381,http://[::1]:2381,http://0.0.0.0:2382,http://[::]:2382";
    let command = kvd(&["--listen-metrics-urls", urls])?;
    let mut member = Process::start(command, folder.path(), "both.log")?;
    member.wait_log(READY, DEADLINE).await?;
    for address in ["127.0.0.1:2381", "[::1]:2381", "127.0.0.1:2382", "[::1]:2382"] {
        ensure!(http::get(address, "/livez")?.status == 200, "{address}");
    }
    drop(member);

    let urls = "http://0.0.0.0:2381,http://[::]:2382";
    let mut command = kvd(&["--listen-metrics-urls", urls])?;
    command.env("LD_PRELOAD", shim::compile(folder.path(), "four", NO_IPV6)?);
    let mut member = Process::start(command, folder.path(), "four.log")?;
    member.wait_log(READY, DEADLINE).await?;
    for address in ["127.0.0.1:2381", "127.0.0.1:2382"] {
        ensure!(http::get(address, "/livez")?.status == 200, "{address}");
    }
    Ok(())
}
