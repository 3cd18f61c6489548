//! Recognises the restart of a peer.

use std::time::Instant;

/// The process IDs seen from one member. Each process draws a random ID at startup.
#[derive(Debug, Clone, Default)]
pub(super) struct Processes {
    current: Option<u64>,
    /// The IDs of the peer's earlier processes, the most recent one last.
    past: Vec<u64>,
    /// When this member last noticed that the peer had restarted.
    pub(super) replaced: Option<Instant>,
}

impl Processes {
    /// Number of earlier process IDs that are remembered. An old process may still send messages while it
    /// exits, and must not be mistaken for a new one.
    const PAST_MAX: usize = 8;

    /// Records the process ID of a message. Returns true if it shows that the peer has restarted.
    pub(super) fn has_changed(&mut self, process: u64) -> bool {
        // Zero comes from an older version of kvd, which sends no process ID.
        if process == 0 || self.current == Some(process) || self.past.contains(&process) {
            return false;
        }
        let Some(before) = self.current.replace(process) else {
            return false;
        };
        if self.past.len() >= Self::PAST_MAX {
            self.past.remove(0);
        }
        self.past.push(before);
        self.replaced = Some(Instant::now());
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_process_is_noticed_once_and_the_old_one_is_ignored() {
        let mut processes = Processes::default();
        assert!(!processes.has_changed(0));
        assert!(!processes.has_changed(7), "the first is no change");
        assert!(!processes.has_changed(7));
        assert!(processes.has_changed(8));
        assert!(!processes.has_changed(7), "it is about to end");
        assert!(!processes.has_changed(8));
        for process in 9..40 {
            assert!(processes.has_changed(process));
        }
    }
}
