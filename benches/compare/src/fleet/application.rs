//! One application: it registers a key with a lease, watches its configuration and reads it now and then.
//!
//! It gives up a lease or a watch when etcd's Go client would.
//!
//! Source: etcd `client/v3/lease.go`, `client/v3/watch.go`.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use kvd_api::pb::etcdserverpb::watch_request::RequestUnion;
use kvd_api::pb::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
    PutRequest, PutResponse, RangeRequest, WatchCreateRequest, WatchRequest,
};
use kvd_api::wire::{RangeResponse, WatchResponse};
use kvd_tests::requests;
use serde::{Deserialize, Serialize};
use tokio::sync::SetOnce;
use tokio::task::spawn_local;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tonic::{Code, Status};

use super::client::{Client, RETRY};

const CONFIG: &str = "watched/config";
pub const TTL: Duration = Duration::from_secs(10);
/// The pause before an unanswered renewal is repeated, and before a broken stream is opened again.
const RENEWAL_RETRY: Duration = Duration::from_millis(500);
const READ_TIMEOUT: Duration = Duration::from_secs(5);
const READ_INTERVAL_MAX: Duration = Duration::from_secs(10);

/// The results of one application, or the sum for many.
#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize)]
pub struct Tally {
    pub lost_leases: usize,
    /// Watches that did not deliver the final change of the configuration.
    pub lost_watches: usize,
    pub reads: usize,
    pub failed_reads: usize,
    pub slowest_read: Duration,
    pub logins: usize,
    /// The keys of the whole fleet that exist at the end.
    pub registered_keys: usize,
}

impl Tally {
    pub fn add(&mut self, other: Tally) {
        self.lost_leases += other.lost_leases;
        self.lost_watches += other.lost_watches;
        self.reads += other.reads;
        self.failed_reads += other.failed_reads;
        self.slowest_read = self.slowest_read.max(other.slowest_read);
        self.logins += other.logins;
        self.registered_keys = self.registered_keys.max(other.registered_keys);
    }
}

pub struct Application {
    client: Rc<Client>,
    tally: RefCell<Tally>,
    is_watching: SetOnce<()>,
    pub has_seen_change: SetOnce<()>,
}

impl Application {
    /// Registers an application, which then runs until the process exits.
    pub async fn start(client: Rc<Client>, number: usize) -> Result<Rc<Application>, Status> {
        client.log_in().await?;
        let grant = LeaseGrantRequest { ttl: TTL.as_secs() as i64, id: 0 };
        let lease: LeaseGrantResponse = client.call("Lease/LeaseGrant", &grant).await?;
        let put =
            PutRequest { lease: lease.id, ..requests::put(&format!("key/{number}"), "address") };
        client.call::<PutResponse>("KV/Put", &put).await?;
        let application = Rc::new(Application {
            client,
            tally: RefCell::default(),
            is_watching: SetOnce::new(),
            has_seen_change: SetOnce::new(),
        });
        spawn_local(Rc::clone(&application).keep_alive(lease.id));
        spawn_local(Rc::clone(&application).read());
        tokio::select! {
            () = application.is_watching.wait() => {}
            // A watch that is refused counts as lost.
            end = spawn_local(Rc::clone(&application).watch()) => eprintln!("refused a watch: {end:?}"),
        }
        Ok(application)
    }

    pub async fn change_config(&self) -> Result<PutResponse, Status> {
        self.client.call("KV/Put", &requests::put(CONFIG, "new")).await
    }

    pub async fn count_registered_keys(&self) -> Result<usize, Status> {
        let request = RangeRequest { count_only: true, ..requests::range("key/", "key0") };
        Ok(self.client.call::<RangeResponse>("KV/Range", &request).await?.count as usize)
    }

    pub fn tally(&self) -> Tally {
        Tally {
            lost_watches: usize::from(!self.has_seen_change.initialized()),
            logins: self.client.logins.get(),
            ..*self.tally.borrow()
        }
    }

    async fn keep_alive(self: Rc<Self>, id: i64) {
        let mut due = Instant::now();
        let mut expiry = due + TTL;
        while self.renew_on_one_stream(id, &mut due, &mut expiry).await.is_err()
            && Instant::now() < expiry
        {
            sleep(RENEWAL_RETRY).await;
        }
        self.tally.borrow_mut().lost_leases = 1;
    }

    /// Returns when the lease is lost, and fails when the stream breaks.
    async fn renew_on_one_stream(
        &self,
        id: i64,
        due: &mut Instant,
        expiry: &mut Instant,
    ) -> Result<(), Status> {
        let Ok(stream) = timeout_at(*expiry, self.client.open_stream("Lease/LeaseKeepAlive")).await
        else {
            return Ok(());
        };
        let mut stream = stream?;
        while Instant::now() < *expiry {
            if let Ok(reply) = timeout_at(*due, stream.receive::<LeaseKeepAliveResponse>()).await {
                if reply?.ttl <= 0 {
                    break;
                }
                *due = Instant::now() + TTL / 3;
                *expiry = Instant::now() + TTL;
            } else {
                stream.send(&LeaseKeepAliveRequest { id })?;
                *due = Instant::now() + RENEWAL_RETRY;
            }
        }
        Ok(())
    }

    /// Returns the status that has ended the watch for good.
    async fn watch(self: Rc<Self>) -> Status {
        let mut next_revision = 0;
        let mut backoff = Duration::from_millis(1);
        loop {
            let Err(status) = self.watch_on_one_stream(&mut next_revision).await;
            if !matches!(status.code(), Code::Unavailable | Code::Internal) {
                return status;
            }
            backoff = backoff.mul_f64(1.25).min(4 * RETRY);
            sleep(backoff).await;
        }
    }

    async fn watch_on_one_stream(
        &self,
        next_revision: &mut i64,
    ) -> Result<std::convert::Infallible, Status> {
        let mut stream = self.client.open_stream("Watch/Watch").await?;
        let create = WatchCreateRequest {
            key: CONFIG.into(),
            start_revision: *next_revision,
            ..WatchCreateRequest::default()
        };
        stream.send(&WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) })?;
        loop {
            let reply: WatchResponse = stream.receive().await?;
            if reply.canceled {
                return Err(Status::cancelled(reply.cancel_reason));
            }
            if *next_revision == 0 || !reply.created {
                *next_revision = reply.header.unwrap_or_default().revision + 1;
            }
            let _again = self.is_watching.set(());
            if !reply.events.is_empty() {
                let _again = self.has_seen_change.set(());
            }
        }
    }

    async fn read(self: Rc<Self>) {
        let request = requests::get(CONFIG);
        loop {
            sleep(READ_INTERVAL_MAX.mul_f64(rand::random())).await;
            let start = Instant::now();
            let reply =
                timeout(READ_TIMEOUT, self.client.call::<RangeResponse>("KV/Range", &request))
                    .await;
            self.tally.borrow_mut().add(Tally {
                reads: 1,
                failed_reads: usize::from(!matches!(reply, Ok(Ok(_)))),
                slowest_read: start.elapsed(),
                ..Tally::default()
            });
        }
    }
}
