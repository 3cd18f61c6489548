//! A weighted fair queue with two levels: clients, and the connections of each client.
//!
//! Each level has a virtual clock, measured in cost. An item is due at the time of the previous item in its
//! queue plus its own cost, and the item that is due first leaves first. All queues therefore get equal cost
//! over time, and a queue that was empty does not wait for the backlog of others.
//!
//! Source: Golestani, "A self-clocked fair queueing scheme for broadband applications", 1994.

use std::collections::{BTreeMap, VecDeque};

use super::ClientId;

/// Selects the queue in which a request waits.
#[derive(Clone, Copy)]
pub enum QueueId {
    /// Behind the earlier requests of its connection.
    Connection(ClientId),
    /// Beside its connection's queue, so that it does not wait for that backlog.
    Urgent(ClientId),
    /// Beside all of its client's queues, because it holds a turn for which other lists are waiting.
    ListStep(ClientId),
}

impl From<ClientId> for QueueId {
    fn from(id: ClientId) -> QueueId {
        QueueId::Connection(id)
    }
}

/// The ID of a client or a connection, and whether this is the extra queue beside it.
type Name = (u64, bool);

impl QueueId {
    /// Returns the queue's names on the level of clients and on the level of connections.
    fn names(self) -> [Name; 2] {
        match self {
            Self::Connection(id) => [(id.client, false), (id.connection, false)],
            Self::Urgent(id) => [(id.client, false), (id.connection, true)],
            Self::ListStep(id) => [(id.client, true), Name::default()],
        }
    }
}

/// A fair scheduler over non-empty queues. One instance chooses between clients, and a nested instance per
/// client chooses between that client's connections.
#[derive(Default)]
struct Level<L> {
    now: u64,
    /// An arrival counter that orders queues with the same due time.
    serial: u64,
    /// Maps `(due time, serial)` to the ID of a queue.
    schedule: BTreeMap<(u64, u64), Name>,
    queues: BTreeMap<Name, L>,
}

impl<L: Default> Level<L> {
    /// Returns the queue whose ID is `name`, creating it if necessary. A new queue becomes due at the current
    /// virtual time plus `cost`.
    fn join(&mut self, name: Name, cost: u64) -> &mut L {
        if !self.queues.contains_key(&name) {
            self.serial += 1;
            self.schedule.insert((self.now + cost, self.serial), name);
        }
        self.queues.entry(name).or_default()
    }

    /// Removes the queue that is due first, and advances the virtual clock to its due time.
    fn pop(&mut self) -> Option<(Name, L)> {
        let ((due, _), name) = self.schedule.pop_first()?;
        self.now = due;
        self.queues.remove_entry(&name)
    }
}

/// Waiting items and their costs, grouped by client and then by connection.
pub(super) struct FairQueue<T>(Level<Level<VecDeque<(u64, T)>>>);

impl<T> FairQueue<T> {
    pub(super) fn new() -> Self {
        FairQueue(Level::default())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.queues.is_empty()
    }

    /// Returns how many items the connection `id` has queued.
    pub(super) fn length(&self, id: ClientId) -> usize {
        let [client, connection] = QueueId::Connection(id).names();
        let queue = self.0.queues.get(&client).and_then(|level| level.queues.get(&connection));
        queue.map_or(0, VecDeque::len)
    }

    pub(super) fn push(&mut self, id: QueueId, cost: u64, item: T) {
        let [client, connection] = id.names();
        self.0.join(client, cost).join(connection, cost).push_back((cost, item));
    }

    pub(super) fn pop(&mut self) -> Option<T> {
        self.pop_unsettled(Some)
    }

    /// Passes items to `settle` in order, until it hands one back. An item that `settle` keeps costs its
    /// client nothing, so the client's turn continues.
    pub(super) fn pop_unsettled(&mut self, mut settle: impl FnMut(T) -> Option<T>) -> Option<T> {
        loop {
            let (client, mut connections) = self.0.pop()?;
            while let Some((connection, mut queue)) = connections.pop() {
                let unsettled = std::iter::from_fn(|| queue.pop_front())
                    .find_map(|(cost, item)| Some((cost, settle(item)?)));
                let Some((cost, item)) = unsettled else { continue };
                if let Some(&(next_cost, _)) = queue.front() {
                    *connections.join(connection, next_cost) = queue;
                }
                // Reschedule the client by the cost of the item just served. The cost of its next item is not
                // known yet, because a new item may arrive and go first.
                if !connections.queues.is_empty() {
                    *self.0.join(client, cost) = connections;
                }
                return Some(item);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the order in which the items leave. A row is name, client, connection, cost and count.
    fn order(rows: &[(char, u64, u64, u64, usize)]) -> String {
        let mut queue = FairQueue::new();
        for (name, client, connection, cost, count) in rows {
            let id = QueueId::Connection(ClientId::of(*client, *connection));
            (0..*count).for_each(|_| queue.push(id, *cost, *name));
        }
        let order = std::iter::from_fn(|| queue.pop()).collect();
        assert!(queue.is_empty());
        order
    }

    #[test]
    fn connections_of_one_client_alternate() {
        assert_eq!(order(&[('a', 1, 1, 5, 4), ('b', 1, 2, 5, 2)]), "ababaa");
    }

    #[test]
    fn more_connections_gain_nothing_over_another_client() {
        let many = |name, connection| (name, 1, connection, 5, 1);
        let rows = [many('a', 1), many('b', 2), many('c', 3), ('z', 2, 1, 5, 3)];
        assert_eq!(order(&rows), "azbzcz");
    }

    #[test]
    fn settled_items_do_not_end_a_turn() {
        let id = ClientId::of(1, 1);
        for other in [
            QueueId::Connection(ClientId::of(1, 2)),
            QueueId::Connection(ClientId::of(2, 1)),
            QueueId::Urgent(id),
            QueueId::ListStep(id),
        ] {
            let mut queue = FairQueue::new();
            "AAA".chars().for_each(|item| queue.push(QueueId::Connection(id), 1, item));
            "bbbBbb".chars().for_each(|item| queue.push(other, 1, item));
            let mut order = String::new();
            while !queue.is_empty() {
                queue.pop_unsettled(|item| {
                    order.push(item);
                    item.is_uppercase().then_some(item)
                });
            }
            assert_eq!(order, "AbbbBAbbA");
        }
    }

    #[test]
    fn clients_get_equal_cost() {
        assert_eq!(order(&[('L', 1, 1, 30, 2), ('s', 2, 1, 10, 6)]), "ssLsssLs");
        assert_eq!(order(&[('L', 1, 1, 30, 2), ('s', 1, 2, 10, 6)]), "ssLsssLs");
    }
}
