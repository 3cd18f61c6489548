//! The handles of callers: a stream and its watches.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::stream::{self, Stream};
use kvd_api::pb::etcdserverpb::{ResponseHeader, WatchCreateRequest};
use tokio::sync::{Notify, mpsc, oneshot, watch};

use super::options::WatchOptions;
use super::response::WatchResponse;
use super::stream::{Command, Entry, Task, UNREAD_MAX};
use super::wire::REQUESTS_MAX;
use crate::client::Client;
use crate::error::{Error, Result};

impl Client {
    /// Watches keys over a stream of its own. Returns when the server has begun to watch. All later
    /// changes are delivered, even if the connection is lost in between. A watch leaves a member that has
    /// no leader, and reports an [interruption](Watch::interruption) until it finds a member that has one.
    ///
    /// To resume, a quiet watch needs the server to retain its history for more than twice
    /// `--watch-progress-notify-interval`, so 20 minutes by default. Otherwise it may end as
    /// [compacted](Error::is_compacted).
    ///
    /// Unread watches of this method can stall their connection. If many may stay unread, use
    /// [`Client::watch_stream`].
    ///
    /// Fails with [`Error::WatchCanceled`]; any permanent error; and the last temporary one if no
    /// server answered within [`Client::request_timeout`].
    pub async fn watch(&self, key: impl AsRef<[u8]>, options: WatchOptions) -> Result<Watch> {
        self.watch_stream().watch(key, options).await
    }

    /// Returns a stream that many watches can share.
    pub fn watch_stream(&self) -> WatchStream {
        let (commands, queue) = mpsc::channel(REQUESTS_MAX);
        let dropped = Arc::new(Notify::new());
        let (tell, interruption) = watch::channel(None);
        let stream = WatchStream {
            commands,
            dropped: Arc::clone(&dropped),
            interruption,
            client: self.clone(),
        };
        tokio::spawn(Task::new(self.clone(), queue, dropped, tell).run());
        stream
    }

    /// Returns the request for a watch in this client's namespace.
    pub(super) fn watch_request(
        &self,
        key: impl AsRef<[u8]>,
        options: WatchOptions,
    ) -> WatchCreateRequest {
        let mut request = options.into_request(key);
        if request.key.is_empty() {
            // The server would replace an empty key by this one, outside of the namespace.
            request.key = Bytes::from_static(&[0]);
        }
        self.space().enter(&mut request.key, &mut request.range_end);
        request
    }
}

/// A stream for many watches. It is cheap to clone and ends with its last handle and watch.
///
/// Each watch has a buffer of its own. A watch that is not read does not hold up the others. It
/// gets the missed events from the server's history when it is read again.
#[derive(Clone, Debug)]
#[must_use = "a stream does nothing until a key is watched"]
pub struct WatchStream {
    commands: mpsc::Sender<Command>,
    dropped: Arc<Notify>,
    interruption: watch::Receiver<Option<Error>>,
    client: Client,
}

impl WatchStream {
    /// Watches keys as [`Client::watch`] does, over this stream.
    pub async fn watch(&self, key: impl AsRef<[u8]>, options: WatchOptions) -> Result<Watch> {
        // The last slot is for the error that ends the watch.
        let (sender, responses) = mpsc::channel(UNREAD_MAX + 1);
        let (created, creation) = oneshot::channel();
        let request = self.client.watch_request(key, options);
        let entry = Entry::new(request, sender, created, self.client.request_timeout());
        // Made first, so that the watch is dropped with this future.
        let mut watch = Watch {
            responses,
            dropped: Arc::clone(&self.dropped),
            interruption: self.interruption.clone(),
            created: ResponseHeader::default(),
        };
        let entry = entry.ok_or(Error::WatchClosed)?;
        self.commands.send(Command::Watch(entry)).await.map_err(|_| Error::WatchClosed)?;
        watch.created = creation.await.map_err(|_| Error::WatchClosed)??;
        // An interruption that is over does not concern this watch.
        if watch.interruption.borrow_and_update().is_some() {
            watch.interruption.mark_changed();
        }
        Ok(watch)
    }

    /// Requests a progress notification for every watch of this stream. The server sends it when
    /// all of them have received everything up to its revision. The request is lost with the
    /// connection.
    pub async fn request_progress(&self) -> Result<()> {
        self.commands.send(Command::Progress).await.map_err(|_| Error::WatchClosed)
    }

    /// Returns the stream's [interruption](Watch::interruption), which also explains why
    /// [`WatchStream::watch`] has not returned.
    pub fn interruption(&self) -> Option<Error> {
        self.interruption.borrow().clone()
    }
}

/// A watch, which ends when it is dropped.
#[derive(Debug)]
#[must_use = "a watch ends when it is dropped"]
pub struct Watch {
    responses: mpsc::Receiver<Result<WatchResponse>>,
    dropped: Arc<Notify>,
    interruption: watch::Receiver<Option<Error>>,
    created: ResponseHeader,
}

impl Watch {
    /// Returns the next response. Safe to cancel. An error ends the watch.
    ///
    /// Fails with [`Error::WatchCanceled`] if the server ended the watch, [`Error::WatchClosed`] if it
    /// had already ended, or any permanent error.
    pub async fn next(&mut self) -> Result<WatchResponse> {
        self.responses.recv().await.unwrap_or(Err(Error::WatchClosed))
    }

    /// Returns the next response, or reports that the watch was interrupted or has resumed. No event is
    /// missed in between. Safe to cancel.
    ///
    /// Fails like [`Watch::next`].
    pub async fn next_update(&mut self) -> Result<WatchUpdate> {
        tokio::select! {
            biased;
            response = self.responses.recv() => {
                response.unwrap_or(Err(Error::WatchClosed)).map(WatchUpdate::Response)
            }
            Ok(()) = self.interruption.changed() => {
                let why = self.interruption.borrow_and_update().clone();
                Ok(why.map_or(WatchUpdate::Resumed, WatchUpdate::Interrupted))
            }
        }
    }

    /// Returns the reason why the watch may be out of date: it has no connection, or its member has no
    /// leader. Such a member still delivers the events that it has. Returns `None` otherwise.
    pub fn interruption(&self) -> Option<Error> {
        self.interruption.borrow().clone()
    }

    /// Returns the header of the server's first response.
    pub fn created(&self) -> &ResponseHeader {
        &self.created
    }

    /// Converts the watch into a stream of the results of [`Watch::next`], which ends after the first error.
    pub fn into_stream(self) -> impl Stream<Item = Result<WatchResponse>> + Send + Unpin {
        Box::pin(stream::unfold(Some(self), |watch| async move {
            let mut watch = watch?;
            let response = watch.next().await;
            let rest = response.is_ok().then_some(watch);
            Some((response, rest))
        }))
    }
}

/// The response of [`Watch::next_update`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum WatchUpdate {
    /// Events, or a progress notification.
    Response(WatchResponse),
    /// The connection was lost, or the member has no leader. The watch recovers by itself.
    Interrupted(Error),
    /// The watch is connected to a member with a leader again.
    Resumed,
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.responses.close();
        self.dropped.notify_one();
    }
}
