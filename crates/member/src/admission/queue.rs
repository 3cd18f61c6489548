//! A weighted fair queue of two levels: clients, and the connections of each.
//!
//! Each level has a virtual clock that counts cost. An item is due when its cost has passed after the item
//! before it in its line, and the item that is due first leaves first. So lines get equal cost over time, and
//! a line that was empty does not wait for the backlog of others.
//!
//! Source: Golestani, "A self-clocked fair queueing scheme for broadband applications", 1994.

use std::collections::{BTreeMap, HashMap, VecDeque};

use super::ClientId;

/// Lines that take turns. None of them is empty.
#[derive(Default)]
struct Level<L> {
    now: u64,
    /// Keeps lines with the same time in the order of their arrival.
    serial: u64,
    /// The names of the lines, by their due times.
    schedule: BTreeMap<(u64, u64), u64>,
    lines: HashMap<u64, L>,
}

impl<L: Default> Level<L> {
    /// Returns the line for a new item of this `cost`.
    fn join(&mut self, name: u64, cost: u64) -> &mut L {
        if !self.lines.contains_key(&name) {
            self.serial += 1;
            self.schedule.insert((self.now + cost, self.serial), name);
        }
        self.lines.entry(name).or_default()
    }

    /// Takes out the line that is due first, with its name.
    fn pop(&mut self) -> Option<(u64, L)> {
        let ((due, _), name) = self.schedule.pop_first()?;
        self.now = due;
        self.lines.remove_entry(&name)
    }
}

/// The items with their costs, by client and connection.
pub(super) struct FairQueue<T>(Level<Level<VecDeque<(u64, T)>>>);

impl<T> FairQueue<T> {
    pub(super) fn new() -> Self {
        FairQueue(Level::default())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.lines.is_empty()
    }

    /// Returns the number of items of a connection.
    pub(super) fn length(&self, id: ClientId) -> usize {
        let connections = self.0.lines.get(&id.client);
        let line = connections.and_then(|level| level.lines.get(&id.connection));
        line.map_or(0, VecDeque::len)
    }

    pub(super) fn push(&mut self, id: ClientId, cost: u64, item: T) {
        let line = self.0.join(id.client, cost).join(id.connection, cost);
        line.push_back((cost, item));
    }

    pub(super) fn pop(&mut self) -> Option<T> {
        let (client, mut connections) = self.0.pop()?;
        let (connection, mut line) = connections.pop()?;
        let (cost, item) = line.pop_front()?;
        if let Some(&(next_cost, _)) = line.front() {
            *connections.join(connection, next_cost) = line;
        }
        // A client pays afterwards, because its next item may change until its turn.
        if !connections.lines.is_empty() {
            *self.0.join(client, cost) = connections;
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
