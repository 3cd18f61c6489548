//! A node as a listing shows it: its objects, their size and their time.

use crate::node::Node;

/// Seconds by which the clock of the store may differ from those of the members.
const CLOCKS_DIFFER: i64 = 3600;

/// A node with the objects that a listing had of it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stored {
    /// The node.
    pub node: Node,
    /// The size of its objects in bytes.
    pub bytes: u64,
    /// The time of its newest object by the clock of the store, in seconds since 1970.
    pub written: i64,
    /// The number of each object, and true for the last one.
    pub(crate) pieces: Vec<(u32, bool)>,
}

impl Stored {
    /// The time of its last revision, in seconds since 1970, or a later one if the clock was ahead.
    pub(crate) fn seconds(&self) -> i64 {
        match self.node.seconds > self.written + CLOCKS_DIFFER {
            true => self.written,
            false => self.node.seconds,
        }
    }

    /// Returns true if no object is missing.
    pub fn is_whole(&self) -> bool {
        let numbers = self.pieces.iter().enumerate();
        let is_complete = numbers
            .clone()
            .all(|(at, (number, _))| at == *number as usize);
        is_complete && self.pieces.last().is_some_and(|(_, is_last)| *is_last)
    }

    /// Returns the names of its objects.
    pub(crate) fn pieces(&self) -> Vec<String> {
        let pieces = self.pieces.iter();
        let name = |(number, is_last): &(u32, bool)| self.node.piece(*number, *is_last);
        pieces.map(name).collect()
    }
}
