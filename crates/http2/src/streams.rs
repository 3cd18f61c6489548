//! The open streams of a connection, and the order in which they are polled.

use std::collections::{HashMap, VecDeque};
use std::hash::{BuildHasherDefault, Hasher};
use std::sync::Arc;
use std::task::Waker;

use crate::handler::Handler;
use crate::stream::Stream;
use crate::wake::{Bell, Woken};

/// Number of free places that a connection keeps.
const FREE_MAX: usize = 64;

/// Hashes the numbers of streams, which count up.
#[derive(Default)]
struct NumberHasher(u64);

impl Hasher for NumberHasher {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.write_u32(u32::from(*byte));
        }
    }

    fn write_u32(&mut self, number: u32) {
        let mixed = (self.0 ^ u64::from(number)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        // The table uses the low bits first, and the high ones are better spread.
        self.0 = mixed.rotate_left(32);
    }
}

/// A place for a stream. Its waker serves one stream after the other, so a stream may be polled once
/// more than it must.
struct Slot<H: Handler> {
    bell: Arc<Bell>,
    waker: Waker,
    /// True if the place is queued to be polled.
    is_queued: bool,
    /// True if the place is in `starved`.
    is_starved: bool,
    stream: Option<Stream<H>>,
}

/// The streams by number.
pub(crate) struct Streams<H: Handler> {
    places: Vec<Slot<H>>,
    free: Vec<u32>,
    by_number: HashMap<u32, u32, BuildHasherDefault<NumberHasher>>,
    woken: Arc<Woken>,
    /// Places that can go on.
    queue: VecDeque<u32>,
    /// Places that wait for room in the connection's window.
    starved: Vec<u32>,
    /// Scratch space.
    rung: Vec<u32>,
}

impl<H: Handler> Streams<H> {
    pub(crate) fn new(woken: Arc<Woken>) -> Streams<H> {
        Streams {
            places: Vec::new(),
            free: Vec::new(),
            by_number: HashMap::default(),
            woken,
            queue: VecDeque::new(),
            starved: Vec::new(),
            rung: Vec::new(),
        }
    }

    /// Returns the number of open streams.
    pub(crate) fn len(&self) -> usize {
        self.by_number.len()
    }

    /// Returns the place of an open stream.
    pub(crate) fn place(&self, number: u32) -> Option<u32> {
        self.by_number.get(&number).copied()
    }

    /// Makes room for a stream. Returns its place and the waker for it.
    pub(crate) fn make_place(&mut self) -> (u32, &Waker) {
        let place = self.free.pop().unwrap_or_else(|| {
            let place = self.places.len() as u32;
            let bell = Bell::new(place, Arc::clone(&self.woken));
            self.places.push(Slot {
                waker: Arc::clone(&bell).into(),
                bell,
                is_queued: false,
                is_starved: false,
                stream: None,
            });
            place
        });
        (place, &self.places[place as usize].waker)
    }

    /// Puts a stream into a place that [`make_place`](Streams::make_place) has returned.
    pub(crate) fn open(&mut self, place: u32, stream: Stream<H>) {
        self.by_number.insert(stream.id, place);
        self.places[place as usize].stream = Some(stream);
    }

    /// Returns the stream in a place, with its waker.
    pub(crate) fn get(&mut self, place: u32) -> Option<(&mut Stream<H>, &Waker)> {
        let place = self.places.get_mut(place as usize)?;
        Some((place.stream.as_mut()?, &place.waker))
    }

    /// Returns all streams with their places.
    pub(crate) fn all(&mut self) -> impl Iterator<Item = (u32, &mut Stream<H>)> {
        let places = self.places.iter_mut().zip(0..);
        places.filter_map(|(place, number)| Some((number, place.stream.as_mut()?)))
    }

    /// Takes a stream out of its place.
    pub(crate) fn close(&mut self, place: u32) -> Option<Stream<H>> {
        let stream = self.places.get_mut(place as usize)?.stream.take()?;
        self.by_number.remove(&stream.id);
        self.free.push(place);
        if self.by_number.is_empty() && self.places.len() > FREE_MAX {
            self.places.clear();
            self.free.clear();
            self.queue.clear();
            self.starved.clear();
            self.by_number.shrink_to_fit();
            self.places.shrink_to_fit();
        }
        Some(stream)
    }

    /// Queues the stream in a place to be polled.
    pub(crate) fn queue(&mut self, place: u32) {
        if let Some(slot) = self.places.get_mut(place as usize)
            && !std::mem::replace(&mut slot.is_queued, true)
        {
            self.queue.push_back(place);
        }
    }

    /// Has the stream in a place wait for room in the connection's window.
    pub(crate) fn starve(&mut self, place: u32) {
        if let Some(slot) = self.places.get_mut(place as usize)
            && !std::mem::replace(&mut slot.is_starved, true)
        {
            self.starved.push(place);
        }
    }

    /// Queues the streams that have waited for room.
    pub(crate) fn feed(&mut self) {
        for place in std::mem::take(&mut self.starved) {
            if let Some(slot) = self.places.get_mut(place as usize) {
                slot.is_starved = false;
            }
            self.queue(place);
        }
    }

    /// Queues the streams that were woken.
    pub(crate) fn listen(&mut self) {
        let mut rung = std::mem::take(&mut self.rung);
        self.woken.take(&mut rung);
        for place in rung.drain(..) {
            self.queue(place);
        }
        self.rung = rung;
    }

    /// Returns the next place to poll.
    pub(crate) fn next(&mut self) -> Option<u32> {
        let place = self.queue.pop_front()?;
        if let Some(slot) = self.places.get_mut(place as usize) {
            slot.is_queued = false;
            slot.bell.reset();
        }
        Some(place)
    }

    /// Returns true if a stream is queued to be polled.
    pub(crate) fn is_busy(&self) -> bool {
        !self.queue.is_empty()
    }
}
