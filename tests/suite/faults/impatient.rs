//! HTTP clients that time out and retry at another member, while members are paused and killed.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use kvd_client::{Client, GetOptions};
use kvd_tests::cluster::{Cluster, LONG_ELECTION_TIMEOUT};
use kvd_tests::http::{self, Reply};
use kvd_tests::member::Member;
use kvd_tests::wait::{self, DEADLINE};
use rustix::process::Signal;
use serde_json::Value;

const PATIENCE: Duration = Duration::from_millis(500);
const PAUSE: Duration = Duration::from_millis(50);
const TTL: Duration = Duration::from_secs(10);
/// Each update appends a word to this key's value.
const LIST: &str = "/v1/kv/list";
const LAST_WORD: &str = "end";

#[derive(Clone)]
struct HttpClient {
    addresses: Vec<String>,
    updates: Arc<AtomicUsize>,
    is_ending: Arc<AtomicBool>,
}

impl HttpClient {
    /// Repeats a request, unchanged, at one member after another until it has a definite answer.
    fn insist(&mut self, method: &str, path: &str, headers: &str, body: &str) -> Result<Reply> {
        let start = Instant::now();
        loop {
            std::thread::sleep(PAUSE);
            self.addresses.rotate_left(1);
            // The timeout grows, so that a busy machine makes progress too.
            let patience = PATIENCE + start.elapsed() / 4;
            match http::request_within(patience, &self.addresses[0], method, path, headers, body) {
                Ok(reply) if reply.status != 503 => return Ok(reply),
                failure => ensure!(start.elapsed() < DEADLINE, "{method} {path}: {failure:?}"),
            }
        }
    }

    /// Appends `word` with compare-and-swap. After a 412, the list shows whether an attempt succeeded.
    fn append(&mut self, word: &str) -> Result<()> {
        loop {
            let list = self.insist("GET", LIST, "", "")?;
            if list.body.split(' ').any(|it| it == word) {
                return Ok(());
            }
            let condition = format!("If-Match: {}\r\n", header(&list, "etag")?);
            match self.insist("PUT", LIST, &condition, &format!("{} {word}", list.body))?.status {
                200 => return Ok(()),
                status => ensure!(status == 412, "a conditional put returned {status}"),
            }
        }
    }

    fn keep_appending(mut self, name: &str) -> Result<Vec<String>> {
        let mut words = Vec::new();
        while !self.is_ending.load(Ordering::Relaxed) {
            let word = format!("{name}{}", words.len());
            self.append(&word)?;
            words.push(word);
            self.updates.fetch_add(1, Ordering::Relaxed);
        }
        Ok(words)
    }

    fn keep_renewing(mut self) -> Result<()> {
        let path = format!("/v1/kv/session?ttl={}s", TTL.as_secs());
        let mut previous: Option<(Instant, Value)> = None;
        while !self.is_ending.load(Ordering::Relaxed) {
            let start = Instant::now();
            ensure!(self.insist("PUT", &path, "", "alive")?.status == 200);
            let list = self.insist("GET", "/v1/kv/session?prefix", "", "")?.json()?;
            let revision = &list["kvs"][0]["create_revision"];
            if let Some((renewal, before)) = previous.replace((start, revision.clone()))
                && renewal.elapsed() < TTL
            {
                ensure!(
                    revision.is_number() && before == *revision,
                    "a renewed key vanished: {list}"
                );
            }
        }
        Ok(())
    }

    /// Returns the revision of each response, and the value that the client then takes to be current.
    fn poll(mut self) -> Result<Vec<(i64, String)>> {
        let mut views = Vec::new();
        let mut revision = 0;
        let mut value = String::new();
        while !value.ends_with(LAST_WORD) {
            let reply =
                self.insist("GET", &format!("{LIST}?wait=100ms&after={revision}"), "", "")?;
            revision = header(&reply, "kvd-revision")?.parse()?;
            match reply.status {
                200 => value = reply.body,
                status => ensure!(status == 304, "{reply:?}"),
            }
            views.push((revision, value.clone()));
        }
        Ok(views)
    }

    /// Returns the revision and value of each event. Resumes at the next member after a short silence.
    fn follow(mut self) -> Result<Vec<(i64, String)>> {
        let mut events = Vec::new();
        let mut resumption = String::new();
        let mut last_event = Instant::now();
        while last_event.elapsed() < DEADLINE {
            std::thread::sleep(PAUSE);
            self.addresses.rotate_left(1);
            let request = format!("GET {LIST}?watch&revision=1 HTTP/1.0\r\n{resumption}\r\n");
            let Ok(stream) = send(&self.addresses[0], &request) else { continue };
            stream.set_read_timeout(Some(PATIENCE))?;
            let mut fields: Vec<String> = Vec::new();
            for line in BufReader::new(stream).lines().map_while(Result::ok) {
                if !line.is_empty() {
                    fields.push(line);
                    continue;
                }
                let field = |name: &str| fields.iter().find_map(|it| it.strip_prefix(name));
                if let Some(id) = field("id: ") {
                    resumption = format!("Last-Event-ID: {id}\r\n");
                }
                if field("event: ") == Some("put") {
                    let pair: Value = serde_json::from_str(field("data: ").context("data")?)?;
                    let value = pair["value"].as_str().context("a value")?;
                    events.push((
                        pair["mod_revision"].as_i64().context("a revision")?,
                        value.to_owned(),
                    ));
                    last_event = Instant::now();
                    if value.ends_with(LAST_WORD) {
                        return Ok(events);
                    }
                }
                fields.clear();
            }
        }
        bail!("the event stream is silent after {:?}", events.last())
    }

    async fn wait_for_updates(&self) -> Result<()> {
        let goal = self.updates.load(Ordering::Relaxed) + 4;
        wait::until("more updates", DEADLINE, || async {
            ensure!(self.updates.load(Ordering::Relaxed) >= goal);
            Ok(())
        })
        .await
    }

    fn spawn<T: Send + 'static>(&self, work: fn(HttpClient) -> T) -> tokio::task::JoinHandle<T> {
        let client = self.clone();
        tokio::task::spawn_blocking(move || work(client))
    }
}

fn header<'a>(reply: &'a Reply, name: &str) -> Result<&'a str> {
    let mut headers = reply.headers.lines().filter_map(|line| line.split_once(": "));
    let header = headers.find(|(it, _)| it.eq_ignore_ascii_case(name));
    Ok(header.with_context(|| format!("no {name} in {reply:?}"))?.1)
}

fn send(address: &str, request: &str) -> Result<TcpStream> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(DEADLINE))?;
    stream.write_all(request.as_bytes())?;
    Ok(stream)
}

#[tokio::test(flavor = "multi_thread")]
async fn retried_http_requests_lose_and_double_nothing() -> Result<()> {
    let mut cluster = Cluster::start(3, &[]).await?;
    cluster.members[0].put("list", "start").await?;
    let mut client = HttpClient {
        addresses: cluster.members.iter().map(Member::client_address).collect(),
        updates: Arc::default(),
        is_ending: Arc::default(),
    };
    let writers =
        [client.spawn(|it| it.keep_appending("a")), client.spawn(|it| it.keep_appending("b"))];
    let renewer = client.spawn(HttpClient::keep_renewing);
    let poller = client.spawn(HttpClient::poll);
    let follower = client.spawn(HttpClient::follow);
    for offset in [0, 1] {
        let victim = &cluster.members[(cluster.leader().await? + offset) % 3];
        victim.pause()?;
        client.wait_for_updates().await?;
        victim.signal(Signal::CONT)?;
        client.wait_for_updates().await?;
    }
    let leader = cluster.leader().await?;
    cluster.members[leader].kill()?;
    client.wait_for_updates().await?;
    client.is_ending.store(true, Ordering::Relaxed);
    let mut words = vec![LAST_WORD.to_owned()];
    for writer in writers {
        words.extend(writer.await??);
    }
    renewer.await??;
    client.append(LAST_WORD)?;

    let events = follower.await??;
    let mut appended = Vec::new();
    for pair in events.windows(2) {
        let (before, word) = pair[1].1.rsplit_once(' ').context("two words")?;
        ensure!(before == pair[0].1, "an update or its event is lost or doubled: {pair:?}");
        appended.push(word);
    }
    appended.sort_unstable();
    words.sort_unstable();
    assert_eq!(appended, words);
    for (revision, value) in poller.await?? {
        let current = events.iter().rfind(|event| event.0 <= revision).context("an event")?;
        ensure!(current.1 == value, "a long poll has missed {current:?} at revision {revision}");
    }
    Ok(())
}

fn send_body(member: &Member, target: &str, body: &str) -> Result<TcpStream> {
    let request = format!("{target} HTTP/1.0\r\nContent-Length: {}\r\n\r\n{body}", body.len());
    send(&member.client_address(), &request)
}

/// Sends a request, and closes the sending side as `nc -N` does.
fn half_close(member: &Member, target: &str, body: &str) -> Result<TcpStream> {
    let stream = send_body(member, target, body)?;
    stream.shutdown(Shutdown::Write)?;
    Ok(stream)
}

fn succeeds(mut stream: TcpStream) -> Result<bool> {
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    Ok(response.split(' ').nth(1).context("a status")?.starts_with('2'))
}

fn let_a_read_time_out(member: &Member) -> Result<()> {
    let address = member.client_address();
    let deadline = "Grpc-Timeout: 700m\r\n";
    let read = http::request_with(&address, "POST", "/v3/kv/range", deadline, r#"{"key":"YQ=="}"#)?;
    ensure!(read.status == 504, "{read:?}");
    Ok(())
}

async fn wait_for_proposals(member: &Member, count: usize) -> Result<()> {
    wait::until("the proposals", DEADLINE, || async {
        ensure!(member.metric("etcd_server_proposals_pending")? >= count as f64);
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lock_succeeds_while_its_lease_is_being_granted() -> Result<()> {
    let cluster = Cluster::start(2, &[LONG_ELECTION_TIMEOUT]).await?;
    let index = cluster.leader().await?;
    let leader = &cluster.members[index];
    let follower = &cluster.members[1 - index];
    let lock = ("POST /v3/lock/lock", r#"{"name":"bA==","lease":7}"#);
    let grant = ("POST /v3/lease/grant", r#"{"ID":7,"TTL":600}"#);
    ensure!(!succeeds(send_body(leader, lock.0, lock.1)?)?, "the lease does not exist");
    follower.pause()?;
    let mut streams = Vec::new();
    for (target, body) in [lock, grant] {
        streams.push((target, send_body(leader, target, body)?));
        wait_for_proposals(leader, streams.len()).await?;
    }
    follower.signal(Signal::CONT)?;
    for (target, stream) in streams {
        ensure!(succeeds(stream)?, "{target} failed");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_that_has_hung_up_writes_only_while_there_is_a_leader() -> Result<()> {
    let cluster = Cluster::start(2, &[LONG_ELECTION_TIMEOUT]).await?;
    let index = cluster.leader().await?;
    let leader = &cluster.members[index];
    let follower = &cluster.members[1 - index];
    let writes = [
        ("PUT /v1/kv/a", "value"),
        ("PUT /v1/kv/b?ttl=600s", "value"),
        ("POST /v3/kv/put", r#"{"key":"Yw=="}"#),
        ("PUT /v2/keys/d?value=value", ""),
    ];
    for (target, body) in writes {
        ensure!(succeeds(half_close(follower, target, body)?)?, "{target}");
    }
    let revision = follower.put("mark", "").await?;
    leader.pause()?;
    wait::until("a member without a leader", DEADLINE, || async {
        ensure!(follower.status().await?.leader == 0);
        Ok(())
    })
    .await?;
    let streams = writes.map(|(target, body)| half_close(follower, target, body));
    let lock = r#"{"name":"bA=="}"#;
    ensure!(!succeeds(half_close(follower, "POST /v3/lock/lock", lock)?)?);
    wait_for_proposals(follower, writes.len()).await?;
    let local_read = r#"{"key":"Yw==","serializable":true}"#;
    ensure!(succeeds(half_close(follower, "POST /v3/kv/range", local_read)?)?);
    // This outlasts the time that the member allows for a handover.
    let_a_read_time_out(follower)?;
    leader.signal(Signal::CONT)?;
    for (stream, (target, _)) in streams.into_iter().zip(writes) {
        ensure!(!succeeds(stream?)?, "{target} was sent after its client had left");
    }
    cluster.leader().await?;
    assert_eq!(follower.put("mark", "").await?, revision + 1);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_write_that_times_out_warns_that_it_may_be_applied() -> Result<()> {
    let mut cluster = Cluster::start(2, &[]).await?;
    cluster.members[1].kill()?;
    let address = cluster.members[0].client_address();
    let requests = ["GET", "PUT", "DELETE"]
        .map(|method| (method, send(&address, &format!("{method} /v1/kv/a HTTP/1.0\r\n\r\n"))));
    for (method, stream) in requests {
        let response = std::io::read_to_string(stream?)?;
        ensure!(response.contains(r#""status":503"#), "{response}");
        assert_eq!(response.contains("may have been applied"), method != "GET", "{response}");
    }
    Ok(())
}

/// The client has renewed its key elsewhere by then, and the old lease would cut that renewal short.
#[tokio::test(flavor = "multi_thread")]
async fn a_put_with_a_ttl_does_not_use_a_lease_that_aged_while_its_member_was_paused() -> Result<()>
{
    let cluster = Cluster::start(3, &["--election-timeout=5000"]).await?;
    let index = cluster.leader().await?;
    let leader = &cluster.members[index];
    let follower = &cluster.members[(index + 1) % 3];
    let client = Client::builder([leader.client_url()]).build()?;
    follower.put("session", "").await?;
    leader.pause()?;
    let request = "PUT /v1/kv/session?ttl=12s HTTP/1.0\r\nContent-Length: 0\r\n\r\n";
    let put = send(&follower.client_address(), request)?;
    wait_for_proposals(follower, 1).await?;
    // Meanwhile, the follower forwards the grant.
    let_a_read_time_out(follower)?;
    follower.pause()?;
    leader.signal(Signal::CONT)?;
    let old_lease = wait::until("an aged lease", DEADLINE, || async {
        let id = client.leases().await?.leases.first().context("a lease")?.id;
        ensure!(client.lease_time_to_live(id, false).await?.ttl < 7);
        Ok(id)
    })
    .await?;
    follower.signal(Signal::CONT)?;
    ensure!(succeeds(put)?);
    let lease = client.get("session", GetOptions::new()).await?.kvs[0].lease;
    ensure!(![0, old_lease].contains(&lease), "the key has the lease {lease}");
    Ok(())
}
