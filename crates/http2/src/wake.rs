//! Wakes a connection and tells it which of its streams can go on.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Wake, Waker};

use parking_lot::Mutex;

/// The streams that were woken since the connection last looked.
#[derive(Debug)]
pub(crate) struct Woken {
    state: Mutex<WakeList>,
}

#[derive(Debug)]
struct WakeList {
    places: Vec<u32>,
    /// The task of the connection.
    task: Waker,
    /// False while the task runs, because it will check again.
    is_asleep: bool,
}

impl Default for Woken {
    fn default() -> Woken {
        Woken {
            state: Mutex::new(WakeList {
                places: Vec::new(),
                task: Waker::noop().clone(),
                is_asleep: false,
            }),
        }
    }
}

impl Woken {
    /// Moves the places of woken streams to `places`. Until [`sleep`](Woken::sleep) the task need not be
    /// woken.
    pub(crate) fn take(&self, places: &mut Vec<u32>) {
        let mut state = self.state.lock();
        state.is_asleep = false;
        places.append(&mut state.places);
    }

    /// Has `task` woken with the next stream. Returns false if one was woken already.
    pub(crate) fn sleep(&self, task: &Waker) -> bool {
        let mut state = self.state.lock();
        if !state.task.will_wake(task) {
            state.task = task.clone();
        }
        state.is_asleep = state.places.is_empty();
        state.is_asleep
    }
}

/// Wakes the connection for the stream in one place.
#[derive(Debug)]
pub(crate) struct Bell {
    place: u32,
    is_rung: AtomicBool,
    woken: Arc<Woken>,
}

impl Bell {
    pub(crate) fn new(place: u32, woken: Arc<Woken>) -> Arc<Bell> {
        Arc::new(Bell { place, is_rung: AtomicBool::new(false), woken })
    }

    /// Makes the next wake count. Called before the stream is polled.
    pub(crate) fn reset(&self) {
        self.is_rung.store(false, Ordering::SeqCst);
    }
}

impl Wake for Bell {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if self.is_rung.swap(true, Ordering::SeqCst) {
            return;
        }
        let mut state = self.woken.state.lock();
        state.places.push(self.place);
        if std::mem::take(&mut state.is_asleep) {
            let task = state.task.clone();
            drop(state); // the task needs it at once
            task.wake();
        }
    }
}
