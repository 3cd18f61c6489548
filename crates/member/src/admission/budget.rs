//! Bounds the memory that clients make a member hold (`--memory-limit`).
//!
//! Before the member reads a large request or builds a large response, it takes a [`Reservation`] and keeps
//! it until the message is done. A reservation fits if the process stays within the limit, counting both its
//! resident memory and memory that is reserved but not allocated yet.
//!
//! A client may reserve at most as much as it leaves free for others. The first reservation of each
//! connection may exceed that, because several programs may count as one client.
//!
//! Each connection has a separate queue and account for each [`Purpose`], so a single-key read never waits
//! behind a list. Each purpose also has a small overdraft. A member at its limit therefore still handles one
//! large message at a time per connection, and one plain list in total. A sorted or JSON list has no
//! overdraft, because it would take the headroom that the other overdrafts need.
//!
//! Memory is *short* while the process is above its limit or a reservation does not fit. The budget then
//! [reclaims](super::reclaim) memory from slow clients.

mod lines;

use std::collections::HashMap;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use kvd_api::error::answer_exceeds_memory;
use kvd_api::unread::attach_guard;
use kvd_mvcc::RangeSize;
use kvd_state::error::{Error, Result};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::timeout;

use super::ClientId;
use super::reclaim::Reclaimer;
use super::refusal::Overload;
use crate::limits;
use lines::LineWaiters;

/// The interval at which a request that waits for memory rereads the process's size. It polls because the
/// allocator returns freed memory to the system late, without notice.
const RECHECK_INTERVAL: Duration = Duration::from_millis(100);
/// How long to wait for the allocator to return freed memory before a large range response is rejected as too
/// big for this member.
const RELEASE_WAIT: Duration = Duration::from_millis(1500);
/// To keep one client from taking all memory, a reservation must leave as many bytes free as the client
/// already holds. A connection's first reservation needs to leave only `1 / CLIENT_FACTOR` of that.
const CLIENT_FACTOR: u64 = 16;
/// Largest range response that counts as a [`Purpose::Page`], in reserved bytes. Larger ones count as lists.
pub const PAGE_MAX: u64 = 8 << 20;
/// When the memory limit is reached, each kind of reservation may still exceed it by a small overdraft of
/// `max(limit / OVERDRAFT_PART, OVERDRAFT_MIN)` bytes.
const OVERDRAFT_PART: u64 = 32;
const OVERDRAFT_MIN: u64 = 4 << 20;
/// Largest reservation that may be granted above the memory limit, in bytes. This does not apply to
/// a purpose that has a [ceiling](Budget::ceiling).
pub const OVERDRAWN_RESERVATION_MAX: u64 = 32 << 20;
/// Memory that deleting a key adds, in bytes: its tombstone's place in a segment and in the key's history.
/// Both take 16, but count twice, because the allocator keeps the old copy of a growing list for a while.
const DELETED_KEY_BYTES: u64 = 64;
/// Memory of a tombstone that waits for the disk, in addition to its key, in bytes.
const TOMBSTONE_BYTES: u64 = 64;
/// Tombstones that wait for the disk take up to this many times their size: they are queued, copied for
/// writing, and then kept by the allocator for a while.
const TOMBSTONE_FACTOR: u64 = 3;

/// Estimates by how many bytes the process grows while it deletes the keys of `size`. The deletion pauses
/// whenever `unflushed_bytes_max` bytes wait for the disk.
pub fn deletion_bytes(size: RangeSize, unflushed_bytes_max: u64) -> u64 {
    let tombstones = size.key_bytes + TOMBSTONE_BYTES * size.pairs;
    DELETED_KEY_BYTES * size.pairs + TOMBSTONE_FACTOR * tombstones.min(unflushed_bytes_max)
}

/// What memory is reserved for. Reservations for different purposes never queue behind each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Purpose {
    /// A request, until it is proposed or answered.
    Request,
    /// The decoded form of a transaction with many operations, which is far larger than its encoding.
    Decoded,
    /// A response with a single key-value pair.
    Key,
    /// A response of up to [`PAGE_MAX`] bytes.
    Page,
    /// A response larger than [`PAGE_MAX`], whose pairs are read while it is sent.
    List,
    /// A larger list of keys without their values, which is in memory as a whole.
    KeyList,
    /// A larger list that is in memory as a whole, because it is sorted, filtered or converted to JSON.
    WholeList,
    /// A gRPC watch response, or a piece of one.
    Events,
    /// A JSON watch response, or a piece of one. Its memory is held for as long as the client keeps reading.
    Line,
    /// A line that needs more than [`OVERDRAWN_RESERVATION_MAX`].
    LongLine,
}

impl Purpose {
    /// Classifies a multi-key response by the memory that it needs.
    pub fn of_response(bytes: u64) -> Purpose {
        Purpose::List.or_page(bytes)
    }

    /// Returns this kind of list, or [`Purpose::Page`] if it needs few enough `bytes`.
    pub fn or_page(self, bytes: u64) -> Purpose {
        if bytes <= PAGE_MAX { Purpose::Page } else { self }
    }
}

/// Decides whether a large request or response may use memory now, or must wait.
pub struct Budget {
    /// The value of `--memory-limit`, in bytes.
    limit: u64,
    /// Process size at which the kernel would kill the member, in bytes.
    available: u64,
    /// Tracks the memory and old revisions that streams hold, so that they can be taken back from slow
    /// clients.
    pub reclaimer: Reclaimer,
    /// Returns the process's resident memory in bytes, if the system reports it.
    resident: fn() -> Option<u64>,
    /// The member's own estimate of its size without reservations, in bytes, for when `resident` has none.
    estimate: AtomicU64,
    state: Mutex<MemoryUse>,
    freed: Notify,
    /// How many [`Buffers`] exist: index 0 counts those for short calls, and index 1 those for long calls.
    holders: [AtomicU64; 2],
    was_short: AtomicBool,
}

/// Identifies a running total of reserved bytes: for one connection, one client, or all clients (`None`).
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Account {
    Held(Option<ClientId>, Purpose),
    Overdrawn(Option<ClientId>, Purpose),
}

#[derive(Default)]
struct MemoryUse {
    /// Total size of all reservations, in bytes.
    reserved: u64,
    /// Estimated size of the process without any reservation, in bytes.
    idle: u64,
    /// Reserved bytes per account. An account is removed when it reaches zero.
    accounts: HashMap<Account, u64>,
    /// Waiters queue on these mutexes, so only the first waiter of each queue polls for memory.
    queues: HashMap<(ClientId, Purpose), Arc<tokio::sync::Mutex<()>>>,
    /// For each connection and purpose, the size of the reservation that did not fit, in bytes. The member
    /// then tries to free the sum by closing slow clients' streams.
    lacking: HashMap<(ClientId, Purpose), u64>,
    line_waiters: LineWaiters,
}

impl MemoryUse {
    fn balance(&self, account: Account) -> u64 {
        self.accounts.get(&account).copied().unwrap_or(0)
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Charge {
    Regular,
    /// The reservation was granted above the memory limit, from the small allowance for exceeding it.
    Overdraft,
}

/// Whether a reservation can be granted.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Fit {
    Now(Charge),
    /// Closing slow clients' streams could make room for it.
    AfterReclaim,
    No,
}

/// A connection's place among the [`LineWaiters`]. Dropping it passes the turn on.
struct LinePlace<'a> {
    budget: &'a Budget,
    id: ClientId,
}

impl Drop for LinePlace<'_> {
    fn drop(&mut self) {
        let mut state = self.budget.state.lock();
        state.line_waiters.leave(self.id);
        let overdrawn = state.balance(Account::Overdrawn(None, Purpose::Line));
        drop(state);
        // Otherwise the next line can hardly fit, and waking every waiter is expensive.
        if overdrawn < self.budget.overdraft() {
            self.budget.freed.notify_waiters();
        }
    }
}

impl Budget {
    /// Creates a budget of `limit` bytes on a machine with `available` bytes. `resident` measures the
    /// process.
    pub(crate) fn new(limit: u64, available: u64, resident: fn() -> Option<u64>) -> Arc<Budget> {
        Arc::new(Budget {
            limit,
            available,
            reclaimer: Reclaimer::default(),
            resident,
            estimate: AtomicU64::new(0),
            state: Mutex::default(),
            freed: Notify::new(),
            holders: Default::default(),
            was_short: AtomicBool::new(false),
        })
    }

    /// Reserves `bytes`. Fails with `too many requests` if they do not fit within [`limits::MEMORY_WAIT`].
    pub async fn reserve(
        self: &Arc<Self>,
        id: ClientId,
        kind: Purpose,
        bytes: u64,
    ) -> Result<Reservation> {
        let reservation =
            timeout(limits::MEMORY_WAIT, self.reserve_eventually(id, kind, bytes)).await;
        Ok(reservation.map_err(|_| Overload::Memory.into_error())?)
    }

    /// Like [`Budget::reserve`], for a range response. Fails early with [`answer_exceeds_memory`] if the
    /// response would not fit even on an idle member.
    pub async fn reserve_for_list(
        self: &Arc<Self>,
        id: ClientId,
        bytes: u64,
    ) -> Result<Reservation> {
        self.reserve_if_possible(id, Purpose::of_response(bytes), bytes).await
    }

    /// Like [`Budget::reserve_for_list`], for any purpose.
    pub async fn reserve_if_possible(
        self: &Arc<Self>,
        id: ClientId,
        kind: Purpose,
        bytes: u64,
    ) -> Result<Reservation> {
        let ceiling = self.ceiling(kind);
        let capacity = ceiling.unwrap_or(self.available).max(self.limit);
        let mut waiting = pin!(self.reserve(id, kind, bytes));
        let mut is_too_large = bytes > capacity;
        while !is_too_large {
            if let Ok(reservation) = timeout(RELEASE_WAIT, &mut waiting).await {
                return reservation;
            }
            // Give up only if no other large response is in progress. While one is, `idle` (the estimated
            // process size without reservations) may be too high, because it can include freed memory.
            let state = self.state.lock();
            let is_only_list = state.balance(Account::Held(None, kind)) == 0;
            is_too_large =
                ceiling.is_some() && is_only_list && bytes > capacity.saturating_sub(state.idle);
        }
        Overload::Memory.record();
        Err(Error::Peer(Box::new(answer_exceeds_memory())))
    }

    /// Reserves `bytes`, waiting without a time limit.
    pub async fn reserve_eventually(
        self: &Arc<Self>,
        id: ClientId,
        kind: Purpose,
        bytes: u64,
    ) -> Reservation {
        let queue = Arc::clone(self.state.lock().queues.entry((id, kind)).or_default());
        let _first = queue.lock().await;
        let mut place = None;
        loop {
            let freed = pin!(self.freed.notified());
            if let Some(reservation) = self.try_reserve(id, kind, bytes) {
                return reservation;
            }
            if kind == Purpose::Line {
                self.state.lock().line_waiters.wait(id, bytes);
                place.get_or_insert_with(|| LinePlace { budget: self, id });
            }
            // Retry both when memory was freed and when the interval has passed.
            let _freed = timeout(RECHECK_INTERVAL, freed).await;
        }
    }

    /// Reserves `bytes` without waiting, or returns `None` if they do not fit or it is another line's turn.
    pub fn try_reserve(
        self: &Arc<Self>,
        id: ClientId,
        kind: Purpose,
        bytes: u64,
    ) -> Option<Reservation> {
        let measurement = (self.resident)();
        let resident = measurement.unwrap_or_else(|| self.estimate.load(Ordering::Relaxed));
        let mut state = self.state.lock();
        if measurement.is_none() || state.reserved == 0 || resident < state.idle {
            state.idle = resident;
        }
        match self.fit(&state, resident, id, kind, bytes) {
            Fit::Now(charge) => {
                if kind == Purpose::Line {
                    if self.displaces_waiting_line(&state, resident, id, bytes) {
                        return None;
                    }
                    state.line_waiters.end_turn(id);
                }
                Some(self.grant(&mut state, id, kind, bytes, charge))
            }
            Fit::AfterReclaim => {
                state.lacking.insert((id, kind), bytes);
                None
            }
            Fit::No => None,
        }
    }

    /// Returns true if a line of `bytes` might take the memory of the waiter whose turn it is. Waiters that
    /// do not fit anyway, for example because their client has used up its share, delay nobody.
    fn displaces_waiting_line(
        &self,
        state: &MemoryUse,
        resident: u64,
        id: ClientId,
        bytes: u64,
    ) -> bool {
        // The overdraft is granted while any of it is left, so the waiter can have it after this line.
        let overdrawn = |owner| state.balance(Account::Overdrawn(owner, Purpose::Line)) + bytes;
        let overdraft = self.overdraft();
        if overdrawn(None) < overdraft && overdrawn(Some(id.whole())) < overdraft / 2 {
            return false;
        }
        let fit = |id, bytes| self.fit(state, resident, id, Purpose::Line, bytes);
        let mut ahead = state.line_waiters.ahead_of(id);
        ahead
            .find(|waiter| matches!(fit(waiter.id, waiter.bytes), Fit::Now(_)))
            .is_some_and(|next| fit(next.id, next.bytes + bytes) != Fit::Now(Charge::Regular))
    }

    /// Decides whether a reservation fits while the process has `resident` bytes.
    fn fit(
        &self,
        state: &MemoryUse,
        resident: u64,
        id: ClientId,
        kind: Purpose,
        bytes: u64,
    ) -> Fit {
        // A connection's first reservation may leave less memory free for others than its later ones. Watch
        // responses always count as first, because they wait without a deadline: one unread watch could
        // otherwise stall the connection's other watches forever.
        let is_first = state.balance(Account::Held(Some(id), kind)) == 0
            || matches!(kind, Purpose::Events | Purpose::Line);
        let held = state.balance(Account::Held(Some(id.whole()), kind));
        let kept_free = if is_first { held / CLIENT_FACTOR } else { held };
        let needed = resident.max(state.idle + state.reserved).saturating_add(bytes);
        if needed.saturating_add(kept_free) <= self.limit {
            return Fit::Now(Charge::Regular);
        }
        let (has_overdraft, bytes_max) = if let Some(ceiling) = self.ceiling(kind) {
            let has_room = state.balance(Account::Held(None, kind)) == 0 && needed <= ceiling;
            (has_room, ceiling.saturating_sub(state.idle))
        } else {
            let overdraft = self.overdraft();
            let has_room = state.balance(Account::Overdrawn(None, kind)) < overdraft
                && state.balance(Account::Overdrawn(Some(id.whole()), kind)) < overdraft / 2;
            (has_room, OVERDRAWN_RESERVATION_MAX)
        };
        if is_first && has_overdraft && bytes <= bytes_max {
            return Fit::Now(Charge::Overdraft);
        }
        // Close slow clients' streams only if that can help: not if this reservation can never fit, and not
        // if it is only waiting for its own client to release memory.
        let can_fit = bytes <= bytes_max.max(self.limit.saturating_sub(state.idle));
        if can_fit && (is_first || needed > self.limit) { Fit::AfterReclaim } else { Fit::No }
    }

    /// Reserves `bytes` even above the limit, for work that must not be refused.
    pub fn force(self: &Arc<Self>, id: ClientId, kind: Purpose, bytes: u64) -> Reservation {
        self.grant(&mut self.state.lock(), id, kind, bytes, Charge::Regular)
    }

    fn grant(
        self: &Arc<Self>,
        state: &mut MemoryUse,
        id: ClientId,
        kind: Purpose,
        bytes: u64,
        charge: Charge,
    ) -> Reservation {
        state.reserved += bytes;
        state.lacking.remove(&(id, kind));
        let owners = [None, Some(id.whole()), Some(id)];
        let mut accounts = Vec::from(owners.map(|owner| Account::Held(owner, kind)));
        if charge == Charge::Overdraft {
            accounts.extend(owners.map(|owner| Account::Overdrawn(owner, kind)));
        }
        for account in &accounts {
            *state.accounts.entry(*account).or_default() += bytes;
        }
        Reservation { budget: Arc::clone(self), accounts, bytes }
    }

    pub fn reserved(&self) -> u64 {
        self.state.lock().reserved
    }

    pub(crate) fn set_estimate(&self, bytes: u64) {
        self.estimate.store(bytes, Ordering::Relaxed);
    }

    /// Returns the size of the process as the system reports it, or else by the member's own accounting.
    pub(crate) fn process_bytes(&self) -> u64 {
        (self.resident)().unwrap_or_else(|| self.accounted_bytes())
    }

    fn accounted_bytes(&self) -> u64 {
        self.estimate.load(Ordering::Relaxed) + self.reserved()
    }

    /// Returns true if the process is within its limit while connections buffer `bytes`.
    fn has_room_for_buffers(&self, bytes: u64) -> bool {
        // A measurement includes the buffers already.
        (self.resident)().unwrap_or_else(|| self.accounted_bytes() + bytes) <= self.limit
    }

    pub fn is_exceeded(&self) -> bool {
        self.process_bytes() > self.limit
    }

    /// Returns true if memory was short at the last periodic check. Cheap enough to call for every request.
    #[inline]
    pub fn was_short(&self) -> bool {
        self.was_short.load(Ordering::Relaxed)
    }

    /// Returns the process size up to which a single large reservation of this kind is granted, or `None` if
    /// the kind has an [overdraft](Self::overdraft) instead.
    fn ceiling(&self, kind: Purpose) -> Option<u64> {
        match kind {
            Purpose::List | Purpose::LongLine => Some(self.available),
            // An operator needs such a list to find out what has filled the member.
            Purpose::KeyList => Some(self.limit.midpoint(self.available)),
            Purpose::WholeList => Some(self.limit),
            _ => None,
        }
    }

    fn overdraft(&self) -> u64 {
        OVERDRAFT_MIN.max(self.limit / OVERDRAFT_PART)
    }

    /// Closes slow clients' streams to free the memory that the member lacks. Also removes empty wait queues.
    pub(crate) fn reclaim(&self) {
        let mut state = self.state.lock();
        state.queues.retain(|_, queue| Arc::strong_count(queue) > 1);
        let wanted: u64 = state.lacking.drain().map(|(_, bytes)| bytes).sum();
        drop(state);
        let lacking = wanted + self.process_bytes().saturating_sub(self.limit);
        self.was_short.store(lacking > 0, Ordering::Relaxed);
        self.reclaimer.reclaim_memory(lacking);
    }
}

/// Limits the memory of one connection's buffers. Buffered bytes have already been received or encoded, so
/// unlike a request they cannot wait for a memory reservation.
///
/// Buffers for long calls and for short calls have separate allowances. Otherwise thousands of connections
/// that make short calls would leave too small a share for any long call.
pub struct Buffers {
    budget: Arc<Budget>,
    kind: usize,
}

impl Buffers {
    pub fn new(budget: &Arc<Budget>, is_long: bool) -> Buffers {
        let budget = Arc::clone(budget);
        let kind = usize::from(is_long);
        budget.holders[kind].fetch_add(1, Ordering::Relaxed);
        Buffers { budget, kind }
    }

    /// Returns true if the connection may buffer `bytes`. Any amount is allowed while the process is within
    /// `--memory-limit`. Above it, all connections get equal shares of a small fixed allowance.
    pub fn may_hold(&self, bytes: u64) -> bool {
        let holders = self.budget.holders[self.kind].load(Ordering::Relaxed);
        let total = bytes * holders;
        total <= self.budget.overdraft() || self.budget.has_room_for_buffers(total)
    }
}

impl Drop for Buffers {
    fn drop(&mut self) {
        self.budget.holders[self.kind].fetch_sub(1, Ordering::Relaxed);
    }
}

/// Memory reserved for one request or response. Dropping it returns the memory to the budget.
pub struct Reservation {
    budget: Arc<Budget>,
    accounts: Vec<Account>,
    bytes: u64,
}

impl Reservation {
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Ties the reservation to `bytes`, so that it is released when the last slice of them is dropped.
    pub fn attach(self, bytes: impl Into<Bytes>) -> Bytes {
        attach_guard(bytes, self)
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        let mut state = self.budget.state.lock();
        state.reserved -= self.bytes;
        for account in self.accounts.drain(..) {
            match state.accounts.get_mut(&account) {
                Some(balance) if *balance > self.bytes => *balance -= self.bytes,
                _ => drop(state.accounts.remove(&account)),
            }
        }
        drop(state);
        self.budget.freed.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::{BoxFuture, FutureExt};
    use kvd_api::error::WireError;

    use super::*;

    fn take_all(budget: &Arc<Budget>, id: ClientId, kind: Purpose) -> Vec<Reservation> {
        std::iter::from_fn(|| budget.try_reserve(id, kind, 10)).collect()
    }

    #[test]
    fn a_line_uses_only_its_own_overdraft() {
        let budget = Budget::new(1000, 1 << 30, || Some(2000));
        let reserve = |client, kind| budget.try_reserve(ClientId::of(client, 0), kind, 8 << 20);
        let _line = reserve(1, Purpose::Line).expect("is first");
        let _long_line = reserve(1, Purpose::LongLine).expect("is first");
        assert!(reserve(2, Purpose::Line).is_none() && reserve(2, Purpose::LongLine).is_none());
        assert!(reserve(2, Purpose::Events).is_some() && reserve(2, Purpose::List).is_some());
    }

    /// Asks for a line that uses up the whole overdraft.
    fn line(budget: &Arc<Budget>, client: u64, connection: u64) -> BoxFuture<'_, Reservation> {
        budget.reserve_eventually(ClientId::of(client, connection), Purpose::Line, 8 << 20).boxed()
    }

    #[tokio::test(start_paused = true)]
    async fn lines_take_turns_across_clients() {
        let budget = Budget::new(1000, 1 << 30, || Some(2000));
        let held = line(&budget, 1, 0).await;
        let mut waiters = [line(&budget, 2, 0), line(&budget, 2, 1), line(&budget, 3, 0)];
        assert!(waiters.iter_mut().all(|waiter| waiter.now_or_never().is_none()));
        let [first, mut same_client, other_client] = waiters;
        drop(held);
        let mut again = line(&budget, 1, 0);
        assert!((&mut again).now_or_never().is_none());
        drop(first.now_or_never().expect("has waited longest"));
        assert!((&mut same_client).now_or_never().is_none());
        drop(other_client.now_or_never().expect("client 2 has had its turn"));
        assert!(again.now_or_never().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn a_line_does_not_wait_for_one_that_cannot_take_its_turn() {
        let budget = Budget::new(1000, 1 << 30, || Some(2000));
        let share = budget.try_reserve(ClientId::of(1, 0), Purpose::Line, OVERDRAFT_MIN / 2);
        let mut waiter = line(&budget, 1, 1);
        assert!((&mut waiter).now_or_never().is_none());
        assert!(line(&budget, 2, 0).now_or_never().is_some(), "client 1 has used up its share");
        drop(share);
        assert!(line(&budget, 2, 0).now_or_never().is_none());
        // Nothing polls `waiter`, as if its client had stopped reading.
        assert!(timeout(Duration::from_secs(1), line(&budget, 2, 0)).await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn answers_wait_for_memory_and_are_refused_in_the_end() {
        let budget = Budget::new(1000, 1000, || Some(300));
        let reserve = |client, bytes| budget.reserve(ClientId::of(client, 0), Purpose::List, bytes);
        let first = reserve(1, 400).await.expect("memory is free");
        let second = reserve(2, 300).await.expect("memory is free");
        let refused = reserve(3, 1).await;
        assert!(matches!(refused, Err(Error::Wire(WireError::NoMemory))));
        let (waiting, ()) = tokio::join!(reserve(3, 400), async {
            tokio::time::sleep(Duration::from_millis(1)).await;
            drop(first);
        });
        drop((waiting.expect("the first reservation fits"), second));
        budget.reclaim();
        let state = budget.state.lock();
        assert!(state.reserved == 0 && state.accounts.is_empty() && state.queues.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn an_unread_response_is_reclaimed_only_for_a_reservation_that_then_fits() {
        let budget = Budget::new(1000, 1000, || Some(0));
        let reservation = budget.try_reserve(ClientId::default(), Purpose::List, 900);
        let piece = reservation.expect("memory is free").attach(vec![0; 9]);
        let resources = budget.reclaimer.for_client(&Default::default());
        let _unread = resources.bytes(900, Box::pin(futures_util::stream::iter([Ok(piece)])));
        tokio::time::sleep(Duration::from_secs(3600)).await;
        for (wanted, kept) in [(100, 900), (1001, 900), (101, 0)] {
            drop(budget.try_reserve(ClientId::of(1, 1), Purpose::List, wanted));
            budget.reclaim();
            assert_eq!(budget.reserved(), kept);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_list_that_can_fit_waits_for_memory() {
        let budget = Budget::new(80 << 20, 100 << 20, || Some(30 << 20));
        for (held, wanted, reserve_eventually, text) in [
            (0, 101, Duration::ZERO, "add a limit"),
            (0, 71, RELEASE_WAIT, "add a limit"),
            (9, 70, limits::MEMORY_WAIT, "too many requests"),
        ] {
            let _other = budget.try_reserve(ClientId::of(1, 0), Purpose::List, held << 20);
            let start = tokio::time::Instant::now();
            let reservation = budget.reserve_for_list(ClientId::of(2, 0), wanted << 20).await;
            assert!(reservation.is_err_and(|error| error.to_string().contains(text)));
            assert_eq!(start.elapsed(), reserve_eventually);
        }
        let largest = budget.reserve_for_list(ClientId::of(2, 0), 70 << 20);
        assert!(largest.await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn a_full_member_has_memory_for_a_response_but_not_for_its_deletion_too() {
        let budget = Budget::new(160 << 20, 200 << 20, || Some(157 << 20));
        let client = ClientId::default();
        for (pairs, fits) in [(213_500, false), (20_000, true)] {
            let size = RangeSize { pairs, key_bytes: 244 * pairs, bytes: 280 * pairs };
            let response = limits::LONG_RESPONSE_KEY_BYTES * pairs + size.bytes.min(12 << 20);
            assert!(budget.reserve_for_list(client, response).await.is_ok());
            let both = response + deletion_bytes(size, 10 << 20);
            assert_eq!(budget.reserve_for_list(client, both).await.is_ok(), fits);
        }
    }

    #[test]
    fn a_single_list_gets_no_more_than_the_machine_has() {
        let budget = Budget::new(500, 1000, || Some(900));
        assert!(budget.try_reserve(ClientId::default(), Purpose::List, 100).is_some());
        assert!(budget.try_reserve(ClientId::default(), Purpose::List, 101).is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn a_list_that_is_held_whole_leaves_the_headroom() {
        let budget = Budget::new(80 << 20, 100 << 20, || Some(60 << 20));
        for (kind, largest) in [(Purpose::WholeList, 20 << 20), (Purpose::KeyList, 30 << 20)] {
            let reserve = |bytes| budget.reserve_if_possible(ClientId::default(), kind, bytes);
            assert!(reserve(largest).await.is_ok());
            let refusal = reserve(largest + 1).await;
            assert!(refusal.is_err_and(|error| error.to_string().contains("add a limit")));
        }
    }

    #[test]
    fn a_client_leaves_memory_for_others_however_many_connections_it_has() {
        let budget = Budget::new(10_000, 10_000, || Some(0));
        let mut held = take_all(&budget, ClientId::of(1, 0), Purpose::List);
        assert_eq!(held.len(), 500);
        for connection in 1..1_000 {
            held.extend(take_all(&budget, ClientId::of(1, connection), Purpose::List));
        }
        assert!(budget.try_reserve(ClientId::of(2, 0), Purpose::List, 100).is_some());
    }

    #[test]
    fn above_the_limit_a_connection_gets_one_reservation_at_a_time() {
        let budget = Budget::new(1000, 3000, || Some(2000));
        let count = |kind| take_all(&budget, ClientId::default(), kind).len();
        assert_eq!([Purpose::Request, Purpose::Key, Purpose::List].map(count), [1, 1, 1]);
    }

    #[test]
    fn an_unmeasured_process_counts_its_estimate_reservations_and_buffers() {
        let budget = Budget::new(200 << 20, 200 << 20, || None);
        let client = ClientId::default();
        let _request = budget.force(client, Purpose::Request, 50 << 20);
        budget.set_estimate(100 << 20);
        assert!(budget.try_reserve(client, Purpose::List, 60 << 20).is_none());
        assert!(budget.try_reserve(client, Purpose::List, 40 << 20).is_some());
        let buffers = Buffers::new(&budget, true);
        assert!(buffers.may_hold(40 << 20) && !buffers.may_hold(60 << 20));
        assert!(!budget.is_exceeded());
        budget.set_estimate(160 << 20);
        assert!(budget.is_exceeded());
    }
}
