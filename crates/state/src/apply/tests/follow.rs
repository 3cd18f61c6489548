//! Following another cluster: the order of the states, who takes writes, and copied records.

use kvd_api::error::WireError;
use kvd_api::pb::authpb::Role;
use kvd_api::pb::etcdserverpb::LeaseGrantRequest;
use kvd_api::pb::kvdcommandpb::command::Request;
use kvd_api::pb::kvdcommandpb::follow::Step;
use kvd_api::pb::kvdcommandpb::follow_state::Phase;
use kvd_api::pb::kvdcommandpb::{
    CopyLeases, Follow, FollowCopy, FollowState, FollowUsers, LeaseRecord,
};
use kvd_api::pb::mvccpb::KeyValue;
use kvd_mvcc::{Revision, copied_record};
use prost::Message;

use super::harness::Harness;
use super::requests::{get, put};
use crate::apply::{Applied, range, stored_leases};
use crate::error::Error;
use crate::leases::Leases;

fn accepted(harness: &mut Harness, follow: Follow) -> bool {
    match harness.request(Request::Follow(follow)) {
        Ok(Applied::Followed { accepted }) => accepted,
        other => panic!("{other:?}"),
    }
}

fn become_next(harness: &mut Harness, number: u64, phase: Phase, revision: i64) -> bool {
    let state = FollowState { phase: phase.into(), number, revision, ..FollowState::default() };
    let follow = Follow {
        step: Some(Step::State(state)),
        leases: vec![LeaseRecord { id: 5, ttl: 70, remaining_ttl: 0 }],
        unknown_ttl: 60,
    };
    accepted(harness, follow)
}

/// A step with one put at the revision after `after`.
fn copied(after: i64, lease: i64) -> Follow {
    let revision = after + 1;
    let pair = KeyValue {
        key: format!("k{revision}").into(),
        create_revision: revision,
        mod_revision: revision,
        version: 1,
        value: "v".into(),
        lease,
    };
    let key = Revision::new(revision, 0).key();
    let record = copied_record(key, pair.encode_to_vec().into());
    let copy = FollowCopy { after, records: vec![record], compacted: 0 };
    Follow { step: Some(Step::Copy(copy)), ..Follow::default() }
}

fn is_refused(harness: &mut Harness) -> bool {
    match harness.request(Request::Put(put("own", "1"))) {
        Ok(_) => false,
        Err(Error::Wire(WireError::NotWhileFollowing)) => true,
        other => panic!("{other:?}"),
    }
}

#[test]
fn clients_write_again_when_this_cluster_has_taken_over() {
    let mut harness = Harness::new();
    assert!(!accepted(&mut harness, copied(1, 0)), "nobody is followed");
    assert!(become_next(&mut harness, 1, Phase::Copying, 0));
    assert!(is_refused(&mut harness));
    assert!(accepted(&mut harness, copied(1, 5)));
    assert!(!accepted(&mut harness, copied(1, 5)), "it is there already");
    assert!(become_next(&mut harness, 2, Phase::Following, 0));
    assert!(accepted(&mut harness, copied(2, 6)));
    assert!(!become_next(&mut harness, 3, Phase::Open, 2), "a revision is missing");
    assert!(!become_next(&mut harness, 2, Phase::Fencing, 0), "an old number");
    assert!(become_next(&mut harness, 3, Phase::Fencing, 0));
    assert!(is_refused(&mut harness));
    assert!(become_next(&mut harness, 4, Phase::Open, 3));
    assert!(!become_next(&mut harness, 4, Phase::Lifting, 0), "the opening came first");

    // A lease that is known only from its key gets the default TTL.
    assert_eq!(harness.leases.ids(), [5, 6]);
    assert_eq!(harness.leases.keys(5).expect("granted"), ["k2"]);
    assert_eq!(harness.leases.keys(6).expect("granted"), ["k3"]);
    assert!(!is_refused(&mut harness));
    assert!(!become_next(&mut harness, 5, Phase::Lifting, 0), "it has changed something");
    assert_eq!(range(&harness.store, &get("..")).expect("reads").count, 3);
}

#[test]
fn an_unchanged_cluster_is_given_back_without_its_leases() {
    let mut harness = Harness::new();
    for (number, phase, revision) in [
        (1, Phase::Copying, 0),
        (2, Phase::Following, 0),
        (3, Phase::Fencing, 0),
        (4, Phase::Lifting, 0),
        (5, Phase::Following, 0),
        (6, Phase::Fencing, 0),
        (7, Phase::Open, 1),
    ] {
        assert!(become_next(&mut harness, number, phase, revision), "{phase:?}");
    }
    assert_eq!(harness.leases.ids(), [5]);
    assert!(become_next(&mut harness, 8, Phase::Lifting, 0));
    assert!(harness.leases.is_empty());
    assert!(become_next(&mut harness, 9, Phase::Following, 0));
    assert!(is_refused(&mut harness));
}

#[test]
fn copied_leases_do_not_run_before_the_cutover_and_keep_their_ttl_without_a_fence() {
    let mut harness = Harness::new();
    assert!(become_next(&mut harness, 1, Phase::Copying, 0));
    let record = |id, ttl| LeaseRecord { id, ttl, remaining_ttl: 0 };
    let copy = CopyLeases {
        granted: vec![record(6, 3600), record(7, 10)],
        ended: vec![7],
        is_complete: true,
    };
    harness.request(Request::CopyLeases(copy)).expect("applies");
    assert!(become_next(&mut harness, 2, Phase::Following, 0));
    assert!(accepted(&mut harness, copied(1, 6)));
    assert!(Leases::restore(&harness.store).expect("as after a restart").is_empty());

    assert!(become_next(&mut harness, 3, Phase::Open, 2));
    assert_eq!(harness.leases.keys(6).expect("granted"), ["k2"]);
    assert!(become_next(&mut harness, 4, Phase::Lifting, 0));
    assert!(harness.leases.is_empty());
    assert_eq!(stored_leases(&harness.store), [record(5, 70), record(6, 3600)]);
}

#[test]
fn a_cluster_with_data_or_a_new_lease_follows_or_returns_no_more() {
    let mut harness = Harness::new();
    harness.request(Request::Put(put("own", "1"))).expect("put");
    assert!(!become_next(&mut harness, 1, Phase::Copying, 0));

    let mut harness = Harness::new();
    for (number, phase, revision) in
        [(1, Phase::Copying, 0), (2, Phase::Following, 0), (3, Phase::Open, 1)]
    {
        assert!(become_next(&mut harness, number, phase, revision), "{phase:?}");
    }
    let grant = LeaseGrantRequest { ttl: 9, id: 9 };
    harness.request(Request::LeaseGrant(grant)).expect("granted");
    assert!(!become_next(&mut harness, 4, Phase::Lifting, 0));
}

#[test]
fn users_of_an_older_snapshot_do_not_replace_newer_ones() {
    let with_role = |revision: u64| {
        let role = Role { name: format!("r{revision}").into(), ..Role::default() };
        let users = FollowUsers { revision, roles: vec![role], ..FollowUsers::default() };
        Follow { step: Some(Step::Users(users)), ..Follow::default() }
    };
    let mut harness = Harness::new();
    assert!(become_next(&mut harness, 1, Phase::Copying, 0));
    assert!(accepted(&mut harness, with_role(5)));
    assert!(become_next(&mut harness, 2, Phase::Following, 0));
    assert!(accepted(&mut harness, with_role(7)));
    assert!(accepted(&mut harness, with_role(6)));
    assert_eq!(harness.auth.view().role_names(), ["r7"]);
}
