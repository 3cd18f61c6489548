//! Bounds the memory that clients make a member hold (`--memory-limit`).
//!
//! A long request or answer takes a [`Share`] before it is read, and keeps it until it is done. The budget
//! compares the limit with the memory that the process has. Memory that is promised and not used yet is
//! added.
//!
//! Nothing can take a share back at once, so some memory always stays free for others: a connection may hold
//! twice of what it leaves, and a client with all its connections 16 times.
//!
//! Each connection has a line and an account for each [`Use`], so a read of one key never waits behind a
//! list. Every use but lists also has a small overdraft. A member at its limit therefore goes on with one
//! long message at a time for each connection.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kvd_api::error::WireError;
use kvd_api::unread::{PAUSE_MAX, keeping};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

use crate::admission::ClientId;
use crate::error::Result;
use crate::limits;

/// Time after which the memory is read again, because the allocator returns it late.
const LOOK_AGAIN: Duration = Duration::from_millis(100);
/// Most memory that a connection holds, relative to what it leaves free.
const CONNECTION_FACTOR: u64 = 2;
/// The same for a client. The first share of each connection passes up to four times that.
const CLIENT_FACTOR: u64 = 16;
/// Most bytes of requests that a connection holds. More would only wait for the log.
const REQUESTS_MAX: u64 = 32 << 20;
/// Part of the limit that the requests of a client hold, if that is more. The first of each connection
/// passes.
const REQUESTS_PART: u64 = 8;
/// Largest share of an answer that is a [`Use::Page`], in bytes.
const PAGE_MAX: u64 = 8 << 20;
/// Part of the limit that each use may overdraw, and the least number of bytes.
const OVERDRAFT_PART: u64 = 32;
const OVERDRAFT_MIN: u64 = 4 << 20;
/// Largest share that may be an overdraft, in bytes.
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
        match bytes <= PAGE_MAX {
            true => Use::Page,
            false => Use::List,
        }
    }
}

/// The memory for long requests and answers.
pub struct Budget {
    /// Bytes that the process may have.
    limit: u64,
    /// Returns the bytes that it has.
    resident: fn() -> u64,
    state: Mutex<MemoryUse>,
    freed: Notify,
}

/// A sum of shares.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Account {
    /// All of a connection or a whole client.
    Held(ClientId, Use),
    /// The overdraft of a whole client, or of all.
    Overdrawn(Option<ClientId>, Use),
}

/// The accounts that a share is in.
fn accounts(id: ClientId, kind: Use, is_overdraft: bool) -> impl Iterator<Item = Account> {
    let overdrawn = [Some(id.whole()), None].map(|whose| Account::Overdrawn(whose, kind));
    let held = [id, id.whole()].map(|whose| Account::Held(whose, kind));
    (held.into_iter()).chain(overdrawn.into_iter().filter(move |_| is_overdraft))
}

type Line = Arc<tokio::sync::Mutex<()>>;

#[derive(Default)]
struct MemoryUse {
    /// Bytes of all shares.
    shared: u64,
    /// Memory of the process without shares.
    idle: u64,
    /// The accounts that are not empty.
    accounts: HashMap<Account, u64>,
    /// The lines that have waiters, with their number. Only the first of a line looks for memory.
    lines: HashMap<(ClientId, Use), (Line, usize)>,
    /// The last time that a share did not fit.
    lacked_at: Option<Instant>,
}

impl MemoryUse {
    fn balance(&self, account: Account) -> u64 {
        self.accounts.get(&account).copied().unwrap_or(0)
    }
}

impl Budget {
    /// Makes the budget of a process with `limit` bytes. `resident` returns the bytes that it has.
    pub fn new(limit: u64, resident: fn() -> u64) -> Arc<Budget> {
        Arc::new(Budget {
            limit,
            resident,
            state: Mutex::default(),
            freed: Notify::new(),
        })
    }

    /// Waits for a share of so many bytes, for a limited time.
    ///
    /// Errors: [`WireError::NoMemory`] if there is none in time.
    pub async fn share(self: &Arc<Self>, id: ClientId, kind: Use, bytes: u64) -> Result<Share> {
        let patience = match kind {
            Use::Request | Use::Decoded if bytes <= OVERDRAWN_SHARE_MAX => {
                limits::REQUEST_MEMORY_WAIT
            }
            _ => limits::MEMORY_WAIT,
        };
        let share = timeout(patience, self.wait(id, kind, bytes)).await;
        Ok(share.map_err(|_| WireError::NoMemory)?)
    }

    /// Waits for a share of so many bytes, however long it takes.
    pub async fn wait(self: &Arc<Self>, id: ClientId, kind: Use, bytes: u64) -> Share {
        let has_line = self.state.lock().lines.contains_key(&(id, kind));
        if !has_line && let Some(share) = self.take(id, kind, bytes) {
            return share;
        }
        let waiter = Waiter::new(self, (id, kind));
        let _first = waiter.line.lock().await;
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
        let own = state.balance(Account::Held(id, kind));
        let of_client = state.balance(Account::Held(id.whole(), kind));
        let has_enough = own >= REQUESTS_MAX
            || (own > 0 && of_client >= REQUESTS_MAX.max(self.limit / REQUESTS_PART));
        if kind == Use::Request && has_enough {
            return None;
        }
        let taken = resident.max(state.idle + state.shared);
        let client_factor = CLIENT_FACTOR * if own == 0 { 4 } else { 1 };
        let left = self.limit.checked_sub(taken.saturating_add(bytes));
        let fits = left.is_some_and(|left| {
            own / CONNECTION_FACTOR <= left && of_client / client_factor <= left
        });
        if !fits {
            state.lacked_at = Some(Instant::now());
            let overdraft = OVERDRAFT_MIN.max(self.limit / OVERDRAFT_PART);
            // Events have no deadline, so one unread watch would stall the others of its connection.
            let is_next = own == 0 || kind == Use::Events;
            let may_overdraw = (is_next && kind != Use::List && bytes <= OVERDRAWN_SHARE_MAX)
                && state.balance(Account::Overdrawn(Some(id.whole()), kind)) < overdraft / 2
                && state.balance(Account::Overdrawn(None, kind)) < overdraft;
            if !may_overdraw {
                return None;
            }
        }
        Some(self.grant(&mut state, id, kind, bytes, !fits))
    }

    /// Returns a share even above the limit, for work that must not be refused.
    pub fn force(self: &Arc<Self>, id: ClientId, kind: Use, bytes: u64) -> Share {
        self.grant(&mut self.state.lock(), id, kind, bytes, false)
    }

    fn grant(
        self: &Arc<Self>,
        state: &mut MemoryUse,
        id: ClientId,
        kind: Use,
        bytes: u64,
        is_overdraft: bool,
    ) -> Share {
        state.shared += bytes;
        for account in accounts(id, kind, is_overdraft) {
            *state.accounts.entry(account).or_default() += bytes;
        }
        Share {
            budget: Arc::clone(self),
            id,
            kind,
            bytes,
            is_overdraft,
        }
    }

    /// Returns the bytes of all shares.
    pub fn shared(&self) -> u64 {
        self.state.lock().shared
    }

    /// Returns true if the process is above its limit.
    pub fn is_exceeded(&self) -> bool {
        (self.resident)() > self.limit
    }

    /// Returns true if a client that has not read for `pause` keeps memory from others.
    pub fn is_wanted_back(&self, pause: Duration) -> bool {
        let lacked_at = self.state.lock().lacked_at;
        pause >= limits::PAUSE_IN_NEED_MAX && lacked_at.is_some_and(|at| at.elapsed() < PAUSE_MAX)
    }
}

/// A member of a line, until it is dropped.
struct Waiter<'a> {
    budget: &'a Budget,
    key: (ClientId, Use),
    line: Line,
}

impl Waiter<'_> {
    fn new(budget: &Budget, key: (ClientId, Use)) -> Waiter<'_> {
        let mut state = budget.state.lock();
        let (line, waiters) = state.lines.entry(key).or_default();
        *waiters += 1;
        let line = Arc::clone(line);
        Waiter { budget, key, line }
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        let lines = &mut self.budget.state.lock().lines;
        match lines.get_mut(&self.key) {
            Some((_, waiters)) if *waiters > 1 => *waiters -= 1,
            _ => drop(lines.remove(&self.key)),
        }
    }
}

/// Memory for one request or answer, until this is dropped.
pub struct Share {
    budget: Arc<Budget>,
    id: ClientId,
    kind: Use,
    bytes: u64,
    is_overdraft: bool,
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
        for account in accounts(self.id, self.kind, self.is_overdraft) {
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
    use super::*;
    use crate::error::Error;

    fn take_all(budget: &Arc<Budget>, id: ClientId, kind: Use) -> Vec<Share> {
        std::iter::from_fn(|| budget.take(id, kind, 10)).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn answers_wait_for_memory_and_are_refused_in_the_end() {
        let budget = Budget::new(1000, || 300);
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
        let state = budget.state.lock();
        assert!(state.shared == 0 && state.accounts.is_empty() && state.lines.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn an_unread_answer_gives_its_share_back() {
        use futures_util::stream::{self, StreamExt};
        let budget = Budget::new(1000, || 0);
        let share = budget.take(ClientId::default(), Use::List, 1000);
        let piece = share.expect("memory is free").attach(vec![0; 1 << 20]);
        let pieces = stream::iter([Ok(piece)]).boxed();
        let mut answer = kvd_api::unread::with_deadline(
            pieces,
            |pause| pause >= PAUSE_MAX,
            kvd_api::error::stalled,
        );
        let mut read = Vec::new();
        for _ in 0..3 {
            tokio::time::sleep(PAUSE_MAX / 2).await;
            read.push(answer.next().await.expect("more").expect("in time"));
        }
        assert_eq!(budget.shared(), 1000);
        tokio::time::sleep(PAUSE_MAX * 2).await;
        assert_eq!(budget.shared(), 0);
        assert!(answer.next().await.expect("the end").is_err());
    }

    /// It would take the memory that the process does not have.
    #[test]
    fn a_single_answer_gets_no_more_than_there_is() {
        let budget = Budget::new(1000, || 900);
        assert!(budget.take(ClientId::default(), Use::List, 100).is_some());
        assert!(budget.take(ClientId::default(), Use::List, 101).is_none());
    }

    #[test]
    fn a_client_leaves_memory_for_others_however_many_connections_it_has() {
        let budget = Budget::new(10_000, || 0);
        let mut held = take_all(&budget, ClientId::of(1, 0), Use::List);
        assert_eq!(held.len(), 667);
        for connection in 1..1_000 {
            held.extend(take_all(&budget, ClientId::of(1, connection), Use::List));
        }
        assert!(budget.take(ClientId::of(2, 0), Use::List, 100).is_some());
    }

    #[test]
    fn the_requests_of_a_client_hold_a_part_of_the_limit_and_one_share_for_each_connection() {
        let budget = Budget::new(2 * REQUESTS_PART * REQUESTS_MAX, || 0);
        let take =
            |connection| budget.take(ClientId::of(1, connection), Use::Request, REQUESTS_MAX / 2);
        let held = [1, 1, 1, 2, 2, 3, 3].map(take);
        let is_taken = held.each_ref().map(Option::is_some);
        assert_eq!(is_taken, [true, true, false, true, true, true, false]);
    }

    #[test]
    fn above_the_limit_a_connection_gets_one_share_at_a_time_and_none_for_lists() {
        let budget = Budget::new(1000, || 2000);
        let count = |kind| take_all(&budget, ClientId::default(), kind).len();
        assert_eq!([Use::Request, Use::Key, Use::List].map(count), [1, 1, 0]);
    }
}
