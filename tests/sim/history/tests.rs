//! Small histories, each with one flaw that the rules must reject.

use kvd_api::pb::etcdserverpb::compare::TargetUnion;
use kvd_api::pb::etcdserverpb::request_op::Request;
use kvd_api::pb::etcdserverpb::{
    Compare, DeleteRangeRequest, RangeRequest, RequestOp, ResponseHeader, TxnRequest,
};
use kvd_api::pb::mvccpb::{Event, KeyValue};
use kvd_api::wire::WatchResponse;
use kvd_tests::requests;
use prost::Message;

use super::History;
use super::check::{Call, check};
use super::model::{Change, Response};

const A: &str = "shared/a";
const B: &str = "shared/b";
const DONE: Response = Response::Put { previous: None };

fn pair(key: &'static str, value: &'static str, revisions: [i64; 2], version: i64) -> KeyValue {
    let [create_revision, mod_revision] = revisions;
    KeyValue {
        key: key.into(),
        value: value.into(),
        create_revision,
        mod_revision,
        version,
        lease: 0,
    }
}

fn put(key: &str, value: &str) -> Request {
    Request::RequestPut(requests::put(key, value))
}

fn list(options: RangeRequest) -> Request {
    Request::RequestRange(RangeRequest { key: A.into(), range_end: "shared0".into(), ..options })
}

fn listed(pairs: &[KeyValue]) -> Response {
    Response::Range { pairs: pairs.to_vec(), count: pairs.len() as i64, more: false }
}

/// Returns a transaction that puts `value` under both keys if `A` was last written at `revision`.
fn put_both_if(revision: i64, value: &str) -> Request {
    let target_union = Some(TargetUnion::ModRevision(revision));
    Request::RequestTxn(TxnRequest {
        compare: vec![Compare { key: A.into(), target_union, ..Compare::default() }],
        success: [A, B].map(|key| RequestOp { request: Some(put(key, value)) }).into(),
        failure: Vec::new(),
    })
}

fn call(request: Request, known_revision: i64, outcome: Option<(i64, Response)>) -> Call {
    Call { request, known_revision, outcome }
}

/// A correct history, which each test then changes.
struct Example {
    calls: Vec<Call>,
    revisions: Vec<Vec<Change>>,
}

impl Example {
    /// A put gets revision 2, a transaction 3, and a delete without a response 4.
    fn new() -> Example {
        let both = Response::Txn { succeeded: true, responses: vec![DONE; 2] };
        let delete = DeleteRangeRequest { key: B.into(), ..DeleteRangeRequest::default() };
        Example {
            calls: vec![
                call(put(A, "1"), 1, Some((2, DONE))),
                call(put_both_if(2, "2"), 2, Some((3, both))),
                call(Request::RequestDeleteRange(delete), 3, None),
                call(put(B, "never applied"), 3, None),
            ],
            revisions: vec![
                at_2().map(Change::Put).into(),
                at_3().map(Change::Put).into(),
                vec![Change::Delete(B.into())],
            ],
        }
    }

    fn with(mut self, request: Request, known_revision: i64, outcome: (i64, Response)) -> Example {
        self.calls.push(call(request, known_revision, Some(outcome)));
        self
    }

    #[track_caller]
    fn assert_rejected(&self, reason: &str) {
        let error = check(&self.calls, &self.revisions).expect_err("the history is wrong");
        assert!(error.root_cause().to_string().contains(reason), "{error:#}");
    }
}

fn at_2() -> [KeyValue; 1] {
    [pair(A, "1", [2, 2], 1)]
}

fn at_3() -> [KeyValue; 2] {
    [pair(A, "2", [2, 3], 2), pair(B, "2", [3, 3], 1)]
}

#[test]
fn a_correct_history_passes() {
    let first = Response::Range { pairs: at_3()[..1].to_vec(), count: 2, more: true };
    let example = Example::new()
        .with(list(RangeRequest::default()), 2, (3, listed(&at_3())))
        .with(list(RangeRequest { limit: 1, ..Default::default() }), 3, (3, first))
        .with(list(RangeRequest { revision: 2, ..Default::default() }), 4, (4, listed(&at_2())))
        .with(list(RangeRequest { serializable: true, ..Default::default() }), 4, (1, listed(&[])))
        .with(put_both_if(2, "3"), 4, (4, Response::Txn { succeeded: false, responses: vec![] }));
    check(&example.calls, &example.revisions).unwrap();
}

#[test]
fn a_list_must_equal_the_state_at_its_revision() {
    let [new_a, new_b] = at_3();
    let [old_a] = at_2();
    let wrong_version = KeyValue { version: 1, ..new_a.clone() };
    for pairs in [vec![old_a, new_b.clone()], vec![new_a], vec![wrong_version, new_b]] {
        for revision in [0, 3] {
            let request = list(RangeRequest { revision, serializable: true, ..Default::default() });
            let example = Example::new().with(request, 1, (3, listed(&pairs)));
            example.assert_rejected("differs from the state");
        }
    }
}

#[test]
fn a_read_must_not_go_back_in_time() {
    let example = Example::new().with(list(RangeRequest::default()), 3, (2, listed(&at_2())));
    example.assert_rejected("a stale read");
}

#[test]
fn a_transaction_may_be_stale_only_if_all_its_ranges_are_serializable() {
    let with_other_branch = |serializable| {
        let branch = |serializable| {
            let request = Some(list(RangeRequest { serializable, ..Default::default() }));
            vec![RequestOp { request }]
        };
        let txn =
            TxnRequest { compare: vec![], success: branch(true), failure: branch(serializable) };
        let response = Response::Txn { succeeded: true, responses: vec![listed(&at_2())] };
        Example::new().with(Request::RequestTxn(txn), 3, (2, response))
    };
    let example = with_other_branch(true);
    check(&example.calls, &example.revisions).unwrap();
    with_other_branch(false).assert_rejected("a stale read");
}

#[test]
fn a_write_must_not_go_back_in_time() {
    for (number, revision) in [(1, 3), (2, 4)] {
        let mut example = Example::new();
        example.calls[number].known_revision = revision;
        example.assert_rejected("from its past");
    }
}

#[test]
fn a_transaction_must_take_the_branch_that_the_state_selects() {
    let refusal = Response::Txn { succeeded: false, responses: Vec::new() };
    Example::new()
        .with(put_both_if(3, "3"), 3, (3, refusal))
        .assert_rejected("differs from the state");
    let mut example = Example::new();
    example.calls[1].request = put_both_if(1, "2");
    example.assert_rejected("differs from the state");
}

#[test]
fn a_transaction_must_apply_all_its_writes() {
    for has_response in [true, false] {
        let mut example = Example::new();
        example.calls[1].outcome.take_if(|_| !has_response);
        example.revisions[1].pop();
        example.assert_rejected("revision 3 has the events");
    }
}

#[test]
fn an_acknowledged_write_must_not_be_lost() {
    Example::new().with(put(A, "3"), 3, (5, DONE)).assert_rejected("there is no revision 5");
    Example::new().with(put(A, "3"), 3, (4, DONE)).assert_rejected("revision 4 has the events");
    Example::new().with(put(A, "3"), 2, (3, DONE)).assert_rejected("two writes");
}

#[test]
fn a_write_must_not_be_applied_twice() {
    for has_response in [true, false] {
        let mut example = Example::new();
        example.calls[0].outcome.take_if(|_| !has_response);
        example.revisions.push(vec![Change::Put(pair(A, "1", [2, 5], 3))]);
        example.assert_rejected("no call explains revision 5");
    }
}

#[test]
fn the_events_of_other_clients_must_fit_the_state() {
    for change in [Change::Put(pair("other", "", [5, 5], 2)), Change::Delete("other".into())] {
        let mut example = Example::new();
        example.revisions.push(vec![change]);
        example.assert_rejected("revision 5 has the event");
    }
}

fn events(pairs: &[KeyValue]) -> WatchResponse {
    let event = |pair: &KeyValue| Event { kv: Some(pair.clone()), ..Event::default() };
    let events = pairs.iter().map(|pair| event(pair).encode_to_vec().into()).collect();
    WatchResponse { events, ..WatchResponse::default() }
}

#[test]
fn a_watcher_must_receive_each_revision_once_and_whole() {
    let header = Some(ResponseHeader { revision: 3, ..ResponseHeader::default() });
    let cancellation = WatchResponse { canceled: true, compact_revision: 3, ..events(&[]) };
    for (floor, response, reason) in [
        (1, events(&at_3()), "at revision 1 receives 3"),
        (3, events(&at_3()), "at revision 3 receives 3"),
        (2, events(&at_3()[..1]), "watchers differ at revision 3"),
        (2, WatchResponse { header, ..events(&[]) }, "is notified of 3"),
        (1, cancellation, "cancelled without a cause"),
    ] {
        let history = History::default();
        let all = events(&[&at_2()[..], &at_3()].concat());
        assert_eq!(history.note_events(1, &all).unwrap(), 3);
        assert!(history.note_events(floor, &response).is_err(), "{reason}");
        let error = history.check_so_far().unwrap_err();
        assert!(error.to_string().contains(reason), "{error}");
    }
}
