//! Lets only a few large lists begin at a time, so that those that have begun finish.
//!
//! A list is read in several steps. If all waiting lists took turns for each step, they would advance
//! equally, and in a surge all would miss their deadlines. A list therefore waits here once, fairly between
//! clients, for a turn that covers its first pieces.

use std::sync::{Arc, LazyLock};

use kvd_api::interest::Interest;
use tokio::time::Instant;

use super::{ClientId, FairSemaphore, Permit};
use crate::resources::Plan;

/// One more than the threads for long reads, so that they do not idle between two turns.
static TURNS: LazyLock<Arc<FairSemaphore>> =
    LazyLock::new(|| FairSemaphore::new(Plan::current().long_reads as u64 + 1));

/// A list is late once it has waited this many times as long as its deadline leaves it.
const LATE_FACTOR: u32 = 3;

/// The right to read the beginning of a list. Its holder must never wait for the client.
pub struct ListTurn {
    /// The ID under which the steps are queued. They must not wait behind their client's other reads, because
    /// other clients wait for the turn.
    pub client: ClientId,
    _permit: Permit,
}

impl ListTurn {
    /// Waits for a turn, and charges `client` for `bytes`. The list has been waiting since `arrival`.
    pub async fn wait(
        client: ClientId,
        bytes: u64,
        interest: Interest,
        arrival: Instant,
    ) -> ListTurn {
        let mut permit = TURNS.acquire(client, 1, bytes).await;
        // In a surge, the oldest list is always about to expire, so it lets the other waiting lists pass. It
        // does so only once, and therefore cannot starve.
        if interest.has_ended(Instant::now() + arrival.elapsed() / LATE_FACTOR) {
            drop(permit);
            permit = TURNS.acquire(client, 1, bytes).await;
        }
        ListTurn { client: ClientId { client: !client.client, connection: 0 }, _permit: permit }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures_util::{FutureExt, poll};
    use kvd_api::call::with_deadline;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_late_list_lets_the_others_pass_once() {
        let mut running = Vec::from_iter(std::iter::from_fn(|| TURNS.try_acquire(1)));
        let [mut late, mut timely, mut newcomer] = [10, 20, 20].map(|seconds| {
            let arrival = Instant::now();
            let turn = async move {
                Ok(ListTurn::wait(ClientId::default(), 1, Interest::current(), arrival).await)
            };
            with_deadline(Some(arrival + Duration::from_secs(seconds)), turn).boxed()
        });
        assert!(poll!(&mut late).is_pending() && poll!(&mut timely).is_pending());
        tokio::time::advance(Duration::from_secs(8)).await;
        running.pop();
        assert!(poll!(&mut late).is_pending() && poll!(&mut newcomer).is_pending());
        for list in [timely, late, newcomer] {
            assert!(matches!(list.now_or_never(), Some(Ok(_))));
        }
    }
}
