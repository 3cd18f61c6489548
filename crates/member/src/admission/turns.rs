//! Lets only a few large lists begin at a time, so that those that have begun finish.
//!
//! A list is read in several steps. If all waiting lists took turns for each step, they would advance
//! equally, and in a surge all would miss their deadlines. A list therefore waits here only once. Its pieces
//! take their turns without waiting, which holds back the lists that have not begun.
//!
//! A client gets less than half of the member's turns, so its surge does not hold back another client's list.
//!
//! A list that is [late](super::semaphore) is not refused, but returns to the end of its queue once. In a
//! surge it expires there without costing anything, and otherwise it is soon served after all.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::{ClientId, FairSemaphore, Permit, QueueId};
use crate::resources::Plan;

/// The right to run one step of a list: a permit of its client, and usually one of the member. Its holder
/// must never wait for the client.
type Turn = (Permit, Option<Permit>);

/// One more than the threads for long reads, so that they do not idle between two turns.
fn turns_per_client() -> u64 {
    Plan::current().long_reads as u64 + 1
}

/// The turns of a member and of each of its clients.
pub struct ListTurns {
    member: Arc<FairSemaphore>,
    clients: Mutex<HashMap<u64, Arc<FairSemaphore>>>,
}

impl ListTurns {
    pub(crate) fn new() -> ListTurns {
        let member = FairSemaphore::new(2 * turns_per_client() + 1);
        ListTurns { member, clients: Mutex::default() }
    }

    fn turns_of(&self, id: ClientId) -> Arc<FairSemaphore> {
        let mut clients = self.clients.lock();
        if clients.len() == clients.capacity() {
            clients.retain(|_, turns| Arc::strong_count(turns) > 1);
        }
        let entry = clients.entry(id.client);
        Arc::clone(entry.or_insert_with(|| FairSemaphore::new(turns_per_client())))
    }

    /// Waits for the turn to begin a list, and charges the client `id` for `bytes`.
    pub async fn begin(
        &self,
        id: ClientId,
        bytes: u64,
        deadline: Option<Instant>,
    ) -> (ActiveList, Turn) {
        let client = self.turns_of(id);
        let member = Arc::clone(&self.member);
        let permit = wait(&client, id, bytes, deadline).await;
        let member_permit = wait(&member, id, bytes, deadline).await;
        let list = ActiveList { client, member, start: member_permit.granted_at };
        (list, (permit, Some(member_permit)))
    }
}

async fn wait(
    turns: &Arc<FairSemaphore>,
    id: ClientId,
    bytes: u64,
    deadline: Option<Instant>,
) -> Permit {
    match turns.acquire_in_time(QueueId::Connection(id), 1, bytes, deadline).await {
        Some(permit) => permit,
        None => turns.acquire(QueueId::Connection(id), 1, bytes).await,
    }
}

/// A list that is in flight until this is dropped.
pub struct ActiveList {
    client: Arc<FairSemaphore>,
    member: Arc<FairSemaphore>,
    start: Instant,
}

impl ActiveList {
    /// Takes a turn for a piece without waiting.
    pub fn resume(&self) -> Turn {
        let permit = self.client.force(1);
        let member_permit = (permit.ahead < turns_per_client()).then(|| self.member.force(1));
        (permit, member_permit)
    }
}

impl Drop for ActiveList {
    /// A cancelled list counts too. Otherwise an estimate so low that no list finishes would never rise.
    fn drop(&mut self) {
        self.client.record_flight(self.start, Instant::now(), 0);
        self.member.record_flight(self.start, Instant::now(), 0);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures_util::future::join_all;
    use tokio::time::{sleep, timeout_at};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn lists_finish_during_a_surge_and_none_fails_after_it() {
        let turns = ListTurns::new();
        // The capacity is 10 lists per second. About 30 per second arrive for 20 s, and then 5.
        let arrivals = (0..20_000).step_by(33).chain((23_000..33_000).step_by(200));
        let results = join_all(arrivals.map(async |millis| {
            sleep(Duration::from_millis(millis)).await;
            let deadline = Instant::now() + Duration::from_secs(3);
            let list = async {
                let _list = turns.begin(ClientId::default(), 1, Some(deadline)).await;
                sleep(Duration::from_millis(100 * turns_per_client())).await;
            };
            timeout_at(deadline, list).await
        }))
        .await;
        let (during, after) = results.split_at(results.len() - 50);
        let timely = during.iter().flatten().count();
        assert!(timely > 180, "only {timely} lists finished in time");
        assert!(after.iter().all(Result::is_ok));
    }
}
