//! Tests that errors are classified by their cause.

use super::*;
use crate::error::{answer_exceeds_memory, message_too_long, peer_refused, watch_ended};
use crate::quota::oversized_write_message;
use crate::refusal::PeerRefusal;

fn kind_of(status: &tonic::Status) -> ErrorKind {
    ErrorKind::of(status.code(), status.message())
}

#[test]
fn wire_errors_are_recognised_in_calls_and_watches() {
    // `NoMemory` has the text of `TooManyRequests`.
    for &error in WireError::ALL.iter().filter(|it| **it != WireError::NoMemory) {
        assert_eq!(kind_of(&error.into()), ErrorKind::Wire(error));
        let reason = format!("rpc error: code = {:?} desc = {error}", error.code());
        assert_eq!(ErrorKind::of(Code::Unavailable, &reason), ErrorKind::Wire(error));
    }
}

#[test]
fn a_watch_that_lost_its_authorization_keeps_the_cause() {
    use WireError::{InvalidAuthToken, PermissionDenied, UserNameIsEmpty};

    for error in [InvalidAuthToken, PermissionDenied, UserNameIsEmpty] {
        assert_eq!(kind_of(&watch_ended("its user left", error)), ErrorKind::Wire(error));
    }
}

#[test]
fn a_timeout_without_a_code_is_no_refusal() {
    // etcd 3.4 sends this when the deadline of a `Lock` call passes.
    assert_eq!(ErrorKind::of(Code::Unknown, "context deadline exceeded"), ErrorKind::Interrupted);
    assert_eq!(ErrorKind::of(Code::Unknown, "raft proposal dropped"), ErrorKind::Other);
    for error in WireError::ALL {
        let message = error.message();
        let expected = INTERRUPTIONS.iter().any(|text| message.contains(text))
            || matches!(error, WireError::LeaderChanged | WireError::ServerStopped);
        assert_eq!(ErrorKind::of(Code::Unknown, message).is_interruption(), expected, "{message}");
    }
}

#[test]
fn size_limits_are_told_apart() {
    assert_eq!(kind_of(&answer_exceeds_memory()), ErrorKind::AnswerExceedsMemory);
    assert_eq!(kind_of(&message_too_long(Some(2), 1)), ErrorKind::MessageTooLong);
    assert_eq!(kind_of(&message_too_long(None, 1)), ErrorKind::MessageTooLong);
    let message = format!("{}: {}", WireError::NoSpace, oversized_write_message(b"a/", 1, 2));
    assert_eq!(ErrorKind::of(Code::ResourceExhausted, &message), ErrorKind::WriteExceedsQuota);
}

#[test]
fn a_key_that_reads_like_an_error_is_not_taken_for_one() {
    let message = format!("kvd: invalid prefix \"{}\"", WireError::InvalidAuthToken);
    assert_eq!(ErrorKind::of(Code::InvalidArgument, &message), ErrorKind::Other);
    let message = format!("{}: {:?}", WireError::NoSpace, NotServingReason::Repairing.message());
    assert_eq!(ErrorKind::of(Code::ResourceExhausted, &message), ErrorKind::QuotaFull);
}

#[cfg(feature = "server")]
#[test]
fn the_error_of_tonic_for_a_truncated_message_is_recognised() {
    use futures_util::FutureExt;
    use tonic::codec::Codec;

    let decoder = tonic_prost::ProstCodec::<(), ()>::default().decoder();
    let one_of_five_bytes = "\0\0\0\0\x05a".to_owned();
    let mut stream = tonic::Streaming::new_request(decoder, one_of_five_bytes, None, None);
    let status = stream.message().now_or_never().expect("ready").expect_err("truncated");
    assert_eq!(kind_of(&status), ErrorKind::TruncatedMessage, "{status}");
}

#[test]
fn a_refusal_is_recognised_by_its_label_or_by_the_text_of_0_7_0() {
    let released_texts = [
        "member 1 was restored from a different state than this member, or one of them was started \
         empty, so their data differs",
        "cluster id 2 of member 1 is not this cluster's 3",
        "member 1 is trying to reach member 2, but this is member 3",
        "member 1 supports protocol level 6, but the cluster uses level 7: update kvd on that member",
        "the member has been permanently removed from the cluster",
    ];
    for (text, reason) in released_texts.into_iter().zip(PeerRefusal::ALL) {
        assert_eq!(PeerRefusal::of(&peer_refused(text)), Some(reason));
        assert_eq!(PeerRefusal::of(&reason.attach_to(peer_refused("reworded"))), Some(reason));
    }
    assert_eq!(PeerRefusal::of(&peer_refused("reworded")), None);
}
