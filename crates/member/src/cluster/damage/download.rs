//! Downloads another member's store next to the damaged one, resuming the transfer if the connection breaks.

use std::time::{Duration, Instant};

use kvd_api::error::NotServingReason;
use kvd_api::pb::kvdpeerpb::integrity_client::IntegrityClient;
use kvd_api::pb::kvdpeerpb::{FetchStoreReply, FetchStoreRequest};
use kvd_base::ids::MemberId;
use kvd_mvcc::{DiskSpace, Position, Replacement};
use kvd_raft::Provenance;
use kvd_raft::repair::{self, Intake};
use kvd_state::apply;
use kvd_state::config::Config;
use kvd_state::datadir::identity;
use kvd_state::datadir::spare::Peer;
use kvd_state::error::{Error, Result, StartError};
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;
use tonic::{Code, Status, Streaming};

use super::supply::{OTHER_HISTORY, requester};
use crate::replica::off_thread::blocking;

/// Time limit for the first chunk of a store download. `CHUNK_LIMIT` applies to each later chunk.
const FIRST_CHUNK_LIMIT: Duration = Duration::from_secs(4);
const CHUNK_LIMIT: Duration = Duration::from_secs(60);
/// Shortest time for which a broken store download tries to resume before the repair asks another member. A
/// download that has run for longer keeps trying for as long as it has run.
const RESUME_WAIT_MIN: Duration = Duration::from_secs(5);
const RESUME_PAUSE: Duration = Duration::from_millis(200);

/// An open stream and the message already read from it, which is `None` if the stream has ended.
type Replies = (Option<FetchStoreReply>, Streaming<FetchStoreReply>);

/// Returns a channel to `peer` that works while Raft is not running.
pub(super) fn connect(config: &Config, peer: &Peer) -> Channel {
    let timers = (config.heartbeat_interval, config.election_timeout);
    repair::connect(&config.dialer, MemberId(peer.id), &peer.urls, timers)
}

/// One attempt to download the store from one peer.
pub(super) struct Download<'a> {
    pub(super) config: &'a Config,
    pub(super) peer: &'a Peer,
    pub(super) request: FetchStoreRequest,
    /// Bytes of the disk that the download must leave free.
    pub(super) reserve: u64,
    /// Called with the bytes received so far, and the approximate total if the peer reports it.
    pub(super) on_progress: &'a (dyn Fn(u64, Option<u64>) + Sync),
}

impl Download<'_> {
    /// Writes the peer's store to disk without installing it. Fails with [`StartError::Unrepairable`] if this
    /// member was removed from the cluster, and with [`Error::Store`] on a disk error.
    pub(super) async fn run(mut self) -> Result<(Replacement, Position)> {
        let dir = self.config.member_dir().join("store");
        let options = self.config.store.clone();
        let (mut replacement, space) =
            blocking(move || Ok((Replacement::begin(&dir, &options)?, DiskSpace::of(&dir))))
                .await?;
        let free = space.ok().map(|space| space.free);
        self.request.free_bytes = free.map(|free| free.saturating_sub(self.reserve));
        self.request.transfer_id = repair::new_transfer_id();
        let replies = self.open().await?;
        let first = replies.0.as_ref().ok_or_else(silent)?;
        let ours = requester(&self.request);
        let supplier = first.supplier;
        if first.is_removed {
            // A member of the cluster before the recovery may answer at a peer's URL, or at one from
            // `--initial-cluster`. That cluster's removals do not apply to this one.
            if ours.is_recovered() && supplier != Some(self.peer.id) {
                let reason = "it reports that this member was removed, but may be left from before a \
                              restore or --force-new-cluster";
                return Err(Error::Refused(reason.to_owned()));
            }
            identity::mark_removed(self.config)?;
            let what = "the member was removed from the cluster while its store was damaged";
            return Err(StartError::Unrepairable(what.to_owned()).into());
        }
        if let Some((wanted, free)) = first.wanted_bytes.zip(free) {
            let needed = wanted.saturating_add(self.reserve);
            let action = "fetch the store";
            return Err(kvd_mvcc::Error::NoRoom { action, needed, free }.into());
        }
        let intake = Intake::start(move |chunks| {
            let (position, tables) = replacement.load(chunks)?;
            // Needed for 0.11.0, which sends its store without comparing the incarnations.
            let incarnation = Some(apply::incarnation_in(&tables));
            if supplier.is_none() && ours.differs_from(&Provenance { origin: None, incarnation }) {
                return Err(Error::Refused(OTHER_HISTORY.to_owned()));
            }
            Ok((replacement, position))
        });
        if let Err(error) = self.receive(replies, &intake).await {
            intake.abort().await;
            return Err(error);
        }
        intake.finish().await.map_err(|error| {
            Error::Internal(format!("saving the downloaded store did not finish: {error}"))
        })?
    }

    async fn receive<T: Send + 'static>(
        &mut self,
        (mut next, mut stream): Replies,
        intake: &Intake<T>,
    ) -> Result<()> {
        let started = Instant::now();
        let mut offset = 0;
        while let Some(FetchStoreReply { chunk, size_hint, .. }) = next {
            offset += chunk.len() as u64;
            (self.on_progress)(offset, size_hint);
            if !intake.push(chunk).await {
                // The writer has failed. `Intake::finish` returns its error.
                break;
            }
            let message = timeout(CHUNK_LIMIT, stream.message()).await;
            match message.map_err(|_| silent())?.map_err(refused) {
                Err(Error::Peer(_)) if size_hint.is_some() => {
                    self.request.resumes_at = Some(offset);
                    (next, stream) = self.resume(started.elapsed()).await?;
                }
                message => next = message?,
            }
        }
        Ok(())
    }

    async fn resume(&self, spent: Duration) -> Result<Replies> {
        let deadline = Instant::now() + spent.clamp(RESUME_WAIT_MIN, repair::RESUME_WAIT);
        tracing::info!(offset = self.request.resumes_at, "resuming the transfer of the store");
        loop {
            sleep(RESUME_PAUSE).await;
            match self.open().await {
                Err(Error::Peer(_) | Error::Unavailable(_)) if Instant::now() < deadline => {}
                opened => return opened,
            }
        }
    }

    async fn open(&self) -> Result<Replies> {
        let asking = async {
            let mut client = IntegrityClient::new(connect(self.config, self.peer));
            let mut stream = client.fetch_store(self.request).await?.into_inner();
            Ok((stream.message().await?, stream))
        };
        let limit = FIRST_CHUNK_LIMIT + self.config.election_timeout;
        timeout(limit, asking).await.map_err(|_| silent())?.map_err(refused)
    }
}

fn silent() -> Error {
    Error::Unavailable("no answer in time")
}

fn refused(status: Status) -> Error {
    match status.code() {
        Code::Unimplemented => {
            Error::Refused("its version of kvd is too old to send its store".to_owned())
        }
        Code::FailedPrecondition => Error::Refused(status.message().to_owned()),
        // Use a fixed text. The peer's message includes its own last repair failure, so two damaged members
        // would keep quoting each other.
        _ if NotServingReason::from_message(status.message())
            .is_some_and(NotServingReason::is_store_damaged) =>
        {
            Error::Refused("it is waiting for its own repair".to_owned())
        }
        _ => Error::Peer(Box::new(status)),
    }
}
