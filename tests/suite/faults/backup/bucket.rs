//! A bucket with the part of S3's API that a backup needs, and with faults on demand.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::ops::Bound;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::Result;
use bytes::Bytes;
use http::{Method, Request, Response, StatusCode};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use kvd_tests::member::Member;
use kvd_tests::ports::Port;
use parking_lot::Mutex;
use tokio::net::TcpListener;
use tokio::sync::{OwnedRwLockWriteGuard, RwLock};
use tokio::task::{JoinHandle, JoinSet};

/// The secret in the members' environment. No log and no answer may have it.
pub const SECRET: &str = "hunter2hunter2";
/// The most objects in one response to a listing.
const PAGE_SIZE: usize = 1000;

/// The behaviour of the bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Behavior {
    Works,
    /// Every answer is an error with this status and code.
    Fails(u16, &'static str),
    /// Every answer takes this long.
    Slow(Duration),
    /// No request gets an answer.
    Silent,
    /// Puts with more bytes are refused, as by a proxy.
    RefusesAbove(usize),
    /// Requests with another key ID are refused.
    NeedsKey(&'static str),
    /// Objects cannot be read.
    RefusesReads,
    /// Folders of this name cannot be listed as a whole.
    RefusesToList(&'static str),
    /// Puts need a checksum, and objects cannot be removed, as with Object Lock.
    Retains,
    /// Listings lack what was written in the last so many seconds.
    ListsLate(Duration),
    /// Listings ignore `start-after`.
    IgnoresStart,
}

#[derive(Debug)]
pub struct Bucket {
    port: Port,
    content: Arc<Mutex<Content>>,
    /// `None` while connections are refused.
    serving: Option<JoinHandle<()>>,
}

#[derive(Debug)]
struct Content {
    objects: BTreeMap<String, Bytes>,
    written: BTreeMap<String, SystemTime>,
    behavior: Behavior,
    /// The number of times that each object has been listed.
    listing_counts: BTreeMap<String, usize>,
    /// The number of requests that were answered, and of the listings among them.
    request_counts: (usize, usize),
    /// The name after which each continuation token resumes, or `None` if the token has expired. A token is
    /// an index into this list.
    tokens: Vec<Option<String>>,
    /// The time by which the clock of the bucket is ahead.
    ahead: Duration,
    /// Requests wait while this is locked for writing.
    gate: Arc<RwLock<()>>,
}

impl Content {
    fn now(&self) -> SystemTime {
        SystemTime::now() + self.ahead
    }
}

impl Bucket {
    pub async fn start() -> Result<Bucket> {
        let mut bucket = Bucket {
            port: Port::reserve()?,
            content: Arc::new(Mutex::new(Content {
                listing_counts: BTreeMap::new(),
                request_counts: (0, 0),
                tokens: Vec::new(),
                objects: BTreeMap::new(),
                written: BTreeMap::new(),
                behavior: Behavior::Works,
                ahead: Duration::ZERO,
                gate: Arc::default(),
            })),
            serving: None,
        };
        bucket.accept().await?;
        Ok(bucket)
    }

    /// Accepts connections after [`refuse`](Bucket::refuse).
    pub async fn accept(&mut self) -> Result<()> {
        let listener = TcpListener::bind(("127.0.0.1", self.port.number())).await?;
        let shared = Arc::clone(&self.content);
        self.serving = Some(tokio::spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((stream, _)) = listener.accept().await {
                let content = Arc::clone(&shared);
                let service = service_fn(move |request| {
                    let content = Arc::clone(&content);
                    let gate = Arc::clone(&content.lock().gate);
                    async move {
                        drop(gate.read().await);
                        answer(content, request).await
                    }
                });
                // A member that is killed breaks its connection.
                connections
                    .spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
            }
        }));
        Ok(())
    }

    /// Ends all connections, and refuses new ones.
    pub async fn refuse(&mut self) {
        if let Some(serving) = self.serving.take() {
            serving.abort();
            // It was aborted.
            let _ = serving.await;
        }
    }

    /// Returns the variables with which a program finds the bucket.
    pub fn variables(&self) -> [(&'static str, String); 4] {
        [
            ("AWS_ENDPOINT_URL", format!("http://127.0.0.1:{}", self.port.number())),
            ("AWS_ACCESS_KEY_ID", "test".to_owned()),
            ("AWS_SECRET_ACCESS_KEY", SECRET.to_owned()),
            ("AWS_REGION", "us-east-1".to_owned()),
        ]
    }

    pub fn give_to(&self, member: &mut Member) {
        for (name, value) in self.variables() {
            member.set_variable(name, value);
        }
    }

    /// Adds an object without a request.
    pub fn add(&self, name: String) {
        self.add_dated(name, "x".into(), SystemTime::now());
    }

    /// Adds an object as if it had been uploaded at the time `written`.
    pub fn add_dated(&self, name: String, body: Bytes, written: SystemTime) {
        let mut content = self.content.lock();
        content.written.insert(name.clone(), written);
        content.objects.insert(name, body);
    }

    /// Returns the number of requests since the last call, and of the listings among them.
    pub fn take_request_counts(&self) -> (usize, usize) {
        std::mem::take(&mut self.content.lock().request_counts)
    }

    /// Returns the number of times that an object has been listed.
    pub fn listing_count(&self, name: &str) -> usize {
        self.content.lock().listing_counts.get(name).copied().unwrap_or(0)
    }

    /// Refuses all continuation tokens that have been issued so far.
    pub fn expire_tokens(&self) {
        self.content.lock().tokens.fill(None);
    }

    pub fn set(&self, behavior: Behavior) {
        self.content.lock().behavior = behavior;
    }

    /// Delays all answers until the guard is dropped.
    pub async fn pause(&self) -> OwnedRwLockWriteGuard<()> {
        let gate = Arc::clone(&self.content.lock().gate);
        gate.write_owned().await
    }

    /// Moves the clock of the bucket.
    pub fn set_ahead(&self, ahead: Duration) {
        self.content.lock().ahead = ahead;
    }

    /// Returns the names of the objects.
    pub fn names(&self) -> Vec<String> {
        self.change(|objects| objects.keys().cloned().collect())
    }

    /// Passes the objects to `change`.
    pub fn change<T>(&self, change: impl FnOnce(&mut BTreeMap<String, Bytes>) -> T) -> T {
        change(&mut self.content.lock().objects)
    }
}

impl Drop for Bucket {
    fn drop(&mut self) {
        if let Some(serving) = &self.serving {
            serving.abort();
        }
    }
}

async fn answer(
    content: Arc<Mutex<Content>>,
    request: Request<Incoming>,
) -> Result<Response<Full<Bytes>>, Infallible> {
    let (head, body) = request.into_parts();
    let body = match body.collect().await {
        Ok(body) => body.to_bytes(),
        Err(_) => return Ok(reply(400, String::new())),
    };
    let behavior = content.lock().behavior;
    match behavior {
        Behavior::RefusesAbove(bytes) if head.method == Method::PUT && body.len() > bytes => {
            return Ok(refusal(413, "EntityTooLarge"));
        }
        Behavior::RefusesReads if head.method == Method::GET && head.uri.query().is_none() => {
            return Ok(refusal(403, "AccessDenied"));
        }
        Behavior::RefusesToList(folder)
            if head.uri.query().is_some_and(|query| {
                query.split('&').any(|parameter| parameter.ends_with(&format!("{folder}%2F")))
            }) =>
        {
            return Ok(refusal(403, "AccessDenied"));
        }
        Behavior::Retains
            if head.method == Method::PUT
                && !head.headers.contains_key("x-amz-checksum-sha256") =>
        {
            return Ok(refusal(400, "InvalidRequest"));
        }
        Behavior::NeedsKey(id)
            if !head.headers["authorization"].to_str().is_ok_and(|it| it.contains(id)) =>
        {
            return Ok(refusal(403, "InvalidAccessKeyId"));
        }
        Behavior::Silent => std::future::pending().await,
        Behavior::Fails(status, code) => return Ok(refusal(status, code)),
        Behavior::Slow(time) => tokio::time::sleep(time).await,
        _ => {}
    }
    let mut content = content.lock();
    let content = &mut *content;
    // /BUCKET/KEY
    let path = head.uri.path().trim_start_matches('/');
    let key = path.split_once('/').map_or("", |(_, key)| key).to_owned();
    let query = head.uri.query().unwrap_or_default();
    content.request_counts.0 += 1;
    content.request_counts.1 += usize::from(head.method == Method::GET && key.is_empty());
    Ok(match head.method {
        Method::PUT => {
            content.written.insert(key.clone(), content.now());
            content.objects.insert(key, body);
            reply(200, String::new())
        }
        Method::GET if key.is_empty() => list(content, query)
            .map_or_else(|| refusal(400, "InvalidArgument"), |xml| reply(200, xml)),
        Method::GET => match content.objects.get(&key) {
            Some(object) => with_dates(Response::new(Full::new(object.clone()))),
            None => reply(404, "<Error><Code>NoSuchKey</Code></Error>".to_owned()),
        },
        Method::POST => {
            let text = String::from_utf8_lossy(&body).into_owned();
            let names = text.split("<Key>").skip(1);
            let names = names.filter_map(|part| part.split('<').next());
            let mut results = String::new();
            for name in names {
                if behavior == Behavior::Retains {
                    results += &format!(
                        "<Error><Key>{name}</Key><Code>AccessDenied</Code>\
                         <Message>The object is locked</Message></Error>"
                    );
                } else {
                    content.objects.remove(name);
                    results += &format!("<Deleted><Key>{name}</Key></Deleted>");
                }
            }
            reply(200, format!("<DeleteResult>{results}</DeleteResult>"))
        }
        _ => reply(405, String::new()),
    })
}

/// Returns an error that repeats the ID of the credentials, as those of S3 do.
fn refusal(status: u16, code: &str) -> Response<Full<Bytes>> {
    let id = "<AWSAccessKeyId>test</AWSAccessKeyId>";
    reply(status, format!("<Error><Code>{code}</Code>{id}</Error>"))
}

fn with_dates(mut response: Response<Full<Bytes>>) -> Response<Full<Bytes>> {
    let headers = response.headers_mut();
    let date = http::HeaderValue::from_static("Thu, 24 Dec 2026 12:00:00 GMT");
    headers.insert(http::header::LAST_MODIFIED, date);
    headers.insert(http::header::ETAG, http::HeaderValue::from_static("\"1\""));
    response
}

fn reply(status: u16, body: String) -> Response<Full<Bytes>> {
    let mut response = with_dates(Response::new(Full::new(body.into())));
    *response.status_mut() = StatusCode::from_u16(status).unwrap_or_default();
    response
}

/// Answers ListObjectsV2. Returns `None` if the continuation token has expired.
fn list(content: &mut Content, query: &str) -> Option<String> {
    let field = |name: &str| {
        let mut fields = query.split('&').filter_map(|field| field.split_once('='));
        let value = fields.find(|(own, _)| *own == name).map(|(_, value)| value);
        value.unwrap_or_default().replace("%2F", "/")
    };
    let prefix = field("prefix");
    let mut start = field("start-after");
    if let Ok(token) = field("continuation-token").parse::<usize>() {
        start = content.tokens[token].clone()?;
    } else if content.behavior == Behavior::IgnoresStart || !content.objects.contains_key(&start) {
        // Like rclone, always ignore a start that is not an object's name.
        start.clear();
    }
    let delimiter = field("delimiter");
    let mut xml = String::from("<ListBucketResult>");
    let late = match content.behavior {
        Behavior::ListsLate(late) => late,
        _ => Duration::ZERO,
    };
    let now = content.now();
    let mut start = start.max(prefix.clone());
    let mut position = 0;
    while let Some((key, object)) =
        content.objects.range((Bound::Excluded(start), Bound::Unbounded)).next()
        && let Some(rest) = key.strip_prefix(&prefix)
    {
        start = key.clone();
        if now.duration_since(content.written[key]).is_ok_and(|age| age < late) {
            continue;
        }
        if !delimiter.is_empty()
            && let Some((folder, _)) = rest.split_once('/')
        {
            xml += &format!("<CommonPrefixes><Prefix>{prefix}{folder}/</Prefix></CommonPrefixes>");
            // `0` follows `/`, so this skips the rest of the folder.
            start = format!("{prefix}{folder}0");
            continue;
        }
        xml += &format!(
            "<Contents><Key>{key}</Key><Size>{}</Size><ETag>1</ETag>\
             <LastModified>{}</LastModified></Contents>",
            object.len(),
            humantime::format_rfc3339_millis(content.written[key])
        );
        *content.listing_counts.entry(key.clone()).or_default() += 1;
        position += 1;
        if position == PAGE_SIZE {
            let token = content.tokens.len();
            content.tokens.push(Some(key.clone()));
            xml += &format!("<NextContinuationToken>{token}</NextContinuationToken>");
            break;
        }
    }
    Some(xml + "</ListBucketResult>")
}
