//! The write window and its rule for late writes, on a paused clock.

use std::cell::Cell;

use futures_util::future::join_all;
use futures_util::poll;
use kvd_api::error::WireError;
use kvd_api::pb::etcdserverpb::request_op::Request as Op;
use kvd_api::pb::etcdserverpb::{RequestOp, TxnRequest};
use kvd_state::error::Error;
use tokio::time::sleep;

use super::*;

mod loads;

const SECOND: Duration = Duration::from_secs(1);

pub(crate) fn put() -> Request {
    Request::Put(Default::default())
}

fn write(request: &Request, bytes: usize, timeout: Option<Duration>) -> Write<'_> {
    let deadline = timeout.map(|timeout| Instant::now() + timeout);
    let client = ClientId::default();
    Write { client, request, bytes, is_heavy: false, deadline, when_late: WhenLate::Refuse }
}

pub(crate) async fn enter(
    window: &Arc<WriteWindow>,
    request: &Request,
    bytes: usize,
    timeout: Option<Duration>,
) -> Result<WritePermit> {
    window.enter(write(request, bytes, timeout), 7 * SECOND, SECOND / 2).await
}

/// Returns a window through which rounds of 100 writes have passed, with these latencies in milliseconds.
async fn window_after(latencies: &[u64]) -> Arc<WriteWindow> {
    let window = WriteWindow::new();
    let request = put();
    for millis in latencies {
        let permits = join_all((0..100).map(|_| enter(&window, &request, 1, None))).await;
        sleep(Duration::from_millis(*millis)).await;
        permits.into_iter().for_each(|permit| permit.unwrap().finish());
    }
    window
}

/// Makes `write` wait, and returns true if it is then refused.
async fn is_refused(window: &Arc<WriteWindow>, write: Write<'_>) -> bool {
    window.semaphore.resize(0);
    let mut entry = Box::pin(window.enter(write, 7 * SECOND, SECOND));
    assert!(poll!(&mut entry).is_pending());
    window.semaphore.resize(WINDOW_MIN);
    matches!(entry.await, Err(Error::Wire(WireError::NoMemory)))
}

#[tokio::test(start_paused = true)]
async fn only_a_late_write_that_adds_data_is_refused() {
    let txn = |op| {
        let failure = vec![RequestOp { request: Some(op) }];
        Request::Txn(TxnRequest { failure, ..TxnRequest::default() })
    };
    let window = window_after(&[1000; 5]).await;
    let short = Some(SECOND / 2);
    assert!(!is_refused(&window, write(&put(), 1, short)).await, "nothing is in flight");
    let _in_flight = window.semaphore.force(1);
    for (request, timeout, expected) in [
        (put(), short, true),
        (txn(Op::RequestPut(Default::default())), short, true),
        (Request::LeaseGrant(Default::default()), short, true),
        (put(), Some(3 * SECOND), false),
        (put(), None, false),
        (txn(Op::RequestDeleteRange(Default::default())), short, false),
        (Request::DeleteRange(Default::default()), short, false),
        (Request::LeaseRevoke(Default::default()), short, false),
        (Request::Authenticate(Default::default()), short, false),
    ] {
        assert_eq!(is_refused(&window, write(&request, 1, timeout)).await, expected, "{request:?}");
    }
    let request = put();
    let of_lock = Write { when_late: WhenLate::Proceed, ..write(&request, 1, short) };
    assert!(!is_refused(&window, of_lock).await);
    let _not_polled = QueuedWrite::new(&window.queued[0]);
    assert!(enter(&window, &request, 1, short).await.is_ok(), "it did not wait");
}

#[tokio::test(start_paused = true)]
async fn neither_a_stall_nor_a_past_slow_period_makes_a_write_late() {
    for latencies in [&[5000][..], &[10, 10, 10, 10, 5000], &[5000, 5000, 5000, 5000, 10]] {
        let window = window_after(latencies).await;
        let _in_flight = window.semaphore.force(1);
        assert!(!is_refused(&window, write(&put(), 1, Some(SECOND / 10))).await, "{latencies:?}");
    }
}

#[tokio::test]
async fn a_new_write_lets_a_woken_write_go_first() {
    let window = WriteWindow::new();
    let request = put();
    window.semaphore.resize(0);
    let [mut older, mut newer] = [(); 2].map(|()| Box::pin(enter(&window, &request, 1, None)));
    assert!(poll!(&mut older).is_pending());
    window.semaphore.resize(WINDOW_MIN);
    assert!(poll!(&mut newer).is_pending());
    assert!(poll!(older).is_ready() && poll!(newer).is_ready());
}

#[tokio::test(start_paused = true)]
async fn a_full_window_follows_a_disk_that_turns_slow_and_quick_again() {
    let window = WriteWindow::new();
    let [sync_millis, in_flight, peak] = [1, 0, 0].map(Cell::new);
    let flood = join_all((0..200).map(async |_| {
        while let Ok(permit) = enter(&window, &put(), 100_000, None).await {
            in_flight.set(in_flight.get() + 1);
            peak.set(peak.get().max(in_flight.get()));
            sleep(Duration::from_millis(sync_millis.get())).await;
            in_flight.set(in_flight.get() - 1);
            permit.finish();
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
