//! Batches wake-ups: one per thread instead of one per task.
//!
//! Waking a task on another thread's runtime takes a lock. If that runtime is single-threaded, like those
//! that serve clients, it also takes a system call. One log entry may complete many calls, and one change may
//! notify many watchers, on only a few threads. So each such thread has a *lane*: one task that is woken once
//! per batch and then wakes the other tasks, which is cheap on the same thread.

use std::cell::RefCell;
use std::sync::Arc;
use std::task::Waker;
use std::thread::LocalKey;

use parking_lot::Mutex;
use tokio::runtime::{Handle, Id, RuntimeFlavor};
use tokio::sync::Notify;

/// A notification for one task, such as a waker or the result of a write.
pub trait Parcel: Send + 'static {
    /// Delivers the notification and wakes its task.
    fn arrive(self);
}

impl Parcel for Waker {
    fn arrive(self) {
        self.wake();
    }
}

/// The type of a thread-local that caches the thread's `Lane` and the ID of its Tokio runtime. Declare one
/// for each notification type, initially `None`.
pub type OfThread<T> = RefCell<Option<(Id, Arc<Lane<T>>)>>;

/// Delivers notifications to the tasks of one thread, with a single cross-thread wake-up for each batch.
#[derive(Debug)]
pub struct Lane<T> {
    /// The undelivered notifications, or `None` once the thread's runtime has shut down.
    waiting: Mutex<Option<Vec<T>>>,
    wake: Notify,
}

impl<T: Parcel> Lane<T> {
    /// Returns this thread's notification queue, creating it on first use. Returns `None` unless the thread
    /// runs a single-threaded Tokio runtime.
    pub fn of_this_thread(lane: &'static LocalKey<OfThread<T>>) -> Option<Arc<Lane<T>>> {
        let runtime = Handle::try_current().ok()?;
        if runtime.runtime_flavor() != RuntimeFlavor::CurrentThread {
            return None;
        }
        lane.with_borrow_mut(|current| {
            if let Some((id, lane)) = current
                && *id == runtime.id()
            {
                return Some(Arc::clone(lane));
            }
            let lane =
                Arc::new(Lane { waiting: Mutex::new(Some(Vec::new())), wake: Notify::new() });
            let end = End(Arc::clone(&lane));
            runtime.spawn(async move { end.0.run().await });
            *current = Some((runtime.id(), Arc::clone(&lane)));
            Some(lane)
        })
    }

    /// Queues a batch for the lane's thread. If its runtime has shut down, the calling thread delivers the
    /// batch.
    fn deliver(&self, batch: Vec<T>) {
        let mut waiting = self.waiting.lock();
        match &mut *waiting {
            Some(waiting) if waiting.is_empty() => *waiting = batch,
            Some(waiting) => waiting.extend(batch),
            None => {
                drop(waiting);
                return arrive(batch);
            }
        }
        drop(waiting);
        self.wake.notify_one();
    }

    async fn run(&self) {
        loop {
            self.wake.notified().await;
            let batch = self.waiting.lock().as_mut().map(std::mem::take);
            arrive(batch.unwrap_or_default());
        }
    }
}

fn arrive<T: Parcel>(batch: Vec<T>) {
    batch.into_iter().for_each(Parcel::arrive);
}

/// A guard that closes a thread's notification queue and delivers what is left in it. It is dropped when the
/// thread's runtime shuts down.
struct End<T: Parcel>(Arc<Lane<T>>);

impl<T: Parcel> Drop for End<T> {
    fn drop(&mut self) {
        let left = self.0.waiting.lock().take();
        arrive(left.unwrap_or_default());
    }
}

/// Notifications grouped by the thread that receives them. They are sent when this is dropped.
#[derive(Debug)]
pub struct ParcelBatch<T: Parcel> {
    batches: Vec<(Arc<Lane<T>>, Vec<T>)>,
}

impl<T: Parcel> Default for ParcelBatch<T> {
    fn default() -> ParcelBatch<T> {
        ParcelBatch { batches: Vec::new() }
    }
}

impl<T: Parcel> ParcelBatch<T> {
    /// Adds a notification for a task on the thread that `lane` serves. If `lane` is `None`, delivers it at
    /// once.
    pub fn add(&mut self, lane: Option<Arc<Lane<T>>>, parcel: T) {
        let Some(lane) = lane else {
            return parcel.arrive();
        };
        match self.batches.iter_mut().find(|(other, _)| Arc::ptr_eq(other, &lane)) {
            Some((_, batch)) => batch.push(parcel),
            None => self.batches.push((lane, vec![parcel])),
        }
    }
}

impl<T: Parcel> Drop for ParcelBatch<T> {
    fn drop(&mut self) {
        for (lane, batch) in self.batches.drain(..) {
            if batch.len() == 1 {
                // Deliver a single notification directly, because batching it would save no wake-up.
                arrive(batch);
            } else {
                lane.deliver(batch);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    struct Letter(oneshot::Sender<()>);

    impl Parcel for Letter {
        fn arrive(self) {
            self.0.send(()).expect("the receiver waits");
        }
    }

    thread_local! {
        static LANE: OfThread<Letter> = const { RefCell::new(None) };
    }

    fn lane() -> Option<Arc<Lane<Letter>>> {
        Lane::of_this_thread(&LANE)
    }

    fn runtime() -> tokio::runtime::Runtime {
        tokio::runtime::Builder::new_current_thread().build().expect("a runtime")
    }

    fn letters(count: usize) -> (Vec<Letter>, Vec<oneshot::Receiver<()>>) {
        (0..count)
            .map(|_| oneshot::channel())
            .map(|(sender, receiver)| (Letter(sender), receiver))
            .unzip()
    }

    #[test]
    fn parcels_arrive_from_another_thread() {
        runtime().block_on(async {
            let own_lane = lane().expect("a lane");
            assert!(Arc::ptr_eq(&own_lane, &lane().expect("a lane")));
            let (sent, received) = letters(100);
            let sending = std::thread::spawn(move || {
                // Groups of one, two and more.
                let mut batches = ParcelBatch::default();
                for (number, letter) in sent.into_iter().enumerate() {
                    batches.add(Some(Arc::clone(&own_lane)), letter);
                    if number < 10 || number % 7 == 0 {
                        batches = ParcelBatch::default();
                    }
                }
            });
            for letter in received {
                letter.await.expect("a letter");
            }
            sending.join().expect("the thread ends well");
        });
    }

    #[test]
    fn parcels_arrive_when_the_runtime_has_ended() {
        let first = runtime();
        let own_lane = first.block_on(async { lane().expect("a lane") });
        let (sent, mut before) = letters(2);
        own_lane.deliver(sent);
        drop(first);
        let (sent, mut after) = letters(2);
        own_lane.deliver(sent);
        for letter in before.iter_mut().chain(&mut after) {
            assert!(letter.try_recv().is_ok());
        }
        // The next runtime on this thread has its own lane.
        let other = runtime().block_on(async { lane().expect("a lane") });
        assert!(!Arc::ptr_eq(&own_lane, &other));
    }

    #[test]
    fn parcels_without_a_lane_arrive_at_once() {
        assert!(lane().is_none(), "no runtime, no lane");
        let (sent, mut received) = letters(3);
        let mut batches = ParcelBatch::default();
        for letter in sent {
            batches.add(None, letter);
        }
        assert!(received.iter_mut().all(|it| it.try_recv().is_ok()));
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_runtime_of_many_threads_has_no_lane() {
        assert!(tokio::spawn(async { lane().is_none() }).await.expect("the task"));
    }
}
