//! `/v1/kv` on a cluster as in production.

mod curl;
mod memory;
mod proxy;
mod scenes;
mod streams;

use anyhow::{Context, Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kvd_api::pb::etcdserverpb::PutRequest;
use kvd_tests::process::Process;
use kvd_tests::production::Production;
use kvd_tests::requests;
use kvd_tests::secure::Identity;
use kvd_tests::wait::{self, DEADLINE};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

const ALICE: &str = "kvctl certs user alice; kvctl user add alice:first; kvctl role add app
    kvctl role grant-permission app readwrite app/ --prefix; kvctl role grant-permission app write drop
    kvctl user grant-role alice app";

/// A client of one member, with a user's certificate.
struct Client {
    identity: Identity,
    address: String,
}

struct Answer {
    head: String,
    body: Vec<u8>,
}

impl Answer {
    fn json(&self) -> Result<Value> {
        Ok(serde_json::from_slice(&self.body)?)
    }
}

impl Client {
    fn new(production: &Production, member: usize, user: &str) -> Result<Client> {
        Ok(Client {
            identity: production.identity(user)?,
            address: production.cluster.members[member].client_address(),
        })
    }

    /// Sends `METHOD KEY?QUERY`, which may go on with `|HEADER`, and requires a status.
    async fn send(&self, status: u16, request: &str, body: &[u8]) -> Result<Answer> {
        let (line, header) = request.split_once('|').unwrap_or((request, "Accept: */*"));
        let head = format!(
            "{} HTTP/1.1\r\nHost: kvd\r\nConnection: close\r\nContent-Length: {}\r\n{header}\r\n\r\n",
            line.replacen(' ', " /v1/kv/", 1),
            body.len()
        );
        let mut stream = self.identity.connect(&self.address).await?;
        stream.write_all(&[head.as_bytes(), body].concat()).await?;
        stream.flush().await?;
        let mut bytes = Vec::new();
        tokio::time::timeout(DEADLINE, stream.read_to_end(&mut bytes)).await??;
        let text = String::from_utf8_lossy(&bytes).into_owned();
        ensure!(text.starts_with(&format!("HTTP/1.1 {status}")), "{request}: {text}");
        let head = text.split_once("\r\n\r\n").context("a head")?.0.to_lowercase();
        ensure!(
            head.contains("nosniff") && head.contains("sandbox") && !head.contains("html"),
            "{head}"
        );
        let answer = Answer { body: bytes.split_off(head.len() + 4), head };
        ensure!(status < 400 || answer.json()?["error"].is_string(), "{text}");
        Ok(answer)
    }

    async fn expect(&self, requests: &[(u16, &str)]) -> Result<()> {
        for (status, request) in requests {
            self.send(*status, request, b"<html>").await?;
        }
        Ok(())
    }
}

#[tokio::test]
async fn requests_get_the_statuses_of_http() -> Result<()> {
    let production =
        Production::start(&["--max-request-bytes=64KiB", "--cors=https://friend.example:443"])
            .await?;
    let root = Client::new(&production, 0, "root")?;
    let created = root.send(200, "PUT /a|If-None-Match: *", b"blue").await?;
    let revision = &created.json()?["revision"];
    let read = root.send(200, "GET /a", b"").await?;
    ensure!(read.head.contains(&format!("etag: \"{revision}\"")), "{}", read.head);
    assert_eq!(production.run("kvctl get /a")?, "/a\nblue\n");
    root.expect(&[
        (304, &format!("GET /a|If-None-Match: \"{revision}\"")),
        (412, "PUT /a|If-None-Match: *"),
        (412, "PUT a|If-Match: *"),
        (200, &format!("PUT /a|If-Match: \"{revision}\"")),
        (412, &format!("DELETE /a|If-Match: \"{revision}\"")),
        (412, "PUT /a|If-Match: \"\""),
        (400, "PUT /a|If-None-Match: other"),
        (404, "GET a"),
        (404, "DELETE a"),
        (405, "POST a"),
        (405, "delete a"),
        (400, "GET a?recurse"),
        (400, "GET a%zz"),
        (400, "GET a?key=b"),
        (400, "DELETE ?key=&prefix"),
        (400, "DELETE a?prefix&separator=/"),
        (400, "GET a?prefix&separator="),
        (400, "GET a?prefix&initial"),
        (400, "GET a?watch&initial&revision=2|Accept: text/event-stream"),
        (400, "GET a?wait"),
        (400, "GET a?wait=-1s"),
        (400, "GET a?wait=1s&after="),
        (400, "GET a?wait=1s&revision=2"),
        (400, "GET a?after=2"),
        (400, "PUT a?ttl="),
        (400, "PUT "),
        (400, "DELETE ?prefix"),
        (400, "DELETE ?prefix&all="),
        (400, "PUT a|Content-Range: bytes 1-6/7"),
        (400, "DELETE /%2F?prefix"),
        (400, "DELETE a?prefix&limit=1"),
        (403, "GET /a|Sec-Fetch-Site: same-site"),
        (403, "PUT /a|Origin: https://other.example"),
        (200, "GET /a|Origin: https://friend.example"),
        (410, "GET a?watch|Last-Event-ID: 99999999"),
        (200, "DELETE /?prefix&all"),
        (404, "GET /a"),
    ])
    .await?;
    root.send(413, "PUT a", &vec![0; 70_000]).await?;
    root.send(413, "PUT a", &vec![0; 700_000]).await?;
    root.send(413, "PUT a", &vec![0; 5_000_000]).await?;
    production.run(ALICE)?;
    production.run("kvctl compaction now; kvctl quota set q/ --keys=1; kvctl limit set --user=alice --requests=0")?;
    root.expect(&[
        (410, "GET a?revision=1"),
        (410, "GET a?watch&revision=1"),
        (200, "PUT q/1"),
        (507, "PUT q/2"),
        (410, "GET a?prefix&separator=/&revision=1"),
        (400, "GET a?prefix&separator=/&revision=99999999"),
    ])
    .await?;
    Client::new(&production, 0, "alice")?.expect(&[(429, "GET app/a")]).await
}

fn basic(request: &str, login: &str) -> String {
    format!("{request}|Authorization: Basic {}", STANDARD.encode(login))
}

#[tokio::test]
async fn a_password_or_token_alone_gives_the_rights() -> Result<()> {
    let production = Production::start(&[]).await?;
    production.run(ALICE)?;
    let root = Client::new(&production, 1, "root")?;
    let login = r#"{"name":"alice","password":"first"}"#;
    let reply = root.identity.post(&root.address, "/v3/auth/authenticate", "", login).await?;
    let token = reply.rsplit('"').nth(1).context("a token")?;
    root.expect(&[
        (200, &basic("PUT app/a", "alice:first")),
        (200, &basic("GET app/a", "alice:first")),
        (403, &basic("PUT other", "alice:first")),
        (401, &basic("GET app/a", "alice:wrong")),
        (200, &format!("GET app/a|Authorization: Bearer {token}")),
        (403, &format!("GET other|Authorization: Bearer {token}")),
        (401, "GET app/a|Authorization: Bearer wrong"),
        (401, "GET app/a|Authorization: Basic !"),
        (401, "GET app/a|Authorization: "),
    ])
    .await?;
    let metrics = root.identity.get(&root.address, "/metrics").await?;
    let logins = metrics.lines().find(|line| {
        line.starts_with("grpc_server_started_total") && line.contains("Authenticate")
    });
    ensure!(logins.is_some_and(|line| line.ends_with(" 3")), "{logins:?}");
    let alice = Client::new(&production, 1, "alice")?;
    alice
        .expect(&[
            (200, "GET app/a"),
            (403, "GET other"),
            (403, "GET ?prefix&watch"),
            (403, "GET ?prefix&watch&initial|Accept: text/event-stream"),
            (403, "GET ?prefix&separator=/"),
            (200, "GET app/?prefix&separator=/"),
            (403, "GET other?wait=1s"),
            (403, "PUT other|If-Match: \"1\", \"2\""),
        ])
        .await?;
    production.run("echo second | kvctl user passwd alice --interactive=false")?;
    root.expect(&[
        (401, &basic("GET app/a", "alice:first")),
        (200, &basic("GET app/a", "alice:second")),
    ])
    .await?;
    // The token ends although the password is the same.
    production.run("echo second | kvctl user passwd alice --interactive=false")?;
    root.expect(&[(200, &basic("PUT app/a", "alice:second"))]).await
}

#[tokio::test]
async fn ttl_keeps_one_lease_for_a_key_and_leaves_others_alone() -> Result<()> {
    let production = Production::start(&[]).await?;
    production.run(ALICE)?;
    production.run("kvctl put app/a 1 --ttl=1h")?;
    for member in 0..3 {
        let alice = Client::new(&production, member, "alice")?;
        alice
            .expect(&[
                (200, "PUT app/a?ttl=1h"),
                (412, "PUT app/a?ttl=2h|If-None-Match: *"),
                (403, "PUT other?ttl=1h"),
                (200, "PUT drop?ttl=3600"),
                (200, "PUT app/b?ttl=1h"),
                (200, "DELETE app/b"),
            ])
            .await?;
    }
    let last = production.cluster.members[2].client_url();
    let leases = production.run(&format!("KVCTL_ENDPOINTS={last} kvctl lease list"))?;
    ensure!(leases.starts_with("found 3 leases"), "{leases}");

    let root = Client::new(&production, 0, "root")?;
    let list = root.send(200, "GET app/a?prefix", b"").await?.json()?;
    production.run(&format!("kvctl put guest 1 --lease={}", list["kvs"][0]["lease"]))?;
    root.expect(&[(200, "PUT app/a?ttl=5s")]).await?;
    wait::until("the key expires", DEADLINE, || root.send(404, "GET app/a", b"")).await?;
    root.expect(&[(200, "GET guest")]).await
}

fn random_bytes(random: &mut StdRng, most: usize) -> Vec<u8> {
    const AWKWARD: &[u8] = b"//..%+?#&; \"\\\n\0a";
    let is_text = random.random();
    let bytes = (0..random.random_range(0..=most)).map(|_| {
        if is_text { AWKWARD[random.random_range(0..AWKWARD.len())] } else { random.random() }
    });
    bytes.collect()
}

fn bytes_in(pair: &Value, name: &str) -> Result<Vec<u8>> {
    match pair[name].as_str() {
        Some(text) => Ok(text.into()),
        None => Ok(STANDARD.decode(pair[format!("{name}_base64")].as_str().context("base64")?)?),
    }
}

#[tokio::test]
async fn random_keys_and_values_are_the_same_by_grpc() -> Result<()> {
    let seed = kvd_base::seed::seed();
    let mut random = StdRng::seed_from_u64(seed);
    let production = Production::start(&[]).await?;
    let root = Client::new(&production, 0, "root")?;
    let mut grpc = production.cluster.members[1].kv().await?;
    let mut expected = std::collections::BTreeMap::new();
    for round in 0..60 {
        let key = [b"/".to_vec(), random_bytes(&mut random, 12)].concat();
        let escaped = key.iter().map(|byte| match byte {
            b'/' | b'.' | b'+' | b'&' | b';' => char::from(*byte).to_string(),
            _ => format!("%{byte:02x}"),
        });
        let path: String = escaped.collect();
        let most = if round % 10 == 0 { 150_000 } else { 20 };
        let value = random_bytes(&mut random, most);
        root.send(200, &format!("PUT {path}"), &value).await?;
        let range = requests::get(key.clone());
        assert_eq!(grpc.range(range).await?.get_ref().decode_kvs()?[0].value, value);

        let value = random_bytes(&mut random, most);
        grpc.put(PutRequest {
            key: key.clone().into(),
            value: value.clone().into(),
            ..PutRequest::default()
        })
        .await?;
        assert_eq!(root.send(200, &format!("GET {path}"), b"").await?.body, value);
        expected.insert(key, value);
    }
    let mut listed = Vec::new();
    let mut next = Some("GET /?prefix&limit=7".to_owned());
    while let Some(request) = next {
        let page = root.send(200, &request, b"").await?.json()?;
        for pair in page["kvs"].as_array().context("pairs")? {
            listed.push((bytes_in(pair, "key")?, bytes_in(pair, "value")?));
        }
        next = page["next"].as_str().map(|path| path.replacen("/v1/kv/", "GET ", 1));
        // All pages have the revision of the first.
        root.expect(&[(200, "DELETE /?prefix&all")]).await?;
    }
    assert_eq!(listed, Vec::from_iter(expected));
    Ok(())
}

fn watch(production: &Production, member: usize, last_id: &str) -> Result<Process> {
    let url = production.cluster.members[member].client_url();
    let curl = format!(
        "exec curl -sSN --noproxy '*' --cacert certs/ca.crt --cert certs/root.crt --key certs/root.key \
         -H 'Last-Event-ID: {last_id}' '{url}/v1/kv/app/?prefix&watch'"
    );
    Process::start(
        production.shell(&curl)?,
        production.cluster.folder(),
        &format!("watch-{last_id}"),
    )
}

fn fields<'s>(stream: &'s str, name: &str) -> Vec<&'s str> {
    stream.lines().filter_map(|line| line.strip_prefix(name)).collect()
}

/// Returns the data of the `put` and `delete` events.
fn changes(stream: &str) -> Vec<&str> {
    let mut data = fields(stream, "data: ");
    data.retain(|json| json.contains("\"type\":"));
    data
}

/// Returns the names of the events, separated by spaces. Omits `progress`, which depends on timing.
fn event_names(stream: &str) -> String {
    let mut names = fields(stream, "event: ");
    names.retain(|name| *name != "progress");
    names.join(" ")
}

#[tokio::test]
#[ignore = "needs curl"]
async fn a_watch_resumes_at_another_member_behind_any_event() -> Result<()> {
    const END: &str = "\"value\":\"end\",\"version\":1}";
    let production = Production::start(&[]).await?;
    let mut first = watch(&production, 0, "")?;
    first.wait_log("id: ", DEADLINE).await?;
    // The second transaction is long enough to be sent in pieces.
    production.run(
        r"for v in 1 $(head -c 200000 /dev/zero | tr '\0' x); do
            printf '\nput app/b %s\nput other 1\nput app/a %s\nput app/c %s\n\n\n' $v $v $v | kvctl txn
          done
          kvctl del app/ --prefix; kvctl put app/z end",
    )?;
    first.wait_log(END, DEADLINE).await?;
    let whole = first.log();
    assert_eq!(changes(&whole).len(), 10);
    for id in fields(whole.split_once(END).context("the end")?.0, "id: ") {
        let mut resumed = watch(&production, 1, id)?;
        resumed.wait_log(END, DEADLINE).await?;
        let (_, rest) = whole.split_once(&format!("id: {id}\n")).context("the ID")?;
        ensure!(changes(&resumed.log()) == changes(rest), "behind {id}");
    }
    Ok(())
}

#[tokio::test]
#[ignore = "needs curl"]
async fn another_site_cannot_use_the_certificate_of_a_browser_on_any_path() -> Result<()> {
    let production = Production::start(&["--cors=https://Friend.example"]).await?;
    let url = production.cluster.members[0].client_url();
    production.run(&format!(
        "expect() {{ status=$1 path=$2; shift 2
           curl -si --cacert certs/ca.crt --cert certs/root.crt --key certs/root.key {url}$path $@ >answer
           grep \"^HTTP.* $status\" answer; }}
         page=-HSec-Fetch-Site:cross-site; other=-HOrigin:https://other.example
         expect 403 /v1/autopilot $page
         expect 200 /ui/ $page -HSec-Fetch-Mode:navigate
         expect 401 /v3/maintenance/status -d{{}} -uroot:secret
         grep 'invalid auth token.*/v3/auth/authenticate' answer
         KVCTL_ENDPOINTS={url} kvctl auth disable
         call='/v3/maintenance/status -d{{}}'
         expect 403 $call $page -HSec-Fetch-Mode:navigate
         for _ in $(seq 20); do expect 403 $call $other -AMozilla/5.0; done
         expect 200 $call $other
         expect 200 $call $page -HOrigin:https://friend.example
         grep 'access-control-allow-origin: https://friend.example' answer"
    )).map(drop)
}
