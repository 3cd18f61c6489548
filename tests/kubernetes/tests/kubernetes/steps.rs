//! The events in the life of a cluster: the page's commands, and losses.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use kvd_kubernetes::host::{Paused, repository};
use kvd_kubernetes::kube::{call, run, until};
use kvd_tests::http;
use serde_json::json;

use crate::release::{DEADLINE, Release};

/// Length of an outage of the name server, or of a member.
pub const OUTAGE: Duration = Duration::from_secs(10);

pub fn lose_pod(release: &Release, place: usize) -> Result<()> {
    release.members.kubectl(&format!("delete pod etcd-{place}"))?;
    release.members.converge(3, DEADLINE)
}

pub fn lose_disk(release: &Release, place: usize) -> Result<()> {
    let members = release.members;
    members.kubectl(&format!("delete pvc data-etcd-{place} --wait=false"))?;
    lose_pod(release, place)
}

/// Two of three disks are lost, and the commands of `docs/runbooks.md` keep the data of the third.
pub fn lose_quorum(release: &Release) -> Result<()> {
    let members = release.members;
    let pair = json!({"key": "a2VwdA==", "value": "eWVz"});
    call(&members.address("etcd-2")?, "/v3/kv/put", &pair)?;
    members.kubectl("delete pvc data-etcd-0 data-etcd-1 --wait=false")?;
    members.kubectl("delete pod etcd-0 etcd-1")?;
    until(DEADLINE, || {
        members.kubectl("exec etcd-0 --container etcd -- true")?;
        members.kubectl("exec etcd-1 --container etcd -- true")
    })?;
    let script = repository().join("deploy/k8s/recover-quorum.sh");
    run(&format!("{} etcd-2", script.display()))?;
    members.converge(3, DEADLINE)?;
    let read = call(&members.address("etcd-0")?, "/v3/kv/range", &json!({"key": pair["key"]}))?;
    ensure!(read["kvs"][0]["value"] == pair["value"], "{read}");
    // The survivor must not force another cluster at its next start.
    lose_pod(release, 2)
}

pub fn lose_all_pods(release: &Release) -> Result<()> {
    release.members.kubectl("delete pods --selector app=etcd")?;
    release.members.converge(3, DEADLINE)
}

/// Moves the pods away from a node for a while.
pub fn drain(release: &Release, place: usize) -> Result<()> {
    let node = format!("node-{}", place + 1);
    run(&format!("kubectl drain {node} --ignore-daemonsets --delete-emptydir-data --timeout 90s"))?;
    run(&format!("kubectl uncordon {node}"))?;
    release.members.converge(3, DEADLINE)
}

/// Changes the image, and raises the disks from 8 to 9 GiB. The quota stays automatic.
pub fn update(release: &Release) -> Result<()> {
    let members = release.members;
    for place in 0..3 {
        let size = r#"{"spec":{"resources":{"requests":{"storage":"9Gi"}}}}"#;
        members.kubectl(&format!("patch pvc data-etcd-{place} --patch {size}"))?;
    }
    members.kubectl("delete statefulset etcd --cascade=orphan")?;
    release.set("image=kvd:next,storage.size=9Gi", 3)?;
    let status = call(&members.service()?, "/v3/maintenance/status", &json!({}))?;
    let quota: u64 = status["dbSizeQuota"].as_str().unwrap_or("0").parse()?;
    let settings = members.kubectl("get statefulset etcd --output yaml")?;
    ensure!(quota > 0 && settings.contains("quota-backend-bytes: auto"), "{status}");
    Ok(())
}

/// Members cannot ask for their number, at first because the API server is silent, and then because they may
/// not. None leaves, even when its pod is deleted.
pub fn lose_api(release: &Release) -> Result<()> {
    let address = release.members.address("etcd-0")?;
    let wait_for = |reason: &str| {
        until(DEADLINE, || {
            let status = http::get(&address, "/v1/autopilot")?.json()?;
            let error = status["desired_error"].as_str().unwrap_or_default();
            let is_told = error.contains(reason) && error.is_empty() == reason.is_empty();
            ensure!(is_told && status["desired_replicas"] == 3, "{status:#}");
            Ok(())
        })
    };
    let silent = Paused::new("api")?;
    wait_for("does not answer")?;
    drop(silent);
    release.members.kubectl("delete rolebinding etcd")?;
    wait_for("needs a Role")?;
    lose_pod(release, 2)?;
    release.scale(3)?;
    wait_for("")
}

/// The leader's pod is deleted while the name server is silent.
pub fn lose_names(release: &Release) -> Result<()> {
    let leader = release.members.leader()?;
    let silent = Paused::new("dns")?;
    release.members.kubectl(&format!("delete pod etcd-{leader}"))?;
    std::thread::sleep(OUTAGE);
    drop(silent);
    release.members.converge(3, DEADLINE)
}

/// The network of a node ends without a word, and its disks are gone. Another node takes the pod.
pub fn lose_node(release: &Release) -> Result<()> {
    let members = release.members;
    let nodes = (0..3)
        .map(|place| members.node(&format!("etcd-{place}")))
        .collect::<Result<Vec<String>>>()?;
    // The clients of the test are on the first node.
    let place =
        nodes.iter().position(|node| node != "node-1").context("all pods are on the first node")?;
    let node = &nodes[place];
    run(&format!("nsenter --net=/proc/1/ns/net ip link set to-{node} down"))?;
    run(&format!("kubectl delete node {node}"))?;
    members.kubectl(&format!("delete pvc data-etcd-{place} --wait=false"))?;
    members.kubectl(&format!("delete pod etcd-{place} --force"))?;
    members.converge(3, DEADLINE)
}

/// Sends a signal to the member of a pod.
pub fn signal(place: usize, signal: &str) -> Result<()> {
    let script = format!(
        "for id in $(pgrep -x kvd); do [ \"$(nsenter --target $id --uts hostname)\" != etcd-{place} ] || \
         kill -{signal} $id; done"
    );
    let done = std::process::Command::new("sh").args(["-c", &script]).status()?;
    ensure!(done.success(), "{script}: {done}");
    Ok(())
}
