//! The bodies of requests.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, Waker};

use bytes::{Bytes, BytesMut};
use http::HeaderMap;
use http_body::{Body as HttpBody, Frame, SizeHint};
use parking_lot::Mutex;
use thiserror::Error;

use crate::settings::STREAM_WINDOW;

/// Maximum size of a piece of a body that arrives. The rest counts as unread, so a reader that waits after
/// the beginning of a message holds its client back.
const PIECE_MAX: usize = 16 * 1024;

/// A body that will never be complete.
#[derive(Clone, Copy, Debug, Error)]
#[error("the client cancelled the request")]
pub struct BodyError;

/// The body of a request.
#[derive(Debug)]
pub struct Body(Kind);

#[derive(Debug)]
enum Kind {
    Whole(Bytes),
    Arriving(Arc<Inlet>),
}

impl Body {
    pub(crate) fn whole(bytes: Bytes) -> Body {
        Body(Kind::Whole(bytes))
    }

    pub(crate) fn arriving(inlet: Arc<Inlet>) -> Body {
        Body(Kind::Arriving(inlet))
    }

    /// Returns the bytes of a whole body, or the body itself if it is still arriving.
    pub(crate) fn into_whole(mut self) -> Result<Bytes, Body> {
        match &mut self.0 {
            Kind::Whole(bytes) => Ok(std::mem::take(bytes)),
            Kind::Arriving(_) => Err(self),
        }
    }
}

impl HttpBody for Body {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        match &mut self.0 {
            Kind::Whole(bytes) if bytes.is_empty() => Poll::Ready(None),
            Kind::Whole(bytes) => Poll::Ready(Some(Ok(Frame::data(std::mem::take(bytes))))),
            Kind::Arriving(inlet) => inlet.poll_frame(context),
        }
    }

    fn is_end_stream(&self) -> bool {
        match &self.0 {
            Kind::Whole(bytes) => bytes.is_empty(),
            Kind::Arriving(inlet) => {
                let state = inlet.state.lock();
                state.data.is_empty() && matches!(state.end, Some(End::Complete(None)))
            }
        }
    }

    fn size_hint(&self) -> SizeHint {
        match &self.0 {
            Kind::Whole(bytes) => SizeHint::with_exact(bytes.len() as u64),
            Kind::Arriving(_) => SizeHint::default(),
        }
    }
}

impl Drop for Body {
    fn drop(&mut self) {
        if let Kind::Arriving(inlet) = &self.0 {
            inlet.abandon();
        }
    }
}

/// The end of a body.
#[derive(Debug)]
enum End {
    /// The client has sent everything, maybe with trailers.
    Complete(Option<HeaderMap>),
    /// The client gave up, or the connection ended.
    Broken,
}

/// Passes a body from the connection to its reader.
#[derive(Debug)]
pub(crate) struct Inlet {
    state: Mutex<Received>,
    /// Bytes that readers of all streams have taken since the connection last asked.
    taken: Arc<AtomicUsize>,
    /// Number of such bytes that the connection must hear of.
    taken_max: usize,
    /// Wakes the connection for this stream.
    stream: Waker,
}

#[derive(Debug, Default)]
struct Received {
    data: BytesMut,
    /// Bytes at the front for which the client has room again already.
    settled: usize,
    /// Bytes that the reader has taken and the client may send again.
    taken: usize,
    end: Option<End>,
    is_abandoned: bool,
    /// True once the reader has waited for data. The client may wait for a word of the server then.
    has_waited: bool,
    reader: Option<Waker>,
}

impl Inlet {
    pub(crate) fn new(taken: Arc<AtomicUsize>, taken_max: usize, stream: Waker) -> Inlet {
        Inlet { state: Mutex::default(), taken, taken_max, stream }
    }

    /// Begins with data for which the client has room again already.
    pub(crate) fn begin(&self, data: &[u8]) {
        let mut state = self.state.lock();
        state.settled = data.len();
        state.data.extend_from_slice(data);
    }

    /// Adds data for the reader.
    pub(crate) fn push(&self, data: &[u8]) {
        let mut state = self.state.lock();
        if state.is_abandoned {
            self.take(&mut state, data.len());
            return;
        }
        state.data.extend_from_slice(data);
        wake(state.reader.take());
    }

    /// Ends the body.
    pub(crate) fn finish(&self, trailers: Option<HeaderMap>) {
        self.end(End::Complete(trailers));
    }

    /// Ends a body that is not complete.
    pub(crate) fn break_off(&self) {
        self.end(End::Broken);
    }

    fn end(&self, end: End) {
        let mut state = self.state.lock();
        state.end.get_or_insert(end);
        wake(state.reader.take());
    }

    /// Returns the bytes by which the client's window can grow again, if there are enough of them.
    pub(crate) fn window(&self) -> Option<u32> {
        let mut state = self.state.lock();
        let enough = STREAM_WINDOW as usize / 2;
        let taken = (state.taken >= enough).then(|| std::mem::take(&mut state.taken))?;
        u32::try_from(taken).ok()
    }

    /// Returns true if a reader waits for data.
    pub(crate) fn has_waiting_reader(&self) -> bool {
        self.state.lock().reader.is_some()
    }

    /// Returns true if the reader has ever waited for data, or is gone.
    pub(crate) fn wants_more(&self) -> bool {
        let state = self.state.lock();
        state.has_waited || state.is_abandoned
    }

    /// Returns the number of bytes that wait for the reader.
    pub(crate) fn unread(&self) -> usize {
        self.state.lock().data.len()
    }

    fn poll_frame(
        &self,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let mut state = self.state.lock();
        if !state.data.is_empty() {
            let data = if state.data.len() > PIECE_MAX {
                state.data.split_to(PIECE_MAX).freeze()
            } else {
                std::mem::take(&mut state.data).freeze()
            };
            self.take(&mut state, data.len());
            return Poll::Ready(Some(Ok(Frame::data(data))));
        }
        match &mut state.end {
            Some(End::Complete(trailers)) => {
                Poll::Ready(trailers.take().map(|trailers| Ok(Frame::trailers(trailers))))
            }
            Some(End::Broken) => Poll::Ready(Some(Err(BodyError))),
            None => {
                if !state.reader.as_ref().is_some_and(|it| it.will_wake(context.waker())) {
                    state.reader = Some(context.waker().clone());
                }
                if !std::mem::replace(&mut state.has_waited, true) {
                    self.stream.wake_by_ref();
                }
                Poll::Pending
            }
        }
    }

    /// Drops what nobody will read.
    fn abandon(&self) {
        let mut state = self.state.lock();
        state.is_abandoned = true;
        state.reader = None;
        let rest = std::mem::take(&mut state.data).len();
        self.take(&mut state, rest);
    }

    /// Counts bytes as taken, and tells the connection when it should give room to the client.
    fn take(&self, state: &mut Received, count: usize) {
        let settled = state.settled.min(count);
        state.settled -= settled;
        let count = count - settled;
        state.taken += count;
        let all = self.taken.fetch_add(count, Ordering::Relaxed) + count;
        if state.taken >= STREAM_WINDOW as usize / 2 || all >= self.taken_max {
            self.stream.wake_by_ref();
        }
    }
}

fn wake(reader: Option<Waker>) {
    if let Some(reader) = reader {
        reader.wake();
    }
}
