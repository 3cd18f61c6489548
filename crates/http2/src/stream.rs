//! One stream: a request as it arrives, and its reply as it is sent.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::SystemTime;

use bytes::Bytes;
use http::header::{CONTENT_LENGTH, DATE};
use http::{HeaderMap, HeaderValue, Method, Response, StatusCode};
use http_body::Body as HttpBody;

use crate::body::{Body, Inlet};
use crate::error::Reason;
use crate::handler::{Handler, Quick};
use crate::head::{Dialect, Head};
use crate::settings::STREAM_WINDOW;
use crate::wire::Wire;

/// The gRPC status of a stream that the process has ended to get a resource back.
pub(crate) const UNAVAILABLE: &str = "14";

/// The request of a stream.
pub(crate) enum Request<R> {
    /// The message of a short call, until it is whole.
    Collecting(Arc<Head<R>>, Vec<u8>),
    /// A body that its reader gets as it comes.
    Arriving(Arc<Inlet>),
    /// The client has sent everything.
    Complete,
}

/// The reply of a stream.
pub(crate) enum Reply<H: Handler> {
    /// The message of a short call is not whole.
    None,
    /// The handler can begin.
    Due(Arc<Head<H::Route>>, Body),
    /// The handler works on a short call.
    Quick(H::Quick),
    /// The handler works on the headers.
    Call(H::Reply, Method),
    /// The response is sent.
    Sending(Sending<H::Body>),
}

/// A response whose headers were sent.
pub(crate) struct Sending<B> {
    /// The rest of the body, until its end.
    body: Option<B>,
    /// Data that was not sent yet.
    held: Bytes,
    /// The end of the response, once it is known.
    end: Option<End>,
}

/// The end of a response.
enum End {
    /// The last data.
    Data,
    /// These trailers.
    Trailers(HeaderMap),
    /// The trailers of a gRPC response without an error.
    Grpc,
}

/// The state of a stream after it was polled.
pub(crate) enum Step {
    /// It waits for its waker or for room in its own window.
    Waits,
    /// It waits for room in the connection's window.
    Starves,
    /// It can go on after the others.
    Continues,
    /// The response is complete.
    Done,
    /// There will be no complete response.
    Failed,
}

/// A stream.
pub(crate) struct Stream<H: Handler> {
    pub(crate) id: u32,
    pub(crate) dialect: Dialect,
    /// True if the call has one message each way.
    pub(crate) is_unary: bool,
    pub(crate) request: Request<H::Route>,
    /// Bytes that the client must still send, if it has said so.
    pub(crate) missing: Option<u64>,
    /// True if the client sends the body after a word of the server, which it has not heard.
    pub(crate) expects_continue: bool,
    /// Bytes that the client may send.
    pub(crate) room: i64,
    /// Bytes that the client takes, less those of [`Wire::stream_window`].
    pub(crate) credit: i64,
    /// True if the request has got back the room that [`Wire::withheld`] takes.
    pub(crate) is_widened: bool,
    /// The [kept bytes](Stream::kept_bytes) that the connection has counted.
    pub(crate) counted: usize,
    pub(crate) reply: Reply<H>,
}

impl<H: Handler> Stream<H> {
    /// Goes on with the reply as far as possible.
    pub(crate) fn advance(&mut self, handler: &H, wire: &mut Wire, waker: &Waker) -> Step {
        self.give_room(wire);
        if self.expects_continue {
            self.invite(wire);
        }
        let context = &mut Context::from_waker(waker);
        loop {
            match std::mem::replace(&mut self.reply, Reply::None) {
                Reply::None => return Step::Waits,
                Reply::Due(head, body) => self.reply = begin(handler, head, body),
                Reply::Quick(mut quick) => match Pin::new(&mut quick).poll(context) {
                    Poll::Ready(Quick::Message(message)) => {
                        wire.grpc_head(self.id);
                        self.reply = Reply::Sending(Sending {
                            body: None,
                            held: message,
                            end: Some(End::Grpc),
                        });
                    }
                    Poll::Ready(Quick::Response(response)) => {
                        match self.answer(response, &Method::POST, wire) {
                            Some(sending) => self.reply = Reply::Sending(sending),
                            None => return Step::Done,
                        }
                    }
                    Poll::Pending => {
                        self.reply = Reply::Quick(quick);
                        return Step::Waits;
                    }
                },
                Reply::Call(mut call, method) => match Pin::new(&mut call).poll(context) {
                    Poll::Ready(response) => match self.answer(response, &method, wire) {
                        Some(sending) => self.reply = Reply::Sending(sending),
                        None => return Step::Done,
                    },
                    Poll::Pending => {
                        self.reply = Reply::Call(call, method);
                        return Step::Waits;
                    }
                },
                Reply::Sending(mut sending) => {
                    let step = self.send(&mut sending, wire, context);
                    self.reply = Reply::Sending(sending);
                    return step;
                }
            }
        }
    }

    /// Lets the client send as much as the reader has taken.
    fn give_room(&mut self, wire: &mut Wire) {
        let Request::Arriving(inlet) = &self.request else {
            return;
        };
        let mut more = inlet.window().unwrap_or(0);
        if wire.withheld > 0 && !self.is_widened && inlet.wants_more() {
            self.is_widened = true;
            more += wire.withheld;
        }
        if more > 0 {
            self.room += i64::from(more);
            wire.give_room(self.id, more);
        }
    }

    /// Asks the client for the body if its reader waits for it.
    fn invite(&mut self, wire: &mut Wire) {
        let is_read =
            matches!(&self.request, Request::Arriving(inlet) if inlet.has_waiting_reader());
        if is_read && !matches!(self.reply, Reply::Sending(_)) {
            self.expects_continue = false;
            let none = HeaderMap::new();
            wire.headers(self.id, Some(StatusCode::CONTINUE), &none, false);
        }
    }

    /// Sends the headers of `response`. Returns the rest, if there is any.
    fn answer(
        &self,
        response: Response<H::Body>,
        method: &Method,
        wire: &mut Wire,
    ) -> Option<Sending<H::Body>> {
        let (mut parts, body) = response.into_parts();
        if Dialect::of(&parts.headers) == Dialect::Http {
            complete(&mut parts.headers, body.size_hint().exact(), method);
        }
        let is_over = body.is_end_stream();
        wire.headers(self.id, Some(parts.status), &parts.headers, is_over);
        (!is_over).then(|| Sending { body: Some(body), held: Bytes::new(), end: None })
    }

    fn send(
        &mut self,
        sending: &mut Sending<H::Body>,
        wire: &mut Wire,
        context: &mut Context<'_>,
    ) -> Step {
        loop {
            while !sending.held.is_empty() {
                if wire.output.is_full() {
                    return Step::Continues;
                }
                let room = wire.room();
                if room == 0 {
                    return Step::Starves;
                }
                let window = usize::try_from(wire.stream_window + self.credit);
                let Some(window) = window.ok().filter(|room| *room > 0) else {
                    return Step::Waits;
                };
                let length = sending.held.len().min(room).min(window);
                let piece = sending.held.split_to(length);
                let is_last = sending.held.is_empty() && matches!(sending.end, Some(End::Data));
                self.credit -= length as i64;
                wire.data(self.id, piece, is_last);
                if is_last {
                    return Step::Done;
                }
            }
            match &sending.end {
                Some(End::Data) => wire.data(self.id, Bytes::new(), true),
                Some(End::Trailers(trailers))
                    if self.is_unary
                        && self.needs_reset()
                        && trailers.get("grpc-status").is_some_and(|it| it == UNAVAILABLE) =>
                {
                    wire.reset(self.id, Reason::EnhanceYourCalm);
                }
                Some(End::Trailers(trailers)) => wire.headers(self.id, None, trailers, true),
                Some(End::Grpc) => wire.grpc_end(self.id),
                None => match sending.read(context) {
                    Poll::Ready(true) => continue,
                    Poll::Ready(false) => return Step::Failed,
                    Poll::Pending => return Step::Waits,
                },
            }
            return Step::Done;
        }
    }

    /// Returns true if only a reset can tell the client why its response is cut short. A watcher in Go gets
    /// none, because it would not resume. It never completes its request.
    pub(crate) fn needs_reset(&self) -> bool {
        self.dialect == Dialect::GrpcGo && self.is_complete()
    }

    /// Returns true if this is a call with a request or a response in several pieces.
    pub(crate) fn is_long_call(&self) -> bool {
        self.is_unary && !matches!(&self.reply, Reply::Sending(sending) if sending.body.is_none())
    }

    /// Returns true if a part of the response may wait for a larger window.
    pub(crate) fn has_held_data(&self) -> bool {
        matches!(&self.reply, Reply::Sending(sending) if !sending.held.is_empty())
    }

    /// Returns the bytes that wait for the client: of an unread response, or of a partial message.
    pub(crate) fn kept_bytes(&self) -> usize {
        match (&self.request, &self.reply) {
            (_, Reply::Sending(sending)) => sending.held.len(),
            (Request::Collecting(_, message), _) => message.len(),
            _ => 0,
        }
    }

    /// Tells the reader of the request that the stream has ended.
    pub(crate) fn break_off(&self) {
        if let Request::Arriving(inlet) = &self.request {
            inlet.break_off();
        }
    }

    /// Returns true if the client has sent its whole request.
    pub(crate) fn is_complete(&self) -> bool {
        matches!(self.request, Request::Complete)
    }

    /// Counts data that the client has sent. Returns the reason to end the stream if it must not. Padding
    /// counts for the moment only, because nobody reads it.
    pub(crate) fn receive(&mut self, frame_bytes: usize, data_bytes: usize) -> Result<(), Reason> {
        if self.is_complete() {
            return Err(Reason::StreamClosed);
        }
        self.room -= frame_bytes as i64;
        if self.room < 0 {
            return Err(Reason::FlowControl);
        }
        self.room += (frame_bytes - data_bytes) as i64;
        if let Some(missing) = &mut self.missing {
            *missing = missing.checked_sub(data_bytes as u64).ok_or(Reason::Protocol)?;
        }
        Ok(())
    }

    /// Returns the bytes by which the client may send more of a message that is collected. Small numbers
    /// are left for later, unless `is_last`.
    pub(crate) fn collected(&mut self, is_last: bool) -> Option<u32> {
        let window = i64::from(STREAM_WINDOW);
        let more = u32::try_from(window - self.room)
            .ok()
            .filter(|more| *more >= STREAM_WINDOW / 2 || is_last && *more > 0)?;
        self.room = window;
        Some(more)
    }
}

impl<B: HttpBody<Data = Bytes> + Unpin> Sending<B> {
    /// Reads the next part of the body. Returns false if it has failed.
    fn read(&mut self, context: &mut Context<'_>) -> Poll<bool> {
        let Some(body) = &mut self.body else {
            return Poll::Ready(false);
        };
        let frame = match Pin::new(&mut *body).poll_frame(context) {
            Poll::Ready(Some(Ok(frame))) => frame,
            Poll::Ready(Some(Err(_))) => return Poll::Ready(false),
            Poll::Ready(None) => {
                self.end = Some(End::Data);
                return Poll::Ready(true);
            }
            Poll::Pending => return Poll::Pending,
        };
        match frame.into_data() {
            Ok(data) => {
                self.held = data;
                self.end = body.is_end_stream().then_some(End::Data);
            }
            Err(frame) => self.end = frame.into_trailers().ok().map(End::Trailers),
        }
        Poll::Ready(true)
    }
}

/// Begins a request, by the short way if there is one.
fn begin<H: Handler>(handler: &H, head: Arc<Head<H::Route>>, body: Body) -> Reply<H> {
    let body = match (&head.route, body.into_whole()) {
        (Some(route), Ok(message)) => return Reply::Quick(handler.quick(route, message)),
        (None, Ok(message)) => Body::whole(message),
        (_, Err(body)) => body,
    };
    let request = match Arc::try_unwrap(head) {
        Ok(head) => head.request,
        Err(head) => head.request.clone(),
    };
    let method = request.method().clone();
    Reply::Call(handler.call(request.map(|()| body)), method)
}

/// Adds the headers that servers of HTTP send.
fn complete(headers: &mut HeaderMap, length: Option<u64>, method: &Method) {
    if let Some(length) = length.filter(|length| *length > 0 || method != Method::HEAD) {
        headers.entry(CONTENT_LENGTH).or_insert(length.into());
    }
    if !headers.contains_key(DATE) {
        let date = httpdate::fmt_http_date(SystemTime::now());
        headers.extend(HeaderValue::try_from(date).ok().map(|date| (DATE, date)));
    }
}
