//! Bounds the memory that clients make a member hold (`--memory-limit`).
//!
//! A long request or answer takes a [`Share`] before it is read, and keeps it until it is done. The budget
//! compares the limit with the memory that the process has. Memory that is promised and not used yet is
//! added.
//!
//! A client may hold as much as it leaves free. The first share of each connection passes beyond that,
//! because several programs may be one client.
//!
//! Each connection has a line and an account for each [`Use`], so a read of one key never waits behind a
//! list. Each use also has a small overdraft. A member at its limit therefore goes on with one long message
//! at a time for each connection, and with one list in all.
//!
//! Memory is short while the process is above its limit, or a share finds none free. The budget then takes
//! back [loans](super::loans).

use std::collections::HashMap;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use kvd_api::error::answer_exceeds_memory;
use kvd_api::unread::keeping;
use kvd_state::error::{Error, Result};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::timeout;

use super::ClientId;
use super::loans::Loans;
use super::refusal::Overload;
use crate::limits;

/// Time after which the memory is read again, because the allocator returns it late.
const LOOK_AGAIN: Duration = Duration::from_millis(100);
/// Time that the allocator gets to return freed memory before a list counts as too large for the member.
const RELEASE_WAIT: Duration = Duration::from_millis(1500);
/// Most memory that a client gets through the first shares of its connections, relative to what is free.
const CLIENT_FACTOR: u64 = 16;
/// Largest share of an answer that is a [`Use::Page`], in bytes.
pub const PAGE_MAX: u64 = 8 << 20;
/// Part of the limit that each use may overdraw, and the least number of bytes.
const OVERDRAFT_PART: u64 = 32;
const OVERDRAFT_MIN: u64 = 4 << 20;
/// Largest share that may be an overdraft, in bytes. A list may take all that the machine has.
const OVERDRAWN_SHARE_MAX: u64 = 32 << 20;

/// The purpose of a share.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Use {
    /// A request, until it is proposed or answered.
    Request,
    /// The decoded form of a request with many parts.
    Decoded,
    /// The answer with one pair.
    Key,
    /// An answer of a few megabytes.
    Page,
    /// A longer answer.
    List,
    /// A response to a watcher.
    Events,
}

impl Use {
    /// Returns the use of an answer with several pairs that takes so many bytes.
    pub fn of_answer(bytes: u64) -> Use {
        if bytes <= PAGE_MAX { Use::Page } else { Use::List }
    }
}

/// The memory for long requests and answers.
pub struct Budget {
    /// Bytes that the process may have.
    limit: u64,
    /// Bytes at which the process would be killed.
    available: u64,
    /// The memory and history that wait for clients.
    pub loans: Loans,
    /// Returns the bytes that the process has.
    resident: fn() -> u64,
    state: Mutex<MemoryUse>,
    freed: Notify,
    /// Numbers of the [`Buffers`] of short and of long calls.
    holders: [AtomicU64; 2],
    was_short: AtomicBool,
}

/// A sum of shares: of a connection, of a whole client, or of all clients (`None`).
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Account {
    Held(Option<ClientId>, Use),
    Overdrawn(Option<ClientId>, Use),
}

#[derive(Default)]
struct MemoryUse {
    /// Bytes of all shares.
    shared: u64,
    /// Memory of the process without shares.
    idle: u64,
    /// The accounts that are not empty.
    accounts: HashMap<Account, u64>,
    /// The lines of waiters. Only the first of a line looks for memory.
    lines: HashMap<(ClientId, Use), Arc<tokio::sync::Mutex<()>>>,
    /// The size of the share that each line found no memory for, since memory was last taken back.
    lacking: HashMap<(ClientId, Use), u64>,
}

impl MemoryUse {
    fn balance(&self, account: Account) -> u64 {
        self.accounts.get(&account).copied().unwrap_or(0)
    }
}

/// The way a new share is accounted for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Charge {
    Regular,
    /// The share also counts against the overdraft.
    Overdraft,
}

impl Budget {
    /// Makes the budget of a process with `limit` of the `available` bytes. `resident` returns its size.
    pub(crate) fn new(limit: u64, available: u64, resident: fn() -> u64) -> Arc<Budget> {
        Arc::new(Budget {
            limit,
            available,
            loans: Loans::default(),
            resident,
            state: Mutex::default(),
            freed: Notify::new(),
            holders: Default::default(),
            was_short: AtomicBool::new(false),
        })
    }

    /// Waits for a share of so many bytes, for a limited time.
    ///
    /// Errors: `too many requests` if there is none in time.
    pub async fn share(self: &Arc<Self>, id: ClientId, kind: Use, bytes: u64) -> Result<Share> {
        let share = timeout(limits::MEMORY_WAIT, self.wait(id, kind, bytes)).await;
        Ok(share.map_err(|_| Overload::Memory.into_error())?)
    }

    /// Does the same for the answer to a list, but does not wait for more than an idle member has free.
    ///
    /// Errors: also [`answer_exceeds_memory`].
    pub async fn share_for_list(self: &Arc<Self>, id: ClientId, bytes: u64) -> Result<Share> {
        let kind = Use::of_answer(bytes);
        let capacity = self.available.max(self.limit);
        let mut waiting = pin!(self.share(id, kind, bytes));
        let mut is_too_large = bytes > capacity;
        while !is_too_large {
            if let Ok(share) = timeout(RELEASE_WAIT, &mut waiting).await {
                return share;
            }
            // While other lists run, `idle` may include memory that earlier answers have freed.
            let state = self.state.lock();
            let is_only_list = state.balance(Account::Held(None, kind)) == 0;
            is_too_large =
                kind == Use::List && is_only_list && bytes > capacity.saturating_sub(state.idle);
        }
        Overload::Memory.record();
        Err(Error::Peer(Box::new(answer_exceeds_memory())))
    }

    /// Waits for a share of so many bytes, however long it takes.
    pub async fn wait(self: &Arc<Self>, id: ClientId, kind: Use, bytes: u64) -> Share {
        let line = Arc::clone(self.state.lock().lines.entry((id, kind)).or_default());
        let _first = line.lock().await;
        loop {
            let freed = pin!(self.freed.notified());
            if let Some(share) = self.take(id, kind, bytes) {
                return share;
            }
            // Looks again in both cases.
            let _freed = timeout(LOOK_AGAIN, freed).await;
        }
    }

    /// Returns a share if there is enough memory now.
    pub fn take(self: &Arc<Self>, id: ClientId, kind: Use, bytes: u64) -> Option<Share> {
        let resident = (self.resident)();
        let mut state = self.state.lock();
        if state.shared == 0 || resident < state.idle {
            state.idle = resident;
        }
        // Events have no deadline, so one unread watch must not stall the others of its connection.
        let is_first = state.balance(Account::Held(Some(id), kind)) == 0 || kind == Use::Events;
        let held = state.balance(Account::Held(Some(id.whole()), kind));
        let kept_free = if is_first { held / CLIENT_FACTOR } else { held };
        let needed = resident.max(state.idle + state.shared).saturating_add(bytes);
        if needed.saturating_add(kept_free) <= self.limit {
            return Some(self.grant(&mut state, id, kind, bytes, Charge::Regular));
        }
        let (has_overdraft, bytes_max) = if kind == Use::List {
            let has_room =
                state.balance(Account::Held(None, kind)) == 0 && needed <= self.available;
            (has_room, self.available.saturating_sub(state.idle))
        } else {
            let overdraft = self.overdraft();
            let has_room = state.balance(Account::Overdrawn(None, kind)) < overdraft
                && state.balance(Account::Overdrawn(Some(id.whole()), kind)) < overdraft / 2;
            (has_room, OVERDRAWN_SHARE_MAX)
        };
        if is_first && has_overdraft && bytes <= bytes_max {
            return Some(self.grant(&mut state, id, kind, bytes, Charge::Overdraft));
        }
        // No stream ends for a share that can never fit, or that only waits for those of its own client.
        let can_fit = bytes <= bytes_max.max(self.limit.saturating_sub(state.idle));
        if can_fit && (is_first || needed > self.limit) {
            state.lacking.insert((id, kind), bytes);
        }
        None
    }

    /// Returns a share even above the limit, for work that must not be refused.
    pub fn force(self: &Arc<Self>, id: ClientId, kind: Use, bytes: u64) -> Share {
        self.grant(&mut self.state.lock(), id, kind, bytes, Charge::Regular)
    }

    fn grant(
        self: &Arc<Self>,
        state: &mut MemoryUse,
        id: ClientId,
        kind: Use,
        bytes: u64,
        charge: Charge,
    ) -> Share {
        state.shared += bytes;
        state.lacking.remove(&(id, kind));
        let owners = [None, Some(id.whole()), Some(id)];
        let mut accounts = Vec::from(owners.map(|owner| Account::Held(owner, kind)));
        if charge == Charge::Overdraft {
            accounts.extend(owners.map(|owner| Account::Overdrawn(owner, kind)));
        }
        for account in &accounts {
            *state.accounts.entry(*account).or_default() += bytes;
        }
        Share { budget: Arc::clone(self), accounts, bytes }
    }

    /// Returns the bytes of all shares.
    pub fn shared(&self) -> u64 {
        self.state.lock().shared
    }

    /// Returns true if the process is above its limit.
    pub fn is_exceeded(&self) -> bool {
        (self.resident)() > self.limit
    }

    /// Returns true if memory was short at the last check.
    #[inline]
    pub fn was_short(&self) -> bool {
        self.was_short.load(Ordering::Relaxed)
    }

    fn overdraft(&self) -> u64 {
        OVERDRAFT_MIN.max(self.limit / OVERDRAFT_PART)
    }

    /// Takes as much memory back from slow clients as is lacking, and forgets the empty lines.
    pub(crate) fn take_back(&self) {
        let mut state = self.state.lock();
        state.lines.retain(|_, line| Arc::strong_count(line) > 1);
        let wanted: u64 = state.lacking.drain().map(|(_, bytes)| bytes).sum();
        drop(state);
        let lacking = wanted + (self.resident)().saturating_sub(self.limit);
        self.was_short.store(lacking > 0, Ordering::Relaxed);
        self.loans.take_back_memory(lacking);
    }
}

/// The account of a connection for bytes that cannot wait for a share, because they have arrived or are
/// encoded. Long calls count apart, because none would fit beside thousands of connections with short ones.
pub struct Buffers {
    budget: Arc<Budget>,
    kind: usize,
}

impl Buffers {
    /// Opens the account for long or for short calls.
    pub fn new(budget: &Arc<Budget>, is_long: bool) -> Buffers {
        let budget = Arc::clone(budget);
        let kind = usize::from(is_long);
        budget.holders[kind].fetch_add(1, Ordering::Relaxed);
        Buffers { budget, kind }
    }

    /// Returns true if so many bytes fit: any below the limit, and an equal part of the overdraft above it.
    pub fn may_hold(&self, bytes: u64) -> bool {
        let holders = self.budget.holders[self.kind].load(Ordering::Relaxed);
        bytes * holders <= self.budget.overdraft() || !self.budget.is_exceeded()
    }
}

impl Drop for Buffers {
    fn drop(&mut self) {
        self.budget.holders[self.kind].fetch_sub(1, Ordering::Relaxed);
    }
}

/// Memory for one request or answer, until this is dropped.
pub struct Share {
    budget: Arc<Budget>,
    accounts: Vec<Account>,
    bytes: u64,
}

impl Share {
    /// Returns its size.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the same bytes. They keep the share until the last slice of them is dropped.
    pub fn attach(self, bytes: impl Into<Bytes>) -> Bytes {
        keeping(bytes, self)
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        let mut state = self.budget.state.lock();
        state.shared -= self.bytes;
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
    use kvd_api::error::WireError;

    use super::*;

    fn take_all(budget: &Arc<Budget>, id: ClientId, kind: Use) -> Vec<Share> {
        std::iter::from_fn(|| budget.take(id, kind, 10)).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn answers_wait_for_memory_and_are_refused_in_the_end() {
        let budget = Budget::new(1000, 1000, || 300);
        let share = |client, bytes| budget.share(ClientId::of(client, 0), Use::List, bytes);
        let first = share(1, 400).await.expect("memory is free");
        let second = share(2, 300).await.expect("memory is free");
        let refused = share(3, 1).await;
        assert!(matches!(refused, Err(Error::Wire(WireError::NoMemory))));
        let (waiting, ()) = tokio::join!(share(3, 400), async {
            tokio::time::sleep(Duration::from_millis(1)).await;
            drop(first);
        });
        drop((waiting.expect("the first share is free"), second));
        budget.take_back();
        let state = budget.state.lock();
        assert!(state.shared == 0 && state.accounts.is_empty() && state.lines.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn an_unread_answer_loses_its_share_only_to_a_share_that_then_fits() {
        let budget = Budget::new(1000, 1000, || 0);
        let share = budget.take(ClientId::default(), Use::List, 900);
        let piece = share.expect("memory is free").attach(vec![0; 9]);
        let lender = budget.loans.to(&Default::default());
        let _unread = lender.bytes(900, Box::pin(futures_util::stream::iter([Ok(piece)])));
        tokio::time::sleep(Duration::from_secs(3600)).await;
        for (wanted, kept) in [(100, 900), (1001, 900), (101, 0)] {
            drop(budget.take(ClientId::of(1, 1), Use::List, wanted));
            budget.take_back();
            assert_eq!(budget.shared(), kept);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_list_that_can_fit_waits_for_memory() {
        let budget = Budget::new(80 << 20, 100 << 20, || 30 << 20);
        for (held, wanted, wait, text) in [
            (0, 101, Duration::ZERO, "add a limit"),
            (0, 71, RELEASE_WAIT, "add a limit"),
            (9, 70, limits::MEMORY_WAIT, "too many requests"),
        ] {
            let _other = budget.take(ClientId::of(1, 0), Use::List, held << 20);
            let start = tokio::time::Instant::now();
            let share = budget.share_for_list(ClientId::of(2, 0), wanted << 20).await;
            assert!(share.is_err_and(|error| error.to_string().contains(text)));
            assert_eq!(start.elapsed(), wait);
        }
        let largest = budget.share_for_list(ClientId::of(2, 0), 70 << 20);
        assert!(largest.await.is_ok());
    }

    #[test]
    fn a_single_list_gets_no_more_than_the_machine_has() {
        let budget = Budget::new(500, 1000, || 900);
        assert!(budget.take(ClientId::default(), Use::List, 100).is_some());
        assert!(budget.take(ClientId::default(), Use::List, 101).is_none());
    }

    #[test]
    fn a_client_leaves_memory_for_others_however_many_connections_it_has() {
        let budget = Budget::new(10_000, 10_000, || 0);
        let mut held = take_all(&budget, ClientId::of(1, 0), Use::List);
        assert_eq!(held.len(), 500);
        for connection in 1..1_000 {
            held.extend(take_all(&budget, ClientId::of(1, connection), Use::List));
        }
        assert!(budget.take(ClientId::of(2, 0), Use::List, 100).is_some());
    }

    #[test]
    fn above_the_limit_a_connection_gets_one_share_at_a_time() {
        let budget = Budget::new(1000, 3000, || 2000);
        let count = |kind| take_all(&budget, ClientId::default(), kind).len();
        assert_eq!([Use::Request, Use::Key, Use::List].map(count), [1, 1, 1]);
    }
}
