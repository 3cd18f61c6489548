//! Limits the disk reads that all readers of the segments have in flight together.
//!
//! A cloud volume allows only so many operations per second, and serves them in order. Every sync of the
//! Raft log therefore waits for the reads that are in flight. The window has a fixed number of slots, and
//! each read occupies some until it has returned.
//!
//! Readers wait for slots in order of arrival, so none starves. A reader that has slots never waits for more,
//! but may take free ones to prefetch. An [urgent](urgently) reader, such as the one that applies the log,
//! does not wait at all.
//!
//! A lookup in the page cache is not free either: after a miss, the kernel starts a read, and may sleep
//! until the device accepts it. So while many reads [are missing](Window::is_missing) the cache, a reader
//! needs a slot even for the lookup.

use std::cell::{Cell, RefCell};
use std::sync::Weak;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use crate::error::{Error, Result};

/// The slots of the window. At 120 operations per second, a sync waits about 0.3 s for them.
const SLOTS: u64 = 32;
/// A read occupies one slot for each such part, because volumes limit bytes too. At 25 MB per second, a full
/// window takes 40 ms.
const SLOT_BYTES: u64 = 32 << 10;
/// The size at which a read occupies half of the window. No reader occupies more, so a slow one cannot stop
/// the others.
pub(super) const LARGE_READ_BYTES: u64 = SLOTS / 2 * SLOT_BYTES;
/// A reader that has waited may start this many reads, so that a list keeps pace beside many single gets.
const READS_PER_TURN: usize = 4;
/// For up to this time, a reader that has ended counts as missing the cache. It covers the time in which it
/// hands its read to another thread.
const MISS_LINGER: Duration = Duration::from_millis(20);
/// Lookups need no slot while fewer readers are missing the cache, so that a few cold reads do not slow down
/// the cached ones.
const MISSING_READERS_MIN: u64 = SLOTS / 2;

thread_local! {
    static IS_URGENT: Cell<bool> = const { Cell::new(false) };
    static CALLER: RefCell<Option<Weak<()>>> = const { RefCell::new(None) };
}

/// Runs `work`, for which writes are waiting. Its reads never wait for other readers.
pub(crate) fn urgently<T>(work: impl FnOnce() -> T) -> T {
    let before = IS_URGENT.replace(true);
    let result = work();
    IS_URGENT.set(before);
    result
}

/// Runs `read`. Once `caller` has been dropped, it fails with [`Error::Interrupted`] instead of starting
/// another disk read.
pub fn for_caller<T>(caller: Weak<()>, read: impl FnOnce() -> T) -> T {
    /// Clears the caller even after a panic, because pools reuse their threads.
    struct ClearCaller;

    impl Drop for ClearCaller {
        fn drop(&mut self) {
            CALLER.set(None);
        }
    }

    CALLER.set(Some(caller));
    let _clear = ClearCaller;
    read()
}

fn has_caller_left() -> bool {
    CALLER.with_borrow(|caller| caller.as_ref().is_some_and(|caller| caller.strong_count() == 0))
}

fn slots_for(bytes: u64) -> u64 {
    bytes.clamp(1, LARGE_READ_BYTES).div_ceil(SLOT_BYTES)
}

#[derive(Default)]
pub(super) struct Window {
    /// False if no read has missed the cache recently, which spares cached reads the lock.
    may_be_missing: AtomicBool,
    usage: Mutex<Usage>,
    /// Waiting readers are spread over these by ticket, so that a change wakes only the first in line.
    turns: [Condvar; 32],
}

#[derive(Default)]
struct Usage {
    slots: u64,
    /// The readers with the tickets `first_ticket..next_ticket` are waiting.
    first_ticket: u64,
    next_ticket: u64,
    /// The number of unfinished readers that have missed the cache.
    missing_readers: u64,
    /// The number of such readers that have ended since `ended_since`.
    ended_readers: u64,
    ended_since: Option<Instant>,
}

impl Usage {
    /// Returns `ended_readers`, which starts from zero again after [`MISS_LINGER`].
    fn recently_ended_readers(&mut self) -> u64 {
        if self.ended_since.take_if(|since| since.elapsed() >= MISS_LINGER).is_some() {
            self.ended_readers = 0;
        }
        self.ended_readers
    }
}

impl Window {
    /// Returns true if many reads are waiting for the disk, or have just done so.
    pub(super) fn is_missing(&self) -> bool {
        if !self.may_be_missing.load(Ordering::Relaxed) {
            return false;
        }
        let mut usage = self.usage.lock();
        let missing = usage.missing_readers + usage.recently_ended_readers();
        self.may_be_missing.store(missing > 0, Ordering::Relaxed);
        missing + (usage.next_ticket - usage.first_ticket) >= MISSING_READERS_MIN
    }

    fn turn(&self, ticket: u64) -> &Condvar {
        &self.turns[(ticket % self.turns.len() as u64) as usize]
    }

    /// Returns a claim without slots, for a reader on this thread.
    pub(super) fn claim(&self) -> Claim<'_> {
        Claim { window: self, slots: 0, spare_slots: 0, has_missed: false }
    }
}

/// One reader's slots in the window. Dropping it frees them.
pub(super) struct Claim<'a> {
    window: &'a Window,
    slots: u64,
    /// The part of `slots` that no read uses.
    spare_slots: u64,
    has_missed: bool,
}

impl Claim<'_> {
    /// Waits until this claim covers a read of `bytes`, the first of so many `reads`. The reader must have no
    /// read in flight.
    ///
    /// Fails with [`Error::Interrupted`] if the [caller](for_caller) has left.
    pub(super) fn wait_for(&mut self, bytes: u64, reads: usize) -> Result<()> {
        let needed_slots = slots_for(bytes);
        if self.slots < needed_slots {
            self.release_all();
            let slots = (needed_slots * reads.min(READS_PER_TURN) as u64).min(SLOTS / 2);
            let mut usage = self.window.usage.lock();
            if !IS_URGENT.get() {
                let ticket = usage.next_ticket;
                usage.next_ticket += 1;
                while usage.first_ticket != ticket || usage.slots + slots > SLOTS {
                    self.window.turn(ticket).wait(&mut usage);
                }
                usage.first_ticket += 1;
                self.window.turn(usage.first_ticket).notify_all();
            }
            usage.slots += slots;
            self.slots = slots;
        }
        self.spare_slots = self.slots - needed_slots;
        if has_caller_left() {
            return Err(Error::Interrupted { action: "read", message: "the caller has left" });
        }
        Ok(())
    }

    /// Takes the slots for another read of `bytes`, unless that would delay a waiting reader or the caller
    /// has left. Returns true if it did.
    pub(super) fn try_add(&mut self, bytes: u64) -> bool {
        if has_caller_left() {
            return false;
        }
        let slots = slots_for(bytes);
        if slots <= self.spare_slots {
            self.spare_slots -= slots;
            return true;
        }
        let mut usage = self.window.usage.lock();
        let has_room = if IS_URGENT.get() {
            self.slots + slots <= SLOTS
        } else {
            usage.first_ticket == usage.next_ticket
                && usage.slots + slots <= SLOTS
                && self.slots + slots <= SLOTS / 2
        };
        if has_room {
            usage.slots += slots;
            self.slots += slots;
        }
        has_room
    }

    /// Frees the slots of a read of `bytes` that has returned.
    pub(super) fn release(&mut self, bytes: u64) {
        self.release_slots(slots_for(bytes));
    }

    pub(super) fn release_all(&mut self) {
        self.spare_slots = 0;
        self.release_slots(self.slots);
    }

    fn release_slots(&mut self, slots: u64) {
        if slots > 0 {
            self.slots -= slots;
            let mut usage = self.window.usage.lock();
            usage.slots -= slots;
            self.window.turn(usage.first_ticket).notify_all();
        }
    }

    /// Records that this reader has missed the page cache.
    pub(super) fn note_miss(&mut self) {
        if !std::mem::replace(&mut self.has_missed, true) {
            let mut usage = self.window.usage.lock();
            usage.missing_readers += 1;
            self.window.may_be_missing.store(true, Ordering::Relaxed);
        }
    }
}

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        self.release_all();
        if self.has_missed {
            let mut usage = self.window.usage.lock();
            usage.missing_readers -= 1;
            usage.ended_readers = usage.recently_ended_readers() + 1;
            usage.ended_since.get_or_insert_with(Instant::now);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::thread;

    use super::*;

    /// Returns a claim on as many slots as one reader may have.
    fn fill(window: &Window) -> Claim<'_> {
        let mut claim = window.claim();
        claim.wait_for(1, 1).unwrap();
        while claim.try_add(1) {}
        claim
    }

    #[test]
    fn the_window_is_bounded_in_reads_and_bytes() {
        let window = Window::default();
        for (bytes, reads) in [(100, 16), (128 << 10, 4), (100 << 20, 1)] {
            let mut claims = [window.claim(), window.claim()];
            for claim in &mut claims {
                assert_eq!((0..100).take_while(|_| claim.try_add(bytes)).count(), reads);
            }
            assert!(!window.claim().try_add(1));
        }
    }

    #[test]
    fn nobody_prefetches_past_a_waiting_reader() {
        let window = Window::default();
        let [_other, mut prefetcher] = [fill(&window), fill(&window)];
        thread::scope(|scope| {
            let waiter = scope.spawn(|| window.claim().wait_for(2 * SLOT_BYTES, 1));
            while window.usage.lock().next_ticket < 3 {
                thread::yield_now();
            }
            prefetcher.release(1);
            assert!(!prefetcher.try_add(1));
            prefetcher.release(1);
            waiter.join().unwrap().unwrap();
        });
        assert!(prefetcher.try_add(1));
    }

    #[test]
    fn a_turn_covers_a_few_reads() {
        let window = Window::default();
        let mut list = window.claim();
        list.wait_for(1, 100).unwrap();
        let _others = urgently(|| fill(&window));
        assert_eq!((0..100).take_while(|_| list.try_add(1)).count(), READS_PER_TURN - 1);
    }

    #[test]
    fn an_urgent_reader_passes_a_full_window() {
        let window = Window::default();
        let _others = urgently(|| fill(&window));
        assert_eq!(urgently(|| fill(&window)).slots, SLOTS);
    }

    #[test]
    fn a_reader_whose_caller_has_left_starts_no_read() {
        let window = Window::default();
        let caller = Arc::new(());
        for_caller(Arc::downgrade(&caller), || {
            let mut claim = window.claim();
            claim.wait_for(1, 1).unwrap();
            drop(caller);
            assert!(!claim.try_add(1));
            assert!(matches!(claim.wait_for(1, 1), Err(Error::Interrupted { .. })));
        });
        window.claim().wait_for(1, 1).unwrap();
    }

    #[test]
    fn reads_are_missing_while_many_such_readers_run() {
        let window = Window::default();
        let mut claims: Vec<_> = (0..MISSING_READERS_MIN).map(|_| window.claim()).collect();
        for claim in &mut claims {
            assert!(!window.is_missing());
            claim.note_miss();
        }
        thread::sleep(MISS_LINGER);
        assert!(window.is_missing());
        drop(claims);
        thread::sleep(MISS_LINGER);
        assert!(!window.is_missing());
    }
}
