//! Calls `/v1/kv` with curl, which accepts compressed answers.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::{Context, Result, ensure};
use kvd_tests::cluster::Cluster;
use kvd_tests::printed;
use kvd_tests::process::Process;

use super::Answer;

/// A client of a member or of its proxy. A request is `METHOD REST-OF-URL`, with `|HEADER` for each header.
pub struct Curl {
    pub url: String,
    folder: PathBuf,
}

impl Curl {
    pub fn new(cluster: &Cluster) -> Curl {
        Curl { url: cluster.members[0].client_url(), folder: cluster.folder().to_owned() }
    }

    fn command(&self, request: &str) -> Result<Command> {
        let mut lines = request.split('|');
        let (method, rest) =
            lines.next().and_then(|line| line.split_once(' ')).context("a method")?;
        let mut curl = Command::new("curl");
        curl.args(["-sSN", "-m300", "--noproxy", "*", "--compressed", "-HExpect:", "-X", method])
            .args(lines.flat_map(|header| ["-H", header]))
            .arg(format!("{}/v1/kv{rest}", self.url))
            .current_dir(&self.folder);
        Ok(curl)
    }

    /// Sends a request, and requires a status.
    pub fn send(&self, status: u16, request: &str, body: &[u8]) -> Result<Answer> {
        let mut curl = self.command(request)?;
        if !body.is_empty() {
            fs::write(self.folder.join("request"), body)?;
            curl.args(["--data-binary", "@request"]);
        }
        fs::write(self.folder.join("answer"), "")?;
        let head = printed::succeed(curl.args(["-D-", "-oanswer"]))?;
        let body = fs::read(self.folder.join("answer"))?;
        ensure!(
            head.starts_with(&format!("HTTP/1.1 {status}")),
            "{request}: {head}{}",
            String::from_utf8_lossy(&body)
        );
        Ok(Answer { head, body })
    }

    pub fn get(&self, status: u16, rest: &str) -> Result<Answer> {
        self.send(status, &format!("GET {rest}"), b"")
    }

    /// Returns the revision of the put.
    pub fn put(&self, key: &str, value: impl AsRef<[u8]>) -> Result<i64> {
        let answer = self.send(200, &format!("PUT ?key={}", escape(key)), value.as_ref())?;
        answer.json()?["revision"].as_i64().context("a revision")
    }

    /// Starts a GET whose answer goes into the log of the process.
    pub fn open(&self, rest: &str) -> Result<Process> {
        static STREAMS: AtomicUsize = AtomicUsize::new(0);
        let name = format!("stream-{}", STREAMS.fetch_add(1, Ordering::Relaxed));
        Process::start(self.command(&format!("GET {rest}"))?, &self.folder, &name)
    }
}

impl Answer {
    pub fn header(&self, wanted: &str) -> Result<&str> {
        let mut headers = self.head.lines().filter_map(|line| line.split_once(": "));
        let header = headers.find(|(name, _)| name.eq_ignore_ascii_case(wanted));
        Ok(header.with_context(|| format!("no {wanted} in {}", self.head))?.1)
    }
}

/// Percent-encodes a key, except for the slashes and dots that a proxy might normalise.
pub fn escape(key: &str) -> String {
    let bytes = key.bytes().map(|byte| match byte {
        b'/' | b'.' | b'a'..=b'z' => char::from(byte).to_string(),
        _ => format!("%{byte:02X}"),
    });
    bytes.collect()
}
