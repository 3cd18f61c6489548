//! Lets only a few large lists begin at a time, so that those that have begun finish.
//!
//! A list is read in several steps. If all waiting lists took turns for each step, they would advance
//! equally, and in a surge all would miss their deadlines. A list therefore waits here only once. Its pieces
//! take their turns without waiting, which holds back the lists that have not begun.
//!
//! A client gets less than half of the member's turns, so its surge does not hold back another client's list.

use std::collections::HashMap;
use std::sync::{Arc, LazyLock};

use parking_lot::Mutex;
use tokio::time::Instant;

use super::{ClientId, FairSemaphore, Permit};
use crate::resources::Plan;

static MEMBER_TURNS: LazyLock<Arc<FairSemaphore>> =
    LazyLock::new(|| FairSemaphore::new(2 * turns_per_client() + 1));
static CLIENT_TURNS: LazyLock<Mutex<HashMap<ClientId, Arc<FairSemaphore>>>> =
    LazyLock::new(Mutex::default);

/// One more than the threads for long reads, so that they do not idle between two turns.
fn turns_per_client() -> u64 {
    Plan::current().long_reads as u64 + 1
}

fn turns_of(client: ClientId) -> Arc<FairSemaphore> {
    let mut clients = CLIENT_TURNS.lock();
    if clients.len() == clients.capacity() {
        clients.retain(|_, turns| Arc::strong_count(turns) > 1);
    }
    Arc::clone(
        clients.entry(client.whole()).or_insert_with(|| FairSemaphore::new(turns_per_client())),
    )
}

/// The right to run one step of a list. Its holder must never wait for the client.
pub struct ListTurn {
    _client_permit: Permit,
    _member_permit: Option<Permit>,
}

impl ListTurn {
    /// Waits for the turn to begin a list, and charges `client` for `bytes`.
    pub async fn begin(client: ClientId, bytes: u64, deadline: Option<Instant>) -> ListTurn {
        let permit = turns_of(client).acquire_with_deadline(client, 1, bytes, deadline).await;
        let member_permit = MEMBER_TURNS.acquire_with_deadline(client, 1, bytes, deadline).await;
        ListTurn { _client_permit: permit, _member_permit: Some(member_permit) }
    }

    /// Takes a turn for a piece of a list that has begun.
    pub fn resume(client: ClientId) -> ListTurn {
        let permit = turns_of(client).force(1);
        let member_permit = (permit.ahead < turns_per_client()).then(|| MEMBER_TURNS.force(1));
        ListTurn { _client_permit: permit, _member_permit: member_permit }
    }

    /// Returns the ID under which a step with a turn waits for a thread. Other lists are waiting for that
    /// turn, so the step must not queue behind its client's other reads.
    pub fn queue_id(client: ClientId) -> ClientId {
        ClientId { client: !client.client, connection: 0 }
    }
}
