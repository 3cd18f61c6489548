//! Wakes a connection's task and tells it which streams to poll, so that it need not poll them all.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Wake, Waker};

use parking_lot::Mutex;

/// The streams that were woken since the connection last checked, as indexes into its stream table.
#[derive(Debug)]
pub(crate) struct WakeQueue {
    state: Mutex<WakeQueueState>,
}

#[derive(Debug)]
struct WakeQueueState {
    slots: Vec<u32>,
    /// The waker of the connection's task.
    task: Waker,
    /// True while the connection's task waits to be woken. A running task needs no wake-up, because it checks
    /// for woken streams before it sleeps.
    is_asleep: bool,
}

impl Default for WakeQueue {
    fn default() -> WakeQueue {
        WakeQueue {
            state: Mutex::new(WakeQueueState {
                slots: Vec::new(),
                task: Waker::noop().clone(),
                is_asleep: false,
            }),
        }
    }
}

impl WakeQueue {
    /// Moves the indexes of the woken streams into `slots`, and marks the connection's task as running.
    pub(crate) fn take_woken_slots(&self, slots: &mut Vec<u32>) {
        let mut state = self.state.lock();
        state.is_asleep = false;
        slots.append(&mut state.slots);
    }

    /// Arranges for `task` to be woken when any stream is woken. Returns false if a woken stream is already
    /// waiting.
    pub(crate) fn try_register_idle_waker(&self, task: &Waker) -> bool {
        let mut state = self.state.lock();
        if !state.task.will_wake(task) {
            state.task = task.clone();
        }
        state.is_asleep = state.slots.is_empty();
        state.is_asleep
    }
}

/// The waker of one slot in a connection's stream table. It adds the slot to the [`WakeQueue`] at most once
/// between two polls.
#[derive(Debug)]
pub(crate) struct SlotWaker {
    slot: u32,
    is_woken: AtomicBool,
    wake_queue: Arc<WakeQueue>,
}

impl SlotWaker {
    pub(crate) fn new(slot: u32, wake_queue: Arc<WakeQueue>) -> Arc<SlotWaker> {
        Arc::new(SlotWaker { slot, is_woken: AtomicBool::new(false), wake_queue })
    }

    /// Rearms the waker. Call this before polling the stream, or a wake-up during the poll would be lost.
    pub(crate) fn rearm(&self) {
        // Unlike a store, a swap acquires the writes of a thread that found the flag already set.
        self.is_woken.swap(false, Ordering::SeqCst);
    }
}

impl Wake for SlotWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if self.is_woken.swap(true, Ordering::SeqCst) {
            return;
        }
        let mut state = self.wake_queue.state.lock();
        state.slots.push(self.slot);
        if std::mem::take(&mut state.is_asleep) {
            let task = state.task.clone();
            drop(state); // The woken task will take this lock.
            task.wake();
        }
    }
}
