//! The protocol: what each frame of the client does, and which stream is polled next.

mod control;
mod shedding;
mod throttle;

use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::Waker;
use std::time::Instant;

use bytes::Bytes;
use http::{HeaderMap, StatusCode};

use crate::body::{Body, Inlet};
use crate::error::{Error, Reason};
use crate::frame::{Frame, flag, kind};
use crate::handler::Handler;
use crate::head::{Block, Head, Heads};
use crate::settings::{FIRST_WINDOW, Options, STREAM_WINDOW};
use crate::stream::{Reply, Request, Step, Stream};
use crate::streams::Streams;
use crate::wake::Woken;
use crate::wire::Wire;
use shedding::Footprint;
use throttle::TimeSlice;

/// Number of stream polls before the connection yields to the thread's other connections.
const POLLS_MAX: usize = 256;
/// The largest number of a stream.
const LAST_STREAM: u32 = 0x7fff_ffff;
/// Payload of the ping whose response shows that the client knows of the end.
const FAREWELL: [u8; 8] = *b"farewell";
/// Number of streams that are remembered as reset.
const RESET_MAX: usize = 10_000;
/// Number of blocks of the maximum size that one head may take before it is decoded.
const BLOCKS_MAX: usize = 4;

/// The start of a head whose rest comes in other frames.
struct Unfinished {
    stream: u32,
    ends_stream: bool,
    block: Vec<u8>,
}

/// The way in which a connection comes to its end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Leaving {
    No,
    /// The client was told, and may have sent more before it heard.
    Announced,
    /// Later streams are not served.
    Final,
}

/// The state of a connection without its socket.
pub(crate) struct Session<H: Handler> {
    handler: H,
    options: Options,
    heads: Heads<H::Route>,
    streams: Streams<H>,
    pub(crate) wire: Wire,
    woken: Arc<Woken>,
    has_settings: bool,
    unfinished: Option<Unfinished>,
    /// Number of the last stream.
    last: u32,
    /// Closed streams to which the client may still send, and of whose end it was told.
    reset: BTreeSet<u32>,
    leaving: Leaving,
    /// True if the client has changed the window of all streams.
    is_resized: bool,
    /// Bytes that the client may send, of all streams together.
    room: i64,
    /// Bytes that readers have taken and the client may send again.
    taken: Arc<AtomicUsize>,
    pub(crate) slice: TimeSlice,
    /// The time at which shrunk windows were last found necessary.
    throttled_at: Option<Instant>,
    footprint: Footprint,
}

impl<H: Handler> Session<H> {
    pub(crate) fn new(handler: H, options: Options) -> Session<H> {
        let woken = Arc::new(Woken::default());
        let mut wire = Wire::default();
        wire.output.write(|out| options.announce(out));
        Session {
            handler,
            heads: Heads::new(options.head_bytes_max),
            streams: Streams::new(Arc::clone(&woken)),
            wire,
            woken,
            has_settings: false,
            unfinished: None,
            last: 0,
            reset: BTreeSet::new(),
            leaving: Leaving::No,
            is_resized: false,
            room: options.unread_max.max(FIRST_WINDOW).into(),
            taken: Arc::default(),
            slice: TimeSlice::default(),
            throttled_at: None,
            footprint: Footprint::default(),
            options,
        }
    }

    /// Asks the client to go. Its open requests are answered.
    pub(crate) fn leave(&mut self) {
        if self.leaving == Leaving::No {
            self.leaving = Leaving::Announced;
            self.wire.go_away(LAST_STREAM, Reason::NoError, "");
            self.ping(FAREWELL);
        }
    }

    pub(crate) fn ping(&mut self, payload: [u8; 8]) {
        self.wire.frame(kind::PING, 0, 0, &payload);
    }

    /// Tells the client why the connection ends.
    pub(crate) fn give_up(&mut self, reason: Reason, why: &str) {
        self.wire.go_away(self.last, reason, why);
    }

    /// Returns true if the client knows of the end and has all its responses.
    pub(crate) fn is_over(&self) -> bool {
        self.leaving == Leaving::Final && self.streams.len() == 0
    }

    /// Has `task` woken for the next stream that can go on. Returns false if there is one.
    pub(crate) fn sleep(&self, task: &Waker) -> bool {
        !self.streams.is_busy() && self.woken.sleep(task)
    }

    /// Polls the streams that can make progress.
    ///
    /// Fails like [`resize`](Session::resize).
    pub(crate) fn poll_streams(&mut self) -> Result<(), Error> {
        if std::mem::take(&mut self.is_resized) {
            self.resize()?;
        }
        self.streams.listen();
        let taken = self.taken.load(Ordering::Relaxed);
        if taken >= self.taken_max() {
            self.taken.fetch_sub(taken, Ordering::Relaxed);
            self.room += taken as i64;
            self.wire.give_room(0, taken as u32);
        }
        self.throttle();
        for _ in 0..POLLS_MAX {
            if self.wire.output.is_full() {
                break;
            }
            let Some(place) = self.streams.next() else {
                break;
            };
            let Some((stream, waker)) = self.streams.get(place) else {
                continue;
            };
            let advance = || stream.advance(&self.handler, &mut self.wire, waker);
            // A fault in one response must not end the others. The panic hook reports it.
            let step = catch_unwind(AssertUnwindSafe(advance)).unwrap_or(Step::Failed);
            let is_complete = stream.is_complete();
            let is_counted = stream.counted > 0 || stream.has_held_data();
            let fits = !is_counted || self.recount(place);
            match step {
                // A full socket needs no refusal, because it holds all streams back.
                Step::Waits | Step::Starves if !fits => self.shed_stream(place),
                Step::Waits => {}
                Step::Starves => self.streams.starve(place),
                Step::Continues => self.streams.queue(place),
                Step::Done if is_complete => self.close(place),
                // The rest of the request is not needed.
                Step::Done => self.fail(place, Reason::NoError),
                Step::Failed => self.fail(place, Reason::Internal),
            }
            if self.slice.ends_after_poll() {
                break;
            }
        }
        Ok(())
    }

    fn taken_max(&self) -> usize {
        (self.options.unread_max.max(FIRST_WINDOW) / 4) as usize
    }

    fn close(&mut self, place: u32) {
        if let Some(stream) = self.streams.close(place) {
            self.footprint.kept -= stream.counted;
            stream.break_off();
        }
    }

    /// Returns the bytes that the client may send, with those that it does not know of yet.
    #[cfg(any(test, feature = "fuzzing"))]
    pub(crate) fn room(&self) -> i64 {
        self.room + self.taken.load(Ordering::Relaxed) as i64
    }

    /// Gives up all streams.
    pub(crate) fn close_all(&mut self) {
        let places: Vec<u32> = self.streams.all().map(|(place, _)| place).collect();
        for place in places {
            self.close(place);
        }
    }

    /// Ends a stream, but not the connection.
    fn fail(&mut self, place: u32, reason: Reason) {
        if let Some((stream, _)) = self.streams.get(place) {
            let id = stream.id;
            let is_complete = stream.is_complete();
            self.refuse(id, is_complete, reason);
        }
        self.close(place);
    }

    /// Tells the client that a stream has ended. Ignores what it sends until it knows.
    fn refuse(&mut self, stream: u32, is_complete: bool, reason: Reason) {
        self.wire.reset(stream, reason);
        if !is_complete {
            self.ignore(stream);
        }
    }

    fn ignore(&mut self, stream: u32) {
        self.reset.insert(stream);
        if self.reset.len() > RESET_MAX {
            self.reset.pop_first();
        }
    }

    /// Takes a frame of the client.
    ///
    /// Fails if the connection cannot continue.
    pub(crate) fn take(&mut self, frame: Frame<'_>) -> Result<(), Error> {
        if !self.has_settings && (frame.kind != kind::SETTINGS || frame.has(flag::ACK)) {
            return Err(Error::protocol("the first frame is not SETTINGS"));
        }
        if self.unfinished.is_some() && frame.kind != kind::CONTINUATION {
            return Err(Error::protocol("another frame arrived before the end of a header block"));
        }
        match frame.kind {
            kind::DATA => self.data(frame),
            kind::HEADERS => self.headers(frame),
            kind::CONTINUATION => self.continuation(frame),
            kind::PRIORITY if frame.stream == 0 => {
                Err(Error::protocol("PRIORITY without a stream"))
            }
            kind::PRIORITY if frame.payload.len() != 5 => {
                Err(Error::of(Reason::FrameSize, "PRIORITY must have 5 bytes"))
            }
            kind::RST_STREAM => self.given_up(frame),
            kind::SETTINGS => self.settings(frame),
            kind::PUSH_PROMISE => Err(Error::protocol("a client cannot push")),
            kind::PING => self.pinged(frame),
            kind::WINDOW_UPDATE => self.window(frame),
            // A client that leaves sends no more requests; the open ones are answered.
            kind::GOAWAY if frame.stream != 0 => Err(Error::protocol("GOAWAY with a stream")),
            _ => Ok(()),
        }
    }

    fn data(&mut self, frame: Frame<'_>) -> Result<(), Error> {
        let data = frame.unpadded()?;
        let length = frame.payload.len();
        self.room -= length as i64;
        if self.room < 0 {
            let what = "more data than the connection's window allows";
            return Err(Error::of(Reason::FlowControl, what));
        }
        let Some(place) = self.place_of(frame.stream)? else {
            self.taken.fetch_add(length, Ordering::Relaxed);
            self.late(frame.stream, frame.has(flag::END_STREAM));
            return Ok(());
        };
        let padding = length - data.len();
        self.taken.fetch_add(padding, Ordering::Relaxed);
        let Some((stream, _)) = self.streams.get(place) else {
            return Ok(());
        };
        if let Err(reason) = stream.receive(length, data.len()) {
            self.taken.fetch_add(data.len(), Ordering::Relaxed);
            self.fail(place, reason);
            return Ok(());
        }
        if padding > 0 && !frame.has(flag::END_STREAM) {
            self.wire.give_room(frame.stream, padding as u32);
        }
        match &mut stream.request {
            Request::Collecting(_, message) => {
                // Other messages must not wait for the rest of this one.
                self.taken.fetch_add(data.len(), Ordering::Relaxed);
                message.extend_from_slice(data);
                let is_long = message.len() > self.options.quick_bytes_max;
                if let Some(more) = stream.collected(is_long) {
                    self.wire.give_room(frame.stream, more);
                }
                if is_long {
                    self.pass_on(place);
                } else if !frame.has(flag::END_STREAM) && !self.recount(place) {
                    self.shed_stream(place);
                }
            }
            Request::Arriving(inlet) => {
                inlet.push(data);
                let is_past_narrow_window = inlet.unread() > self.options.quick_bytes_max + 1;
                if is_past_narrow_window && !self.may_receive() {
                    self.shed_stream(place);
                }
            }
            Request::Complete => {}
        }
        if frame.has(flag::END_STREAM) {
            self.end(place, None);
        }
        Ok(())
    }

    /// Ignores data or trailers for a closed stream. The client has sent them before it heard of the end, or
    /// after it had reset the stream itself, as Netty does. Tells it once if it does not know.
    fn late(&mut self, stream: u32, ends_stream: bool) {
        if !self.reset.remove(&stream) {
            self.wire.reset(stream, Reason::StreamClosed);
        }
        if !ends_stream {
            self.ignore(stream);
        }
    }

    /// Returns the place of the stream that a frame belongs to, or `None` if the stream is closed.
    ///
    /// Fails if there has never been such a stream.
    fn place_of(&self, stream: u32) -> Result<Option<u32>, Error> {
        if stream == 0 || stream > self.last {
            return Err(Error::protocol("a frame for a stream that is not open"));
        }
        Ok(self.streams.place(stream))
    }

    /// Lets the handler read a message that is too long to be collected.
    fn pass_on(&mut self, place: u32) {
        let taken_max = self.taken_max();
        let Some((stream, waker)) = self.streams.get(place) else {
            return;
        };
        if let Request::Collecting(head, message) = &mut stream.request {
            let inlet = Inlet::new(Arc::clone(&self.taken), taken_max, waker.clone());
            inlet.begin(message);
            let inlet = Arc::new(inlet);
            stream.reply = Reply::Due(Arc::clone(head), Body::arriving(Arc::clone(&inlet)));
            stream.request = Request::Arriving(inlet);
            self.streams.queue(place);
        }
    }

    /// Notes that the client has sent its whole request.
    fn end(&mut self, place: u32, trailers: Option<HeaderMap>) {
        let Some((stream, _)) = self.streams.get(place) else {
            return;
        };
        if stream.missing.is_some_and(|missing| missing > 0) {
            return self.fail(place, Reason::Protocol);
        }
        match std::mem::replace(&mut stream.request, Request::Complete) {
            Request::Collecting(head, message) => {
                stream.reply = Reply::Due(head, Body::whole(Bytes::from(message)));
                self.streams.queue(place);
            }
            Request::Arriving(inlet) => inlet.finish(trailers),
            Request::Complete => {}
        }
    }

    fn headers(&mut self, frame: Frame<'_>) -> Result<(), Error> {
        let mut block = frame.unpadded()?;
        if frame.has(flag::PRIORITY) {
            let rest = block.get(5..);
            let what = "a HEADERS frame is too short to contain its priority fields";
            block = rest.ok_or_else(|| Error::of(Reason::FrameSize, what))?;
        }
        let ends_stream = frame.has(flag::END_STREAM);
        if frame.has(flag::END_HEADERS) {
            return self.block(frame.stream, ends_stream, block);
        }
        self.unfinished =
            Some(Unfinished { stream: frame.stream, ends_stream, block: block.to_vec() });
        Ok(())
    }

    fn continuation(&mut self, frame: Frame<'_>) -> Result<(), Error> {
        let started = self.unfinished.take().filter(|started| started.stream == frame.stream);
        let Some(mut started) = started else {
            return Err(Error::protocol("CONTINUATION without HEADERS"));
        };
        started.block.extend_from_slice(frame.payload);
        if started.block.len() > BLOCKS_MAX * self.options.head_bytes_max as usize {
            let what = "the headers far exceed the size limit";
            return Err(Error::of(Reason::EnhanceYourCalm, what));
        }
        if frame.has(flag::END_HEADERS) {
            return self.block(started.stream, started.ends_stream, &started.block);
        }
        self.unfinished = Some(started);
        Ok(())
    }

    /// Takes all headers of a request, or its trailers.
    fn block(&mut self, stream: u32, ends_stream: bool, block: &[u8]) -> Result<(), Error> {
        if stream.is_multiple_of(2) {
            return Err(Error::protocol("a client's stream IDs must be odd"));
        }
        let block = self.heads.read(block, &self.handler)?;
        if let Some(place) = self.streams.place(stream) {
            let stream = self.streams.get(place);
            let is_complete = stream.is_some_and(|(stream, _)| stream.is_complete());
            match block {
                _ if is_complete => self.fail(place, Reason::StreamClosed),
                Block::Trailers(trailers) if ends_stream => self.end(place, Some(trailers)),
                _ => self.fail(place, Reason::Protocol),
            }
            return Ok(());
        }
        if stream <= self.last {
            if matches!(block, Block::Head(_)) && !self.reset.contains(&stream) {
                return Err(Error::protocol("stream IDs must increase"));
            }
            self.late(stream, ends_stream);
            return Ok(());
        }
        self.last = stream;
        if self.leaving == Leaving::Final {
            // The client was told which streams are served.
            self.ignore(stream);
            return Ok(());
        }
        let refusal = match block {
            Block::Head(_) if self.streams.len() >= self.options.streams_max as usize => {
                Reason::RefusedStream
            }
            // The client has said how long the body is, and sends none.
            Block::Head(head) if ends_stream && head.length.is_some_and(|length| length > 0) => {
                Reason::Protocol
            }
            Block::Head(head) => {
                self.open(stream, head, ends_stream);
                return Ok(());
            }
            Block::TooLarge => {
                let status = StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE;
                self.wire.headers(stream, Some(status), &HeaderMap::new(), true);
                if ends_stream {
                    return Ok(());
                }
                Reason::NoError
            }
            Block::Trailers(_) | Block::Malformed => Reason::Protocol,
        };
        self.refuse(stream, ends_stream, refusal);
        Ok(())
    }

    fn open(&mut self, id: u32, head: Arc<Head<H::Route>>, ends_stream: bool) {
        let taken_max = self.taken_max();
        let (place, waker) = self.streams.make_place();
        let missing = head.length;
        let dialect = head.dialect;
        let is_unary = head.route.is_some();
        let expects_continue = head.expects_continue && !ends_stream;
        let (request, reply) = if ends_stream {
            (Request::Complete, Reply::Due(head, Body::whole(Bytes::new())))
        } else if is_unary {
            (Request::Collecting(head, Vec::new()), Reply::None)
        } else {
            let inlet = Inlet::new(Arc::clone(&self.taken), taken_max, waker.clone());
            let inlet = Arc::new(inlet);
            let body = Body::arriving(Arc::clone(&inlet));
            (Request::Arriving(inlet), Reply::Due(head, body))
        };
        let stream = Stream {
            id,
            dialect,
            is_unary,
            request,
            missing,
            expects_continue,
            room: STREAM_WINDOW.into(),
            credit: 0,
            is_widened: false,
            counted: 0,
            reply,
        };
        self.streams.open(place, stream);
        if self.may_open() {
            self.streams.queue(place);
        } else {
            self.shed_stream(place);
        }
    }

    /// Ends a stream that the client has reset.
    ///
    /// gRPC's C core gives a call its number early and resets it even if its headers were never sent. So a
    /// stream that was never open is no error, against RFC 9113, section 6.4.
    fn given_up(&mut self, frame: Frame<'_>) -> Result<(), Error> {
        frame.number()?;
        if frame.stream == 0 {
            return Err(Error::protocol("RST_STREAM without a stream"));
        }
        self.reset.remove(&frame.stream);
        if let Some(place) = self.streams.place(frame.stream) {
            self.close(place);
        }
        Ok(())
    }
}
