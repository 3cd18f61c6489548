//! Request bodies, which are either complete or streamed from the connection through a [`BodyPipe`].

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use bytes::{Bytes, BytesMut};
use http::HeaderMap;
use http_body::{Body as HttpBody, Frame, SizeHint};
use parking_lot::Mutex;
use thiserror::Error;

use crate::flow::{ConsumedBytesCounter, FlowControl};

/// Maximum number of bytes that a handler gets from one read of the request body. Small chunks keep flow
/// control effective: if the handler stops reading in the middle of a message, the rest counts as unread and
/// the client cannot send more.
const BODY_CHUNK_BYTES_MAX: usize = 16 * 1024;

/// The stream or its connection ended before the request body was complete.
#[derive(Clone, Copy, Debug, Error)]
#[error("the client cancelled the request")]
pub struct BodyError;

/// The body of a request.
#[derive(Debug)]
pub struct Body(BodySource);

#[derive(Debug)]
enum BodySource {
    Whole(Bytes),
    Streaming(Arc<BodyPipe>),
}

impl Body {
    pub(crate) fn whole(bytes: Bytes) -> Body {
        Body(BodySource::Whole(bytes))
    }

    pub(crate) fn streaming(pipe: Arc<BodyPipe>) -> Body {
        Body(BodySource::Streaming(pipe))
    }

    /// Returns the bytes of a complete body. A streaming body is returned unchanged, as the error.
    pub(crate) fn into_whole(mut self) -> Result<Bytes, Body> {
        match &mut self.0 {
            BodySource::Whole(bytes) => Ok(std::mem::take(bytes)),
            BodySource::Streaming(_) => Err(self),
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
            BodySource::Whole(bytes) if bytes.is_empty() => Poll::Ready(None),
            BodySource::Whole(bytes) => Poll::Ready(Some(Ok(Frame::data(std::mem::take(bytes))))),
            BodySource::Streaming(pipe) => pipe.poll_frame(context),
        }
    }

    fn is_end_stream(&self) -> bool {
        match &self.0 {
            BodySource::Whole(bytes) => bytes.is_empty(),
            BodySource::Streaming(pipe) => {
                let state = pipe.state.lock();
                state.data.is_empty() && matches!(state.end, Some(BodyEnd::Complete(None)))
            }
        }
    }

    fn size_hint(&self) -> SizeHint {
        match &self.0 {
            BodySource::Whole(bytes) => SizeHint::with_exact(bytes.len() as u64),
            BodySource::Streaming(_) => SizeHint::default(),
        }
    }
}

impl Drop for Body {
    fn drop(&mut self) {
        if let BodySource::Streaming(pipe) = &self.0 {
            pipe.discard_unread_data();
        }
    }
}

#[derive(Debug)]
enum BodyEnd {
    /// The client has sent the whole body, and possibly trailers.
    Complete(Option<HeaderMap>),
    /// The stream was reset, or the connection closed.
    Aborted,
}

/// Passes a request body from the connection to the handler that reads it, possibly on another task.
#[derive(Debug)]
pub(crate) struct BodyPipe {
    state: Mutex<PipeState>,
    /// Makes the connection poll this stream.
    stream_waker: Waker,
}

#[derive(Debug)]
struct PipeState {
    data: BytesMut,
    counter: ConsumedBytesCounter,
    end: Option<BodyEnd>,
    /// True once the reader has dropped the body. Further data is discarded.
    is_abandoned: bool,
    /// True once the reader has waited for data. The first wait wakes the connection, because the client may
    /// itself be waiting for 100 Continue or a window update.
    has_waited: bool,
    reader: Option<Waker>,
}

impl BodyPipe {
    /// Creates a pipe that starts with `buffered`, the part of the body that has already arrived.
    pub(crate) fn new(flow: &FlowControl, buffered: &[u8], stream_waker: Waker) -> BodyPipe {
        let state = PipeState {
            data: BytesMut::from(buffered),
            counter: flow.new_consumed_counter(buffered.len()),
            end: None,
            is_abandoned: false,
            has_waited: false,
            reader: None,
        };
        BodyPipe { state: Mutex::new(state), stream_waker }
    }

    pub(crate) fn push(&self, data: &[u8]) {
        let mut state = self.state.lock();
        debug_assert!(state.end.is_none(), "data after the end of the body");
        if state.is_abandoned {
            self.record_consumed(&mut state, data.len());
            return;
        }
        state.data.extend_from_slice(data);
        wake_reader(state.reader.take());
    }

    pub(crate) fn finish(&self, trailers: Option<HeaderMap>) {
        self.set_end(BodyEnd::Complete(trailers));
    }

    /// Makes the body's reader get an error once it has read the buffered data. Does nothing if the whole
    /// body has arrived.
    pub(crate) fn abort(&self) {
        self.set_end(BodyEnd::Aborted);
    }

    fn set_end(&self, end: BodyEnd) {
        let mut state = self.state.lock();
        state.end.get_or_insert(end);
        wake_reader(state.reader.take());
    }

    /// Returns and resets the number of bytes that the reader has consumed, or returns `None` if they are too
    /// few to be worth a WINDOW_UPDATE.
    pub(crate) fn take_window_increment(&self) -> Option<u32> {
        self.state.lock().counter.take_window_increment()
    }

    pub(crate) fn has_waiting_reader(&self) -> bool {
        self.state.lock().reader.is_some()
    }

    /// Returns true if the reader has ever waited for data, or has dropped the body.
    pub(crate) fn reader_wants_data(&self) -> bool {
        let state = self.state.lock();
        state.has_waited || state.is_abandoned
    }

    pub(crate) fn unread_bytes(&self) -> usize {
        self.state.lock().data.len()
    }

    fn poll_frame(
        &self,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let mut state = self.state.lock();
        if !state.data.is_empty() {
            let data = if state.data.len() > BODY_CHUNK_BYTES_MAX {
                state.data.split_to(BODY_CHUNK_BYTES_MAX).freeze()
            } else {
                std::mem::take(&mut state.data).freeze()
            };
            self.record_consumed(&mut state, data.len());
            return Poll::Ready(Some(Ok(Frame::data(data))));
        }
        match &mut state.end {
            Some(BodyEnd::Complete(trailers)) => {
                Poll::Ready(trailers.take().map(|trailers| Ok(Frame::trailers(trailers))))
            }
            Some(BodyEnd::Aborted) => Poll::Ready(Some(Err(BodyError))),
            None => {
                if !state.reader.as_ref().is_some_and(|it| it.will_wake(context.waker())) {
                    state.reader = Some(context.waker().clone());
                }
                if !std::mem::replace(&mut state.has_waited, true) {
                    self.stream_waker.wake_by_ref();
                }
                Poll::Pending
            }
        }
    }

    /// Discards the unread data and counts it as consumed, so that the receive windows do not leak.
    fn discard_unread_data(&self) {
        let mut state = self.state.lock();
        state.is_abandoned = true;
        state.reader = None;
        let rest = std::mem::take(&mut state.data).len();
        self.record_consumed(&mut state, rest);
    }

    /// Tells flow control that `bytes` were read or discarded, and wakes the connection if a window update is
    /// due.
    fn record_consumed(&self, state: &mut PipeState, bytes: usize) {
        if state.counter.consume_and_check_update_due(bytes) {
            self.stream_waker.wake_by_ref();
        }
    }
}

fn wake_reader(reader: Option<Waker>) {
    if let Some(reader) = reader {
        reader.wake();
    }
}
