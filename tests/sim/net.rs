//! A network in memory: streams with latency, loss, cuts and resets.
//!
//! ```text
//!  writer ──▶ link of the pair: when does it arrive? ──▶ queue ──▶ reader, woken by its own Card
//! ```
//!
//! A stream keeps its order, as TCP does, but two streams share no order. A lost packet is sent
//! again, which takes time. Data that is sent during a cut arrives some time after its end, because
//! senders retry at growing intervals.
//!
//! Each member has a [`Card`], a thread that wakes its readers and writers. So no code of one
//! member runs on the threads of another.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError, Weak};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use bytes::{Buf, Bytes};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::control::{self, exact_now};

/// Bytes that a stream holds before its writer waits.
const WINDOW: usize = 1 << 20;
/// Bytes after which a stream counts as the transfer of a store.
const TRANSFER: usize = 2 << 20;
/// The time after which TCP first sends a packet again.
const RETRANSMISSION: Duration = Duration::from_millis(200);
/// Longest time between two retransmissions.
const RETRANSMISSION_MAX: Duration = Duration::from_secs(10);
/// Longest time that an attempt to connect may take, as in kvd's own dialer.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// An address in the network. A member's peer port has the member's number; other ports have other
/// numbers.
pub type Place = u64;

/// Locks a mutex and ignores poisoning, because a panic under a lock ends the run anyway. Locks are
/// held only briefly.
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The properties of one direction between two places.
#[derive(Clone, Copy, Debug, Default)]
pub struct Link {
    /// Time that every packet takes.
    pub latency: Duration,
    /// Longest random time on top of `latency`.
    pub jitter: Duration,
    /// Share of the packets that are lost, from 0 to 1.
    pub loss: f64,
    /// Start of a cut, during which no packet arrives.
    pub cut: Option<Instant>,
    /// True if only connections that are open, or that the other side opens, work.
    pub drops_dials: bool,
}

/// Wakes the tasks of one member when a packet arrives.
#[derive(Default)]
pub struct Card {
    due: Mutex<Due>,
    changed: Condvar,
}

#[derive(Default)]
struct Due {
    wakers: BTreeMap<(Instant, u64), Waker>,
    /// Makes the keys of wakers for the same moment different.
    count: u64,
}

impl Card {
    /// Starts the thread. It belongs to the same member as the calling thread.
    pub fn start() -> io::Result<Arc<Card>> {
        let card = Arc::new(Card::default());
        let running = Arc::clone(&card);
        std::thread::Builder::new()
            .name("card".into())
            .spawn(move || control::with_clocks_of(0, || running.run()))?;
        Ok(card)
    }

    fn wake_at(&self, at: Instant, waker: Waker) {
        let mut due = lock(&self.due);
        due.count += 1;
        let count = due.count;
        let is_first = due.wakers.keys().next().is_none_or(|first| at < first.0);
        due.wakers.insert((at, count), waker);
        drop(due);
        if is_first {
            self.changed.notify_one();
        }
    }

    /// Requires the exact clocks.
    fn run(&self) {
        let mut due = lock(&self.due);
        loop {
            let now = Instant::now();
            let first = due.wakers.first_key_value().map(|((at, _), _)| *at);
            match first {
                Some(at) if at <= now => {
                    let woken = due.wakers.pop_first();
                    drop(due);
                    woken.into_iter().for_each(|(_, waker)| waker.wake());
                    due = lock(&self.due);
                }
                Some(at) => {
                    let waited = self.changed.wait_timeout(due, at - now);
                    due = waited.unwrap_or_else(PoisonError::into_inner).0;
                }
                None => due = self.changed.wait(due).unwrap_or_else(PoisonError::into_inner),
            }
        }
    }
}

/// One direction of a connection.
struct Stream {
    pair: (Place, Place),
    reader: Arc<Card>,
    writer: Arc<Card>,
    flow: Mutex<Flow>,
}

#[derive(Default)]
struct Flow {
    /// Packets in flight, in order, with their time of arrival. `None` while a cut holds them up.
    packets: VecDeque<(Option<Instant>, Packet)>,
    bytes: usize,
    /// All bytes that were ever written.
    written: usize,
    broken: bool,
    reading: Option<Waker>,
    writing: Option<Waker>,
}

enum Packet {
    Data(Bytes),
    End,
    Reset,
}

impl Stream {
    fn send(&self, net: &Net, packet: Packet) {
        // Reading the clock may switch threads, and a member that is then killed must not hold a lock.
        let now = exact_now();
        let mut flow = lock(&self.flow);
        let last = flow.packets.back().map(|(at, _)| *at);
        let at = match last {
            Some(None) => None,
            Some(Some(last)) => net.arrival(self.pair, now).map(|at| at.max(last)),
            None => net.arrival(self.pair, now),
        };
        if let Packet::Data(data) = &packet {
            flow.bytes += data.len();
        }
        flow.packets.push_back((at, packet));
        let reading = at.and_then(|at| Some((at, flow.reading.take()?)));
        drop(flow);
        if let Some((at, waker)) = reading {
            self.reader.wake_at(at, waker);
        }
    }

    /// Delivers at `at` the packets that a cut has held up.
    fn heal(&self, at: Instant) {
        let mut flow = lock(&self.flow);
        for (arrival, _) in &mut flow.packets {
            arrival.get_or_insert(at);
        }
        let reading = flow.reading.take();
        drop(flow);
        if let Some(waker) = reading {
            self.reader.wake_at(at, waker);
        }
    }

    fn read(&self, context: &Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let now = exact_now();
        let mut flow = lock(&self.flow);
        let mut took = false;
        while buffer.remaining() > 0 && !flow.broken {
            let Some((Some(at), packet)) = flow.packets.front_mut() else {
                break;
            };
            if *at > now {
                break;
            }
            match packet {
                Packet::Data(data) => {
                    let length = data.len().min(buffer.remaining());
                    buffer.put_slice(&data[..length]);
                    data.advance(length);
                    let is_empty = data.is_empty();
                    flow.bytes -= length;
                    took = true;
                    if is_empty {
                        flow.packets.pop_front();
                    }
                }
                Packet::End => return Poll::Ready(Ok(())),
                Packet::Reset => flow.broken = true,
            }
        }
        if took {
            let writing = flow.writing.take();
            drop(flow);
            writing.into_iter().for_each(|waker| self.writer.wake_at(now, waker));
            return Poll::Ready(Ok(()));
        }
        if flow.broken {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        }
        match flow.packets.front() {
            Some((Some(at), _)) => {
                let at = *at;
                drop(flow);
                self.reader.wake_at(at, context.waker().clone());
            }
            _ => flow.reading = Some(context.waker().clone()),
        }
        Poll::Pending
    }

    fn write(&self, net: &Net, context: &Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let mut flow = lock(&self.flow);
        if flow.broken {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        if flow.bytes >= WINDOW {
            flow.writing = Some(context.waker().clone());
            return Poll::Pending;
        }
        flow.written += bytes.len();
        let is_transfer = flow.written > TRANSFER;
        drop(flow);
        if is_transfer && lock(&net.state).fragile.remove(&self.pair.1) {
            self.send(net, Packet::Reset);
        }
        control::note_packet(bytes);
        self.send(net, Packet::Data(Bytes::copy_from_slice(bytes)));
        Poll::Ready(Ok(bytes.len()))
    }
}

/// One end of a connection.
pub struct Socket {
    net: Arc<Net>,
    incoming: Arc<Stream>,
    outgoing: Arc<Stream>,
}

impl AsyncRead for Socket {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let read = self.incoming.read(context, buffer);
        if let Poll::Ready(Err(_)) = read {
            lock(&self.outgoing.flow).broken = true;
        }
        read
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.outgoing.write(&self.net, context, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.outgoing.send(&self.net, Packet::End);
        Poll::Ready(Ok(()))
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        self.outgoing.send(&self.net, Packet::End);
        lock(&self.incoming.flow).broken = true;
    }
}

/// Accepts connections to one place.
pub struct Listener {
    card: Arc<Card>,
    waiting: Mutex<(VecDeque<Socket>, Option<Waker>)>,
}

impl Listener {
    /// Waits for the next connection and returns it.
    pub async fn accept(&self) -> Socket {
        std::future::poll_fn(|context| {
            let mut waiting = lock(&self.waiting);
            match waiting.0.pop_front() {
                Some(socket) => Poll::Ready(socket),
                None => {
                    waiting.1 = Some(context.waker().clone());
                    Poll::Pending
                }
            }
        })
        .await
    }

    fn push(&self, socket: Socket) {
        let mut waiting = lock(&self.waiting);
        waiting.0.push_back(socket);
        let waker = waiting.1.take();
        drop(waiting);
        let now = exact_now();
        waker.into_iter().for_each(|waker| self.card.wake_at(now, waker));
    }
}

/// All links, streams and listeners.
pub struct Net {
    state: Mutex<State>,
}

struct State {
    random: StdRng,
    links: HashMap<(Place, Place), Link>,
    listeners: HashMap<Place, Arc<Listener>>,
    streams: Vec<Weak<Stream>>,
    /// The places whose next transfer breaks.
    fragile: HashSet<Place>,
}

impl Net {
    /// Returns a network whose random choices follow `seed`.
    pub fn new(seed: u64) -> Arc<Net> {
        Arc::new(Net {
            state: Mutex::new(State {
                random: StdRng::seed_from_u64(seed),
                links: HashMap::new(),
                listeners: HashMap::new(),
                streams: Vec::new(),
                fragile: HashSet::new(),
            }),
        })
    }

    /// Accepts connections to `place` until [`Net::gone`] is called. Resets older connections.
    pub fn listen(&self, place: Place, card: Arc<Card>) -> Arc<Listener> {
        self.reset(place);
        let listener = Arc::new(Listener { card, waiting: Mutex::default() });
        let mut state = lock(&self.state);
        let old = state.listeners.insert(place, Arc::clone(&listener));
        drop(state);
        // The old listener belongs to a killed process, whose state must not change. So it is not
        // dropped.
        std::mem::forget(old);
        listener
    }

    /// Stops accepting connections to `place`. Resets the open ones, unless the machine itself is
    /// off: then the other ends get no reset until it is back.
    pub fn gone(&self, place: Place, is_off: bool) {
        std::mem::forget(lock(&self.state).listeners.remove(&place));
        if !is_off {
            self.reset(place);
        }
    }

    fn reset(&self, place: Place) {
        self.reset_where(|(from, _)| from == place);
    }

    /// Resets the open streams for whose pair of places `is_meant` returns true.
    pub fn reset_where(&self, is_meant: impl Fn((Place, Place)) -> bool) {
        let state = lock(&self.state);
        let all: Vec<Arc<Stream>> = state.streams.iter().filter_map(Weak::upgrade).collect();
        drop(state);
        for stream in all.iter().filter(|stream| is_meant(stream.pair)) {
            stream.send(self, Packet::Reset);
        }
        // This may be the last reference to a stream of a killed process, which must not be
        // dropped.
        std::mem::forget(all);
    }

    /// Resets the next stream that carries a large store to `place`, before its end.
    pub fn break_transfer(&self, place: Place) {
        lock(&self.state).fragile.insert(place);
    }

    /// Changes the link of one direction. The end of a cut delivers the packets that it held up.
    pub fn set(&self, pair: (Place, Place), link: Link) {
        let now = exact_now();
        let mut state = lock(&self.state);
        let before = state.links.insert(pair, link);
        let Some(since) = before.and_then(|before| before.cut) else {
            return;
        };
        if link.cut.is_some() {
            return;
        }
        let longest = (now - since).clamp(RETRANSMISSION, RETRANSMISSION_MAX);
        state.streams.retain(|stream| stream.strong_count() > 0);
        let held: Vec<(Arc<Stream>, Instant)> = state
            .streams
            .clone()
            .iter()
            .filter_map(Weak::upgrade)
            .filter(|stream| stream.pair == pair)
            .map(|stream| (stream, now + longest.mul_f64(state.random.random())))
            .collect();
        drop(state);
        held.iter().for_each(|(stream, at)| stream.heal(*at));
    }

    /// Removes all faults between `places`.
    pub fn heal(&self, places: &[Place]) {
        for from in places {
            for to in places.iter().filter(|to| *to != from) {
                self.set((*from, *to), Link::default());
            }
        }
    }

    /// Returns the time at which a packet sent now arrives, or `None` while the direction is cut.
    fn arrival(&self, pair: (Place, Place), now: Instant) -> Option<Instant> {
        let mut state = lock(&self.state);
        let link = state.links.get(&pair).copied().unwrap_or_default();
        if link.cut.is_some() {
            return None;
        }
        let mut at = now + link.latency + link.jitter.mul_f64(state.random.random());
        let mut again = RETRANSMISSION.max(2 * link.latency);
        while state.random.random_bool(link.loss) {
            at += again;
            again = (2 * again).min(RETRANSMISSION_MAX);
        }
        Some(at)
    }

    /// Connects `from` to `to`. `card` wakes the tasks of `from`.
    pub async fn connect(
        self: &Arc<Net>,
        (from, to): (Place, Place),
        card: Arc<Card>,
    ) -> io::Result<Socket> {
        let begun = exact_now();
        let there = self.arrival((from, to), begun);
        let back = self.arrival((to, from), begun);
        let link = lock(&self.state).links.get(&(from, to)).copied();
        let is_dropped = link.is_some_and(|link| link.drops_dials);
        let taken = match (there, back) {
            (Some(there), Some(back)) if !is_dropped => (there - begun) + (back - begun),
            _ => CONNECT_TIMEOUT,
        };
        tokio::time::sleep(taken.min(CONNECT_TIMEOUT)).await;
        if taken >= CONNECT_TIMEOUT {
            return Err(io::ErrorKind::TimedOut.into());
        }
        let mut state = lock(&self.state);
        let Some(listener) = state.listeners.get(&to) else {
            return Err(io::ErrorKind::ConnectionRefused.into());
        };
        let stream = |pair, reader: &Arc<Card>, writer: &Arc<Card>| {
            Arc::new(Stream {
                pair,
                reader: Arc::clone(reader),
                writer: Arc::clone(writer),
                flow: Mutex::default(),
            })
        };
        let forth = stream((from, to), &listener.card, &card);
        let back = stream((to, from), &card, &listener.card);
        let listener = Arc::clone(listener);
        state.streams.retain(|stream| stream.strong_count() > 0);
        state.streams.extend([Arc::downgrade(&forth), Arc::downgrade(&back)]);
        drop(state);
        let end = |incoming: &Arc<Stream>, outgoing: &Arc<Stream>| Socket {
            net: Arc::clone(self),
            incoming: Arc::clone(incoming),
            outgoing: Arc::clone(outgoing),
        };
        listener.push(end(&forth, &back));
        Ok(end(&back, &forth))
    }
}
