//! The write window beside slow disks, stalls and surges, on a paused clock.

use std::cell::Cell;

use futures_util::future::join_all;
use futures_util::poll;
use kvd_api::pb::etcdserverpb::{DeleteRangeRequest, LeaseGrantRequest, PutRequest};
use tokio::time::sleep;

use super::*;
use crate::admission::ceiling::IS_CPU_BUSY;

const SECOND: Duration = Duration::from_secs(1);

fn put(key: &'static str) -> Request {
    Request::Put(PutRequest { key: key.into(), ..PutRequest::default() })
}

async fn enter<'a>(
    window: &'a WriteWindow,
    request: &Request,
    bytes: usize,
    timeout: Option<Duration>,
) -> Result<(Permit, RoundTrip<'a>)> {
    let deadline = timeout.map(|timeout| Instant::now() + timeout);
    let write = Write { client: ClientId::default(), request, bytes, is_heavy: false, deadline };
    window.enter(write, 7 * SECOND, SECOND / 2).await
}

#[tokio::test(start_paused = true)]
async fn a_late_write_is_passed_and_never_undoes_the_newer_one() {
    let delete_all =
        || Request::DeleteRange(DeleteRangeRequest { range_end: "z".into(), ..Default::default() });
    let grant = |id| Request::LeaseGrant(LeaseGrantRequest { id, ttl: 60 });
    let in_order = &["older", "newer"][..];
    // The second column is the timeout in seconds. The fourth is how long the backlog persists after a stall.
    for (older, timeout, newer, backlog, expected) in [
        (put("a"), Some(6), put("b"), SECOND, &["newer", "older"][..]),
        (put("a"), Some(6), put("a"), SECOND, &["newer"]),
        (put("a"), Some(6), delete_all(), SECOND, &["newer"]),
        (put("a"), Some(6), grant(1), SECOND, &["newer", "older"]),
        (grant(0), Some(6), put("a"), SECOND, &["newer", "older"]),
        (grant(1), Some(6), put("a"), SECOND, in_order),
        (delete_all(), Some(6), put("a"), SECOND, in_order),
        (put("a"), Some(6), put("a"), SECOND / 10, in_order),
        (put("a"), Some(20), put("a"), SECOND, in_order),
        (put("a"), None, put("a"), SECOND, in_order),
    ] {
        let window = WriteWindow::new();
        window.semaphore.resize(0);
        let order = Mutex::new(Vec::new());
        let send = async |name, request, timeout| {
            if enter(&window, &request, 1, timeout).await.is_ok() {
                order.lock().push(name);
            }
        };
        tokio::join!(
            biased;
            async {
                let deadline = Some(Instant::now() + 5 * SECOND);
                let client = ClientId::default();
                let _permit = window.semaphore.acquire_with_deadline(client, 1, 1, deadline).await;
                sleep(backlog).await;
            },
            send("older", older, timeout.map(Duration::from_secs)),
            send("newer", newer, None),
            async {
                sleep(4 * SECOND).await;
                window.semaphore.resize(1);
            }
        );
        assert_eq!(*order.lock(), expected);
    }
}

#[tokio::test]
async fn a_new_write_lets_a_woken_write_go_first() {
    let window = WriteWindow::new();
    let request = put("a");
    window.semaphore.resize(0);
    let [mut older, mut newer] = [(); 2].map(|()| Box::pin(enter(&window, &request, 1, None)));
    assert!(poll!(&mut older).is_pending());
    window.semaphore.resize(WINDOW_MIN);
    assert!(poll!(&mut newer).is_pending());
    assert!(poll!(older).is_ready() && poll!(newer).is_ready());
}

/// Offers a busy member 10,000 writes in 20 s. Returns how many are answered within 5 s.
async fn count_timely_writes(time_per_write: Duration, latency: Duration) -> usize {
    IS_CPU_BUSY.store(true, Ordering::Relaxed);
    let window = WriteWindow::new();
    let idle_at = Cell::new(Instant::now());
    let writes = (0..10_000).map(async |number| {
        sleep(Duration::from_millis(2 * number)).await;
        let write = async {
            let (_permit, mut round_trip) =
                enter(&window, &put("a"), 10_000, Some(5 * SECOND)).await.unwrap();
            idle_at.set(idle_at.get().max(Instant::now()) + time_per_write);
            tokio::time::sleep_until(idle_at.get() + latency).await;
            round_trip.has_succeeded = true;
        };
        timeout(5 * SECOND, write).await
    });
    join_all(writes).await.into_iter().flatten().count()
}

#[tokio::test(start_paused = true)]
async fn at_three_times_the_capacity_most_of_it_is_used_in_time() {
    let timely = count_timely_writes(Duration::from_millis(6), SECOND / 10).await;
    assert!(timely > 3000, "only {timely} writes were answered in time");
}

#[tokio::test(start_paused = true)]
async fn a_cluster_that_is_only_slow_answers_every_write() {
    assert_eq!(count_timely_writes(Duration::ZERO, 3 * SECOND / 2).await, 10_000);
}

#[tokio::test(start_paused = true)]
async fn a_full_window_follows_a_disk_that_turns_slow_and_quick_again() {
    let window = WriteWindow::new();
    let [sync_millis, in_flight, peak] = [1, 0, 0].map(Cell::new);
    let flood = join_all((0..200).map(async |_| {
        while let Ok(_permit) = enter(&window, &put("a"), 100_000, None).await {
            in_flight.set(in_flight.get() + 1);
            peak.set(peak.get().max(in_flight.get()));
            sleep(Duration::from_millis(sync_millis.get())).await;
            in_flight.set(in_flight.get() - 1);
        }
        panic!("a proposal was refused");
    }));
    let phases = async {
        for (millis, proposals) in [(5, 11), (50, 100), (5, 11)] {
            sync_millis.set(millis);
            sleep(Duration::from_secs(2)).await;
            peak.set(0);
            sleep(Duration::from_millis(200)).await;
            assert_eq!(peak.get(), proposals);
        }
    };
    tokio::select! {
        _ = flood => {}
        () = phases => {}
    }
}
