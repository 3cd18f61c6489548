//! Recognises the restart of a peer.

use std::time::Instant;

/// The processes that have spoken for a member, by the random numbers that they drew.
#[derive(Debug, Clone, Default)]
pub(super) struct Processes {
    current: Option<u64>,
    /// Earlier processes, the most recent one last.
    past: Vec<u64>,
    /// The time at which the current process was noticed to have replaced another.
    pub(super) replaced: Option<Instant>,
}

impl Processes {
    /// Number of remembered earlier processes. An old process may still send messages while it
    /// ends, and must not be taken for a new one.
    const PAST_MAX: usize = 8;

    /// Notes the sending process. Returns true if it is a new process that replaces another.
    pub(super) fn has_changed(&mut self, process: u64) -> bool {
        // Zero comes from an older version of kvd, which sends no number.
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
