//! A connection: reads and writes its socket, and polls its streams.

use std::cell::RefCell;
use std::future::Future;
use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep};

use crate::error::{Error, Reason};
use crate::frame::{self, Frame, LONG_PAYLOAD_MAX, PREFACE};
use crate::handler::Handler;
use crate::ping::{Due, Pinger};
use crate::session::Session;
use crate::settings::Options;

/// Size of the buffer that the connections of a thread read into.
const BUFFER: usize = FRAMES_PER_READ * LONG_PAYLOAD_MAX;
const FRAMES_PER_READ: usize = 4;
/// Number of reads before the streams are polled.
const READS_MAX: usize = 4;
/// Time for a client to take the last bytes of a connection that has ended.
const FAREWELL: Duration = Duration::from_secs(10);
/// Time in which a client may still send after that. Closing the socket with unread bytes would reset it, and
/// the client might lose what it has not read, such as the reason of the end.
const LINGER: Duration = Duration::from_secs(1);
/// Number of rounds before the connection yields to the thread's other tasks.
const ROUNDS_MAX: usize = 4;

thread_local! {
    static READ: RefCell<Box<[u8]>> = RefCell::new(vec![0; BUFFER].into());
}

/// An HTTP/2 connection to a client. As a future, it resolves when the connection closes.
pub struct Connection<S, H: Handler> {
    stream: S,
    session: Session<H>,
    /// The start of a frame that has not arrived as a whole.
    rest: Vec<u8>,
    payload_max: usize,
    has_preface: bool,
    pinger: Option<Pinger>,
    ending: Option<Ending>,
}

/// The end of a connection, from which on no frame counts.
struct Ending {
    result: Result<(), Error>,
    /// Time for the client to take the last bytes, then to hang up.
    limit: Pin<Box<Sleep>>,
    /// True if the client has all bytes and was told that no more will come.
    is_shut: bool,
}

impl<S, H> Connection<S, H>
where
    S: AsyncRead + AsyncWrite + Unpin,
    H: Handler,
{
    /// Serves `stream`, which starts with the [`PREFACE`].
    pub fn new(stream: S, handler: H, options: Options) -> Connection<S, H> {
        let timeout = options.ping_timeout;
        let pinger = options.ping_interval.map(|interval| Pinger::new(interval, timeout));
        Connection {
            stream,
            payload_max: options.payload_max(),
            session: Session::new(handler, options),
            rest: Vec::new(),
            has_preface: false,
            pinger,
            ending: None,
        }
    }

    /// Accepts no new requests, and closes the connection when the open ones are answered.
    pub fn graceful_shutdown(&mut self) {
        self.session.leave();
    }

    /// Gives up all requests that are not answered.
    fn end(&mut self, result: Result<(), Error>) {
        self.session.close_all();
        let limit = match result {
            Err(Error::Silent) => Duration::ZERO,
            _ => FAREWELL,
        };
        self.ending = Some(Ending { result, limit: Box::pin(sleep(limit)), is_shut: false });
    }

    /// Sends the last bytes, and waits until the client has hung up.
    fn poll_end(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Some(ending) = &mut self.ending else {
            return Poll::Ready(Ok(()));
        };
        if ending.limit.as_mut().poll(context).is_ready() {
            return Poll::Ready(Ok(()));
        }
        if !ending.is_shut {
            let output = &mut self.session.wire.output;
            ready!(output.poll_send(&mut self.stream, context))?;
            ready!(Pin::new(&mut self.stream).poll_shutdown(context))?;
            ending.is_shut = true;
            ending.limit.as_mut().reset(Instant::now() + LINGER);
            // Registers the timer.
            let _pending = ending.limit.as_mut().poll(context);
        }
        for _ in 0..READS_MAX {
            let read = READ.with_borrow_mut(|buffer| {
                let mut ignored = ReadBuf::new(buffer);
                let read = Pin::new(&mut self.stream).poll_read(context, &mut ignored);
                read.map_ok(|()| ignored.filled().len())
            });
            if ready!(read)? == 0 {
                return Poll::Ready(Ok(()));
            }
        }
        context.waker().wake_by_ref();
        Poll::Pending
    }

    /// Reads what has arrived. Returns true if there may be more.
    fn read(&mut self, context: &mut Context<'_>) -> Result<bool, Error> {
        for _ in 0..READS_MAX {
            if self.session.wire.output.is_full() {
                return Ok(true);
            }
            match READ.with_borrow_mut(|buffer| self.read_into(buffer, context)) {
                Poll::Ready(Ok(true)) => {}
                Poll::Ready(Ok(false)) => {
                    self.end(Ok(()));
                    return Ok(false);
                }
                Poll::Ready(Err(error)) => return Err(error),
                Poll::Pending => return Ok(false),
            }
        }
        Ok(true)
    }

    /// Reads once and takes the frames. Returns false at the end of the stream.
    fn read_into(
        &mut self,
        buffer: &mut [u8],
        context: &mut Context<'_>,
    ) -> Poll<Result<bool, Error>> {
        let rest_length = self.rest.len();
        let mut free = ReadBuf::new(&mut buffer[rest_length..FRAMES_PER_READ * self.payload_max]);
        ready!(Pin::new(&mut self.stream).poll_read(context, &mut free))?;
        let count = free.filled().len();
        if count == 0 {
            return Poll::Ready(Ok(false));
        }
        if let Some(pinger) = &mut self.pinger {
            pinger.heard();
        }
        // A frame that arrives in many parts is not copied back and forth for each.
        if self.has_preface && rest_length + count < frame::length(&self.rest) {
            self.rest.extend_from_slice(free.filled());
            return Poll::Ready(Ok(true));
        }
        buffer[..rest_length].copy_from_slice(&self.rest);
        let mut bytes = &buffer[..rest_length + count];
        if !self.has_preface {
            match bytes.strip_prefix(PREFACE) {
                Some(rest) => bytes = rest,
                None if PREFACE.starts_with(bytes) => {
                    self.rest = bytes.to_vec();
                    return Poll::Ready(Ok(true));
                }
                None => return Poll::Ready(Err(Error::protocol("this is not HTTP/2"))),
            }
            self.has_preface = true;
        }
        while let Some(frame) = Frame::take(&mut bytes, self.payload_max)? {
            self.session.take(frame)?;
        }
        self.rest.clear();
        self.rest.extend_from_slice(bytes);
        if bytes.is_empty() {
            self.rest = Vec::new();
        }
        Poll::Ready(Ok(true))
    }

    fn keep_alive(&mut self, context: &mut Context<'_>) -> Result<(), Error> {
        let Some(pinger) = &mut self.pinger else {
            return Ok(());
        };
        match pinger.poll(context) {
            Poll::Ready(Due::Ping) => {
                self.session.ping(*b"are you?");
                // Registers the timer for the response.
                let _pending = pinger.poll(context);
                Ok(())
            }
            Poll::Ready(Due::End) => Err(Error::Silent),
            Poll::Pending => Ok(()),
        }
    }

    /// Does one round. Returns true if there may be more to do at once.
    fn round(&mut self, context: &mut Context<'_>) -> Result<bool, Error> {
        let has_more = self.read(context)?;
        self.keep_alive(context)?;
        self.session.poll_streams()?;
        self.session.poll_recall(context);
        match self.session.wire.output.poll_send(&mut self.stream, context) {
            Poll::Ready(sent) => sent?,
            // The client must read first.
            Poll::Pending if self.session.wire.output.is_full() => return Ok(false),
            Poll::Pending => {}
        }
        if self.session.is_over() {
            self.end(Ok(()));
        }
        Ok(has_more || !self.session.sleep(context.waker()))
    }
}

impl<S, H> Future for Connection<S, H>
where
    S: AsyncRead + AsyncWrite + Unpin,
    H: Handler + Unpin,
{
    type Output = Result<(), Error>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.get_mut();
        let mut rounds = 0;
        this.session.slice = Default::default();
        while this.ending.is_none() {
            match this.round(context) {
                Ok(false) if this.ending.is_none() => return Poll::Pending,
                Ok(_) => {}
                Err(error) => {
                    let (reason, why) = match &error {
                        Error::Protocol { reason, what } => (*reason, *what),
                        Error::Io(_) => return Poll::Ready(Err(error)),
                        Error::Silent => (Reason::NoError, "the ping was not answered"),
                    };
                    this.session.give_up(reason, why);
                    this.end(Err(error));
                }
            }
            rounds += 1;
            if (rounds == ROUNDS_MAX || this.session.slice.is_over) && this.ending.is_none() {
                // Unlike a plain wake, this lets the runtime poll the other sockets first.
                let _pending = pin!(tokio::task::yield_now()).poll(context);
                return Poll::Pending;
            }
        }
        // A client that breaks the connection at its end has what it wants.
        let _broken = ready!(this.poll_end(context));
        Poll::Ready(this.ending.take().map_or(Ok(()), |ending| ending.result))
    }
}
