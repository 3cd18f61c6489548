//! A weighted fair queue of two levels: clients, and the connections of each.
//!
//! Each level has a virtual clock that counts cost. An item is due when its cost has passed after the item
//! before it in its line, and the item that is due first leaves first. So lines get equal cost over time, and
//! a line that was empty does not wait for the backlog of others.
//!
//! Source: Golestani, "A self-clocked fair queueing scheme for broadband applications", 1994.

use std::collections::{BTreeMap, HashMap};

use super::ClientId;

/// Items in the order of their due times.
struct Schedule<T> {
    now: u64,
    /// Keeps items with the same time in the order of their arrival.
    serial: u64,
    items: BTreeMap<(u64, u64), T>,
}

impl<T> Default for Schedule<T> {
    fn default() -> Self {
        Schedule {
            now: 0,
            serial: 0,
            items: BTreeMap::new(),
        }
    }
}

impl<T> Schedule<T> {
    fn insert(&mut self, due: u64, item: T) {
        self.serial += 1;
        self.items.insert((due, self.serial), item);
    }

    fn pop(&mut self) -> Option<T> {
        let ((due, _), item) = self.items.pop_first()?;
        self.now = due;
        Some(item)
    }
}

/// The waiting items of one connection.
struct Line {
    last_due: u64,
    length: usize,
}

/// The waiting items of one client, each with its connection and its cost.
struct Backlog<T> {
    items: Schedule<(u64, u64, T)>,
    lines: HashMap<u64, Line>,
}

/// The queue.
pub(super) struct FairQueue<T> {
    clients: Schedule<u64>,
    backlogs: HashMap<u64, Backlog<T>>,
}

impl<T> FairQueue<T> {
    pub(super) fn new() -> Self {
        FairQueue {
            clients: Schedule::default(),
            backlogs: HashMap::new(),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.backlogs.is_empty()
    }

    /// Returns the number of items of a connection.
    pub(super) fn length(&self, id: ClientId) -> usize {
        let backlog = self.backlogs.get(&id.client);
        let line = backlog.and_then(|backlog| backlog.lines.get(&id.connection));
        line.map_or(0, |line| line.length)
    }

    pub(super) fn push(&mut self, id: ClientId, cost: u64, item: T) {
        let backlog = self.backlogs.entry(id.client).or_insert_with(|| {
            self.clients.insert(self.clients.now + cost, id.client);
            Backlog {
                items: Schedule::default(),
                lines: HashMap::new(),
            }
        });
        let line = backlog.lines.entry(id.connection).or_insert(Line {
            last_due: backlog.items.now,
            length: 0,
        });
        line.last_due += cost;
        line.length += 1;
        (backlog.items).insert(line.last_due, (id.connection, cost, item));
    }

    pub(super) fn pop(&mut self) -> Option<T> {
        let client = self.clients.pop()?;
        let backlog = self.backlogs.get_mut(&client)?;
        let (connection, cost, item) = backlog.items.pop()?;
        match backlog.lines.get_mut(&connection) {
            Some(line) if line.length > 1 => line.length -= 1,
            _ => drop(backlog.lines.remove(&connection)),
        }
        // A client pays afterwards, because its next item may change until its turn.
        if backlog.lines.is_empty() {
            drop(self.backlogs.remove(&client))
        } else {
            self.clients.insert(self.clients.now + cost, client)
        }
        Some(item)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the order in which the items leave. A row is name, client, connection, cost and count.
    fn order(rows: &[(char, u64, u64, u64, usize)]) -> String {
        let mut queue = FairQueue::new();
        for (name, client, connection, cost, count) in rows {
            (0..*count).for_each(|_| queue.push(ClientId::of(*client, *connection), *cost, *name));
        }
        let order = std::iter::from_fn(|| queue.pop()).collect();
        assert!(queue.is_empty());
        order
    }

    #[test]
    fn connections_of_one_client_take_turns() {
        assert_eq!(order(&[('a', 1, 1, 5, 4), ('b', 1, 2, 5, 2)]), "ababaa");
    }

    #[test]
    fn more_connections_gain_nothing_over_another_client() {
        let many = |name, connection| (name, 1, connection, 5, 1);
        let rows = [many('a', 1), many('b', 2), many('c', 3), ('z', 2, 1, 5, 3)];
        assert_eq!(order(&rows), "azbzcz");
    }

    #[test]
    fn turns_are_equal_in_cost() {
        assert_eq!(order(&[('L', 1, 1, 30, 2), ('s', 2, 1, 10, 6)]), "ssLsssLs");
        assert_eq!(order(&[('L', 1, 1, 30, 2), ('s', 1, 2, 10, 6)]), "ssLsssLs");
    }
}
