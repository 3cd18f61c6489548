//! The commands of `docs/kubernetes.md` while clients write through the Service.
//!
//! Except for [`control_plane`], the tests need root and the programs that `cluster/run` names.
#![allow(missing_docs)]

mod control_plane;
mod random;
mod release;
mod steps;

use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use kvd_kubernetes::host::{Paused, in_cluster, repository};
use kvd_kubernetes::kube::{run, until};
use kvd_kubernetes::session;

use release::{DEADLINE, Release};

#[test]
#[ignore = "requires exclusive use of the machine: make kubernetes"]
fn the_pages_commands_lose_nothing() -> Result<()> {
    in_cluster("the_pages_commands_lose_nothing", &[], commands)
}

#[test]
#[ignore = "requires exclusive use of the machine: make kubernetes"]
fn kubeadm_keeps_its_objects_in_kvd() -> Result<()> {
    let settings = [("KUBEADM", "yes"), ("NODES", "4")];
    in_cluster("kubeadm_keeps_its_objects_in_kvd", &settings, || {
        session::run("kubeadm")?;
        session::run("kubeadm-external")
    })
}

#[test]
#[ignore = "requires exclusive use of the machine: make kubernetes"]
fn a_released_cluster_is_updated() -> Result<()> {
    kvd_tests::programs::released()?;
    in_cluster("a_released_cluster_is_updated", &[], || session::run("upgrade"))
}

#[test]
#[ignore = "requires exclusive use of the machine: make kubernetes"]
fn stale_dns_fails_no_write_of_a_released_cluster() -> Result<()> {
    kvd_tests::programs::released()?;
    let name = "stale_dns_fails_no_write_of_a_released_cluster";
    in_cluster(name, &[("DNS_SECONDS", "30")], || session::run("stale-dns"))
}

#[test]
#[ignore = "requires exclusive use of the machine: make kubernetes"]
fn a_new_installation_returns_by_itself() -> Result<()> {
    in_cluster("a_new_installation_returns_by_itself", &[], || session::run("chart"))
}

#[test]
#[ignore = "requires exclusive use of the machine: make kubernetes"]
fn the_last_pod_brings_the_cluster_back() -> Result<()> {
    in_cluster("the_last_pod_brings_the_cluster_back", &[], || {
        let release = Release::build()?;
        release.install()?;
        release.scale(3)?;
        steps::lose_quorum(&release)
    })
}

#[test]
#[ignore = "requires exclusive use of the machine: make kubernetes"]
fn the_chart_serves_a_parent_chart() -> Result<()> {
    in_cluster("the_chart_serves_a_parent_chart", &[], || session::run("dependency"))
}

#[test]
#[ignore = "requires exclusive use of the machine: make kubernetes"]
fn the_chart_takes_over_from_etcd() -> Result<()> {
    let settings = [("WITH_ETCD", "yes")];
    in_cluster("the_chart_takes_over_from_etcd", &settings, || session::run("migration"))
}

#[test]
#[ignore = "requires exclusive use of the machine: make kubernetes"]
fn pods_without_claims_lose_nothing() -> Result<()> {
    in_cluster("pods_without_claims_lose_nothing", &[], || session::run("ephemeral"))
}

#[test]
#[ignore = "requires exclusive use of the machine: make kubernetes"]
fn two_applications_share_a_release() -> Result<()> {
    in_cluster("two_applications_share_a_release", &[], || session::run("shared"))
}

#[test]
#[ignore = "requires exclusive use of the machine: make kubernetes"]
fn the_guide_works_as_printed() -> Result<()> {
    in_cluster("the_guide_works_as_printed", &[], || {
        let status = Command::new(repository().join("tests/kubernetes/guide")).status()?;
        ensure!(status.success(), "the guide failed: {status}");
        Ok(())
    })
}

fn commands() -> Result<()> {
    let mut release = names_that_come_late()?;
    std::thread::scope(|threads| {
        let sessions = threads.spawn(|| {
            session::run("document")?;
            session::run("manifests")
        });
        undisturbed(&mut release)?;
        sessions.join().ok().context("a session panicked")?
    })?;
    disturbed(&mut release)
}

/// Installs the chart and the variant `document` while the name server is silent.
fn names_that_come_late() -> Result<Release> {
    let release = Release::build()?;
    let silent = Paused::new("dns")?;
    run("kubectl apply --filename deploy/k8s/variants/document/etcd.yaml")?;
    release.install()?;
    until(DEADLINE, || {
        let command =
            "get pods --all-namespaces --selector app=etcd --field-selector status.phase=Running";
        let pods = run(&format!("kubectl {command} --output name"))?;
        ensure!(pods.lines().count() == 4, "{pods}");
        Ok(())
    })?;
    // The pods ask for names now. No answer comes for a while.
    std::thread::sleep(Duration::from_secs(5));
    drop(silent);
    release.members.converge(1, DEADLINE)?;
    release.with_clients()
}

/// The steps that concern no other pods.
fn undisturbed(release: &mut Release) -> Result<()> {
    release.step("grow", |it| it.scale(3))?;
    release.step("update, with more disk", steps::update)?;
    release.step("lose a disk", |it| steps::lose_disk(it, it.members.leader()?))
}

fn disturbed(release: &mut Release) -> Result<()> {
    release.step("drain a node", |it| steps::drain(it, 1))?;
    release.step("lose the API", steps::lose_api)?;
    random::steps(release)?;
    release.step_with_failures("lose a node", steps::lose_node)?;
    release.step("shrink", |it| it.scale(1))?;
    until(DEADLINE, || {
        let pods = release.members.kubectl("get pods --output name")?;
        ensure!(pods.lines().count() == 1, "{pods}");
        Ok(())
    })
}
