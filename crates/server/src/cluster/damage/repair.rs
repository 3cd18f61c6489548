//! Replaces a damaged store by that of another member, before this member starts.
//!
//! The other store may be older or newer than the damaged one. The log has the entries after an older one,
//! because the other member refuses if it is behind the log's beginning. A newer one has only committed
//! entries.

use std::io::{self, Read};
use std::time::{Duration, Instant};

use bytes::{Buf, Bytes};
use futures_util::future::BoxFuture;
use kvd_api::pb::kvdpeerpb::integrity_client::IntegrityClient;
use kvd_api::pb::kvdpeerpb::{FetchStoreReply, FetchStoreRequest};
use kvd_mvcc::{Position, Replacement};
use kvd_raft::{repair, wal};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tonic::{Code, Status, Streaming};

use crate::config::Config;
use crate::datadir::damage::{self, Marker};
use crate::datadir::remedies;
use crate::datadir::spare::{self, Peer};
use crate::datadir::{identity, origin};
use crate::error::{Error, Result};
use crate::replica::off_thread::blocking;

/// Number of new stores in a row that may fail their check.
const REPAIRS_MAX: u32 = 3;
/// Least time between two rounds of requests.
const RETRY: Duration = Duration::from_millis(500);
/// Time limit for the first chunk, and for each further one.
const ANSWER_LIMIT: Duration = Duration::from_secs(4);
const CHUNK_LIMIT: Duration = Duration::from_secs(60);
/// Time between two log lines about the same wait.
const LOG_INTERVAL: Duration = Duration::from_secs(30);
/// Maximum number of chunks between the network and the disk.
const CHUNKS_AHEAD: usize = 4;

/// Returns true if the member must [`repair()`] its store before it starts.
pub fn is_needed(config: &Config) -> bool {
    damage::unrepaired(&config.member_dir()).is_some()
        && damage::can_be_repaired(config)
        && !identity::is_removed(&config.data_dir)
}

/// Replaces the store if that [is needed](is_needed). Waits until another member has sent one.
///
/// Errors: [`Error::Unrepairable`] if the disk keeps no store, or the member was removed.
pub fn repair(config: &Config) -> BoxFuture<'_, Result<()>> {
    Box::pin(async move {
        match (
            Marker::load(&config.member_dir()),
            identity::load(&config.data_dir)?,
        ) {
            (Some(marker), Some(identity)) if is_needed(config) => {
                Repair::begin(config, marker, &identity).await?.run().await
            }
            _ => Ok(()),
        }
    })
}

struct Repair<'a> {
    config: &'a Config,
    marker: Marker,
    request: FetchStoreRequest,
}

impl<'a> Repair<'a> {
    async fn begin(
        config: &'a Config,
        marker: Marker,
        identity: &identity::Identity,
    ) -> Result<Self> {
        let (cluster_id, from, dir) = (identity.cluster_id, identity.member_id, config.wal_path());
        // A log that cannot be read is repaired or refused by the start.
        let log =
            blocking(move || Ok(wal::inspect(&dir, cluster_id, from, &mut |_, _, _| {}).ok()));
        let purged = log.await?.and_then(|log| log.purged);
        let purged_index = purged
            .map_or(0, |id| id.index)
            .max(marker.damage.purged_index);
        let request = FetchStoreRequest {
            cluster_id,
            from,
            origin: origin::read(&config.member_dir())?,
            purged_index,
        };
        Ok(Repair {
            config,
            marker,
            request,
        })
    }

    async fn run(mut self) -> Result<()> {
        tracing::warn!(damage = %self.marker.damage, "repairing the store from another member");
        let mut logged: Option<Instant> = None;
        loop {
            let (started, mut failures) = (Instant::now(), Vec::new());
            for peer in self.sources() {
                self.check_tries()?;
                match self.replace_from(&peer).await {
                    Ok(()) => return Ok(()),
                    Err(error @ Error::Unrepairable(_)) => return Err(error),
                    Err(error) => failures.push(format!("{}: {error}", peer.urls.join(","))),
                }
            }
            self.check_tries()?;
            if logged.is_none_or(|logged| logged.elapsed() >= LOG_INTERVAL) {
                logged = Some(Instant::now());
                tracing::error!(
                    damage = %self.marker.damage,
                    failures = failures.join("; "),
                    "the store is not repaired, and nothing was removed: start a healthy member of this \
                     version, and this one goes on by itself; if there is none, {}",
                    remedies::way_back(self.config, false)
                );
            }
            // A transfer that fails late must not keep the other member busy.
            sleep(RETRY.max(started.elapsed() / 2)).await;
        }
    }

    /// Returns the other members. Each repair begins with another one, because the store of the last source
    /// may have been wrong.
    fn sources(&self) -> Vec<Peer> {
        let mut peers = spare::peers(self.config);
        let repairs = damage::Checks::load(self.config).repairs as usize;
        let first = repairs % peers.len().max(1);
        peers.rotate_left(first);
        peers
    }

    fn check_tries(&self) -> Result<()> {
        if self.marker.repairs < REPAIRS_MAX {
            return Ok(());
        }
        Err(Error::Unrepairable(format!(
            "the disk of this member is bad: {REPAIRS_MAX} repairs in a row have failed their check, the last \
             because {}; replace the disk and the member, or remove {} to try again",
            self.marker.damage,
            Marker::path(self.config).display()
        )))
    }

    async fn replace_from(&mut self, peer: &Peer) -> Result<()> {
        let (replacement, position) = self.download(peer).await?;
        let (config, mut marker) = (self.config.clone(), self.marker.clone());
        let index = position.index;
        self.marker = blocking(move || {
            marker.repairs += 1;
            match replacement.check(&position) {
                Ok(()) => {
                    replacement.install()?;
                    marker.is_replaced = true;
                }
                Err(error) => marker.damage = damage::Damage::of_store(&error).ok_or(error)?,
            }
            marker.save(&config).map(|()| marker)
        })
        .await?;
        if !self.marker.is_replaced {
            return Err(Error::Internal(format!(
                "the copy failed its check: {}",
                self.marker.damage
            )));
        }
        tracing::info!(
            from = peer.urls.join(","),
            index,
            "replaced the damaged store"
        );
        Ok(())
    }

    /// Writes the store of `peer` beside the damaged one.
    async fn download(&self, peer: &Peer) -> Result<(Replacement, Position)> {
        let (mut reply, mut replies) = self.request(peer).await?;
        if reply.is_removed {
            identity::mark_removed(self.config)?;
            let what = "the member was removed from the cluster while its store was damaged";
            return Err(Error::Unrepairable(what.to_owned()));
        }
        let (sender, chunks) = mpsc::channel(CHUNKS_AHEAD);
        let config = self.config.clone();
        let loading = blocking(move || {
            let mut replacement =
                Replacement::begin(&config.member_dir().join("store"), &config.store)?;
            let position = replacement.load(&mut ChunkReader {
                chunks,
                rest: Bytes::new(),
            })?;
            Ok((replacement, position))
        });
        let receiving = async move {
            // If the loader has ended, its error counts.
            while sender.send(reply.chunk).await.is_ok() {
                let next = timeout(CHUNK_LIMIT, replies.message()).await;
                match next.map_err(|_| silent())?.map_err(refused)? {
                    Some(next) => reply = next,
                    None => break,
                }
            }
            Ok::<(), Error>(())
        };
        let (received, loaded) = tokio::join!(receiving, loading);
        received.and(loaded)
    }

    /// Returns the first reply of `peer`, and the stream of the others.
    async fn request(&self, peer: &Peer) -> Result<(FetchStoreReply, Streaming<FetchStoreReply>)> {
        let config = self.config;
        let timers = (config.heartbeat_interval, config.election_timeout);
        let channel = repair::connect(&config.dialer, peer.id, &peer.urls, timers);
        let asking = async {
            let replies = IntegrityClient::new(channel)
                .fetch_store(self.request)
                .await;
            let mut replies = replies.map_err(refused)?.into_inner();
            let first = replies.message().await.map_err(refused)?;
            Ok((first.ok_or_else(silent)?, replies))
        };
        let limit = ANSWER_LIMIT + config.election_timeout;
        timeout(limit, asking).await.map_err(|_| silent())?
    }
}

fn silent() -> Error {
    Error::Unavailable("no answer in time")
}

fn refused(status: Status) -> Error {
    match status.code() {
        Code::Unimplemented => {
            Error::Unavailable("its version of kvd is too old to send its store")
        }
        _ => Error::Peer(Box::new(status)),
    }
}

/// Reads the chunks of a channel, on a thread that may block.
struct ChunkReader {
    chunks: mpsc::Receiver<Bytes>,
    rest: Bytes,
}

impl Read for ChunkReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.rest.is_empty() {
            match self.chunks.blocking_recv() {
                Some(chunk) => self.rest = chunk,
                None => return Ok(0),
            }
        }
        (&mut self.rest).reader().read(buffer)
    }
}
