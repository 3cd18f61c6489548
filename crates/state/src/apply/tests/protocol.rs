//! The protocol level rises only for the members that were asked.

use kvd_api::PROTOCOL_LEVEL;
use kvd_api::pb::kvdcommandpb::SetProtocolLevel;
use kvd_api::pb::kvdcommandpb::command::Request;
use kvd_base::ids::MemberId;
use kvd_raft::{Member, Payload};

use super::harness::{Harness, commands};
use crate::apply::protocol_level;

fn raise(level: u32, members: &[u64]) -> Payload {
    let members = members.to_vec();
    commands(&[(0, Request::SetProtocolLevel(SetProtocolLevel { level, members }))])
}

fn members(ids: &[u64]) -> Payload {
    let member = |id: &u64| Member {
        id: MemberId(*id),
        name: format!("m{id}"),
        peer_urls: Vec::new(),
        voter: true,
    };
    Payload::Membership(ids.iter().map(member).collect())
}

#[test]
fn a_member_that_was_added_after_the_question_keeps_the_level_down() {
    let mut harness = Harness::new();
    harness.entries(vec![members(&[1, 2]), raise(1, &[1])]).expect("applied");
    assert_eq!(protocol_level(&harness.store), 0);
    harness.entries(vec![raise(1, &[1, 2]), raise(0, &[1, 2])]).expect("applied");
    assert_eq!(protocol_level(&harness.store), 1);
}

#[test]
fn a_level_above_this_version_stops_the_member() {
    let mut harness = Harness::new();
    let fault = harness.entries(vec![raise(PROTOCOL_LEVEL + 1, &[])]).expect_err("too high");
    assert!(fault.to_string().contains("update kvd"), "{fault}");
}
