//! A real API server on loopback, with kvd as its store. It wants neither root nor nodes.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use kvd_tests::ports::Port;
use kvd_tests::process::Process;
use kvd_tests::{http, wait};
use serde_json::{Value, json};

/// Most time for the start on a busy machine.
const START: Duration = Duration::from_secs(120);
/// Most time without an event or a bookmark.
const SILENCE: Duration = Duration::from_secs(60);
const TOKEN: &str = "secret";
const LISTS: &str = "apiserver_watch_cache_initializations_total";
const PODS: &str = "/api/v1/namespaces/default/pods";

/// An API server, and the proxy through which tests reach it without TLS.
#[derive(Debug)]
pub struct ApiServer {
    server: Process,
    /// Ends with the test.
    _proxy: Process,
    proxy_address: String,
    files: tempfile::TempDir,
}

impl ApiServer {
    /// Starts an API server whose store has the URLs `stores`.
    pub async fn start(stores: &[String]) -> Result<ApiServer> {
        ApiServer::start_below(stores, "/registry").await
    }

    /// Starts an API server that keeps its keys below `prefix`.
    pub async fn start_below(stores: &[String], prefix: &str) -> Result<ApiServer> {
        let files = tempfile::tempdir()?;
        let folder = files.path();
        let key = rcgen::KeyPair::generate()?;
        std::fs::write(folder.join("accounts.key"), key.serialize_pem())?;
        std::fs::write(folder.join("accounts.pub"), key.public_key_pem())?;
        let admin = format!("{TOKEN},admin,1,system:masters\n");
        std::fs::write(folder.join("tokens.csv"), admin)?;
        let port = Port::reserve()?;
        let mut command = Command::new("kube-apiserver");
        command.args([
            "--bind-address=127.0.0.1",
            "--advertise-address=127.0.0.1",
            "--cert-dir=certificates",
            "--token-auth-file=tokens.csv",
            "--authorization-mode=AlwaysAllow",
            "--service-cluster-ip-range=10.96.0.0/16",
            "--service-account-issuer=https://kubernetes.default.svc",
            "--service-account-key-file=accounts.pub",
            "--service-account-signing-key-file=accounts.key",
            "--disable-admission-plugins=ServiceAccount",
            "--endpoint-reconciler-type=none",
            "--etcd-compaction-interval=5s",
        ]);
        command.arg(format!("--secure-port={}", port.number()));
        command.arg(format!("--etcd-servers={}", stores.join(",")));
        command.arg(format!("--etcd-prefix={prefix}"));
        let server = Process::start(command, folder, "api-server.log")?;

        let proxy_port = Port::reserve()?;
        let mut command = Command::new("kubectl");
        command.args(["--insecure-skip-tls-verify", "--kubeconfig=/dev/null"]);
        command.arg(format!("--server=https://127.0.0.1:{}", port.number()));
        command.arg(format!("--token={TOKEN}"));
        command.args(["proxy", &format!("--port={}", proxy_port.number())]);
        let proxy = Process::start(command, folder, "proxy.log")?;
        let api = ApiServer {
            server,
            _proxy: proxy,
            files,
            proxy_address: format!("127.0.0.1:{}", proxy_port.number()),
        };
        let ready = wait::until("the API server", START, || async {
            let reply = http::get(&api.proxy_address, "/readyz")?;
            ensure!(reply.status == 200, "{}", reply.body);
            // The namespace comes a moment later.
            api.call("GET", "/api/v1/namespaces/default", &Value::Null)
        });
        ready.await.with_context(|| api.log())?;
        Ok(api)
    }

    /// Starts a controller manager that elects itself and deletes namespaces. It exits if it loses its lease.
    pub fn start_controller_manager(&self) -> Result<Process> {
        let mut command = Command::new("kube-controller-manager");
        command.args(["--controllers=namespace", "--secure-port=0"]);
        command.arg(format!("--master=http://{}", self.proxy_address));
        Process::start(command, self.files.path(), "controller-manager.log")
    }

    /// Returns what the API server has logged.
    pub fn log(&self) -> String {
        self.server.log()
    }

    /// Returns the counts of the resources that the API server has listed from its store more than once.
    pub fn repeated_lists(&self) -> Result<Vec<String>> {
        let metrics = http::get(&self.proxy_address, "/metrics")?.body;
        let counts: Vec<&str> = metrics.lines().filter(|line| line.starts_with(LISTS)).collect();
        ensure!(!counts.is_empty(), "there is no metric {LISTS}");
        let repeated = counts.into_iter().filter(|line| !line.ends_with(" 1"));
        Ok(repeated.map(str::to_owned).collect())
    }

    /// Sends a request.
    ///
    /// Fails unless the response reports success.
    pub fn call(&self, method: &str, path: &str, body: &Value) -> Result<Value> {
        let body = match body {
            Value::Null => String::new(),
            object => object.to_string(),
        };
        let json = "Content-Type: application/json\r\n";
        let reply = http::request_with(&self.proxy_address, method, path, json, &body)?;
        let is_success = (200..300).contains(&reply.status);
        ensure!(is_success, "{method} {path}: {} {}", reply.status, reply.body);
        reply.json()
    }

    /// Creates a pod.
    pub fn create(&self, name: &str) -> Result<()> {
        let container = json!({"name": "app", "image": "app"});
        let object = json!({"metadata": {"name": name}, "spec": {"containers": [container]}});
        self.call("POST", PODS, &object).map(drop)
    }

    /// Lists all pods from the store, with the list's resource version.
    pub fn list(&self) -> Result<(Vec<String>, String)> {
        let list = self.call("GET", PODS, &Value::Null)?;
        let items = list["items"].as_array().context("a list")?;
        let version = list["metadata"]["resourceVersion"].as_str();
        Ok((items.iter().filter_map(name).collect(), version.context("a version")?.to_owned()))
    }

    /// Watches the pods after `version` until `last` is created. Returns how often each one was
    /// created. Continues a watch that the server ends, as informers do.
    ///
    /// Fails if the server requires a relist, or sends nothing for a minute.
    pub fn watch_until(&self, mut version: String, last: &str) -> Result<BTreeMap<String, usize>> {
        let mut created = BTreeMap::new();
        loop {
            let mut stream = TcpStream::connect(&self.proxy_address)?;
            stream.set_read_timeout(Some(SILENCE))?;
            write!(
                stream,
                "GET {PODS}?watch=1&allowWatchBookmarks=true&resourceVersion={version} \
                 HTTP/1.0\r\nHost: localhost\r\n\r\n"
            )?;
            for line in BufReader::new(stream).lines() {
                // The end of a watch may cut a line.
                let Ok(event) = serde_json::from_str::<Value>(&line?) else {
                    continue;
                };
                let object = &event["object"];
                if event["type"] == "ERROR" {
                    bail!("a new list after {version}: {object}");
                }
                if let Some(latest) = object["metadata"]["resourceVersion"].as_str() {
                    latest.clone_into(&mut version);
                }
                if event["type"] == "ADDED" {
                    let name = name(object).context("a name")?;
                    let is_last = name == last;
                    *created.entry(name).or_default() += 1;
                    if is_last {
                        return Ok(created);
                    }
                }
            }
        }
    }
}

fn name(object: &Value) -> Option<String> {
    object["metadata"]["name"].as_str().map(str::to_owned)
}
