//! `kubectl` and `helm`, and questions to the members themselves.

use std::collections::BTreeSet;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use kvd_tests::http;
use kvd_tests::wait::Wrong;
use serde_json::{Value, json};

/// Time between two checks of a condition.
const PAUSE: Duration = Duration::from_millis(300);

/// Runs a command line to its end and returns its output.
pub fn run(line: &str) -> Result<String> {
    let mut words = line.split_whitespace();
    let program = words.next().context("a program")?;
    let output = Command::new(program)
        .args(words)
        .current_dir(crate::host::repository())
        .output()
        .with_context(|| line.to_owned())?;
    ensure!(
        output.status.success(),
        "{line}: {}{}",
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(String::from_utf8(output.stdout)?)
}

/// Waits until `condition` holds. Fails at once if an error is [`Wrong`].
pub fn until<T>(deadline: Duration, mut condition: impl FnMut() -> Result<T>) -> Result<T> {
    let end = Instant::now() + deadline;
    loop {
        match condition() {
            Ok(value) => return Ok(value),
            Err(why) if why.is::<Wrong>() => return Err(why),
            Err(why) if Instant::now() >= end => bail!("after {deadline:?}: {why:#}"),
            Err(_) => std::thread::sleep(PAUSE),
        }
    }
}

/// A cluster of kvd, in a namespace of its own.
#[derive(Clone, Copy, Debug)]
pub struct Members(pub &'static str);

impl Members {
    /// Runs `kubectl` in the namespace.
    pub fn kubectl(self, arguments: &str) -> Result<String> {
        run(&format!("kubectl --namespace {} {arguments}", self.0))
    }

    fn object(self, name: &str) -> Result<Value> {
        let text = self.kubectl(&format!("get {name} --output json"))?;
        Ok(serde_json::from_str(&text)?)
    }

    /// Returns the address of the Service for clients.
    pub fn service(self) -> Result<String> {
        let service = self.object("service/etcd-client")?;
        let address = service["spec"]["clusterIP"].as_str();
        Ok(format!("{}:2379", address.context("an address")?))
    }

    /// Returns `HOST:PORT` of a pod's member.
    pub fn address(self, pod: &str) -> Result<String> {
        let pod = self.object(&format!("pod/{pod}"))?;
        let ip = pod["status"]["podIP"].as_str();
        Ok(format!("{}:2379", ip.context("an address")?))
    }

    /// Returns the name of the node that a pod runs on.
    pub fn node(self, pod: &str) -> Result<String> {
        let pod = self.object(&format!("pod/{pod}"))?;
        let node = pod["spec"]["nodeName"].as_str();
        Ok(node.context("a node")?.to_owned())
    }

    /// Returns the number of the pod whose member is the leader, of three.
    pub fn leader(self) -> Result<usize> {
        until(Duration::from_secs(20), || {
            for place in 0..3 {
                let address = self.address(&format!("etcd-{place}"))?;
                let status = call(&address, "/v3/maintenance/status", &json!({}))?;
                if status["leader"] == status["header"]["member_id"] {
                    return Ok(place);
                }
            }
            bail!("no pod leads")
        })
    }

    /// Waits until `count` pods are ready and up to date, and are all members of one cluster, with the
    /// same data.
    pub fn converge(self, count: usize, deadline: Duration) -> Result<()> {
        let converged = until(deadline, || {
            let set = self.object("statefulset/etcd")?;
            let status = &set["status"];
            for field in ["replicas", "readyReplicas", "updatedReplicas"] {
                ensure!(status[field] == json!(count), "{field} is {}", status[field]);
            }
            ensure!(
                status["observedGeneration"] == set["metadata"]["generation"],
                "the controller has not seen the change"
            );
            self.check_members(count)
        });
        converged.with_context(|| {
            let pods = self.kubectl("get pods --output wide").unwrap_or_default();
            let logs = self.kubectl("logs --selector app=etcd --tail 5 --prefix --container etcd");
            format!("{pods}\n{}", logs.unwrap_or_default())
        })
    }

    fn check_members(self, count: usize) -> Result<()> {
        let list = self.object("pods --selector app=etcd")?;
        let pods = list["items"].as_array().context("a list of pods")?;
        let addresses: Vec<String> = pods
            .iter()
            .filter_map(|pod| pod["status"]["podIP"].as_str())
            .map(|ip| format!("{ip}:2379"))
            .collect();
        ensure!(addresses.len() == count, "{} pods", addresses.len());
        let read = call(&addresses[0], "/v3/kv/range", &json!({"key": "AA=="}))?;
        let revision = &read["header"]["revision"];
        ensure!(revision.is_string(), "no revision: {read}");
        let mut answers = BTreeSet::new();
        for address in &addresses {
            let list = call(address, "/v3/cluster/member/list", &json!({}))?;
            let members = list["members"].as_array().context("members")?;
            let voters = members.iter().filter(|one| one["isLearner"] != json!(true));
            ensure!(voters.count() == count, "{address} knows {members:?}");
            let question = json!({"revision": revision});
            let hash = call(address, "/v3/maintenance/hashkv", &question)?;
            answers.insert(format!("{} {}", list["header"]["cluster_id"], hash["hash"]));
        }
        ensure!(answers.len() == 1, "clusters and hashes: {answers:?}");
        Ok(())
    }
}

/// Sends a request to the HTTP API at `address`.
///
/// Fails unless the status is 200.
pub fn call(address: &str, path: &str, body: &Value) -> Result<Value> {
    let reply = http::request(address, "POST", path, &body.to_string())?;
    ensure!(reply.status == 200, "{path}: {} {}", reply.status, reply.body);
    reply.json()
}
