//! Asks a peer whether it has voted in a later term, on a stream that stays open.
//!
//! ```text
//!   leader of term 5                         voter
//!     │ ── 7: have you voted after term 5? ──▶ │ compares with the last vote in its log
//!     │ ◀──────────────────────── 7: success ─ │ no, so no later leader existed before question 7
//! ```
//! The questions are `AppendRequest`s with `question` set and nothing to append. A peer with an older version
//! treats them as heartbeats, and gives the same response.

use std::collections::VecDeque;
use std::sync::Arc;

use kvd_api::pb::kvdpeerpb as pb;
use kvd_base::ids::MemberId;
use kvd_base::tasks;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::Status;

use super::channel::Route;
use super::codec;
use crate::adapter::type_config::Vote;
use crate::election::ballot::{Ballot, VoterResponse};

/// Maximum number of unanswered requests that ask one peer to confirm this member's leadership. Beyond that,
/// the peer is not asked, and does not count towards the majority.
const UNANSWERED_MAX: usize = 256;

/// The stream on which a leader asks one peer to confirm that it has not voted in a later term.
pub(crate) struct Questions {
    peer: MemberId,
    route: Route,
    stream: Mutex<Option<Outgoing>>,
}

struct Outgoing {
    requests: mpsc::UnboundedSender<pb::AppendRequest>,
    next_sequence: u64,
    unanswered: Arc<Mutex<Unanswered>>,
}

/// The leadership checks that are waiting for this peer's response, oldest first.
#[derive(Default)]
struct Unanswered {
    ballots: VecDeque<(u64, Arc<Ballot>)>,
    /// True once the stream has closed. No more responses will arrive.
    is_over: bool,
}

impl Questions {
    pub(crate) fn new(peer: MemberId, route: Route) -> Questions {
        let stream = Mutex::new(None);
        Questions { peer, route, stream }
    }

    /// Asks the peer to confirm that it has not voted in a later term than `leader`. Returns immediately, and
    /// records the response in `ballot` when it arrives.
    pub(crate) fn ask(&self, leader: &Vote, ballot: &Arc<Ballot>) {
        let mut stream = self.stream.lock();
        stream.take_if(|stream| stream.unanswered.lock().is_over);
        let stream = stream.get_or_insert_with(|| Outgoing::open(self.peer, &self.route));
        let sequence = stream.next_sequence;
        let mut unanswered = stream.unanswered.lock();
        if unanswered.is_over || unanswered.ballots.len() >= UNANSWERED_MAX {
            drop(unanswered);
            return ballot.note(self.peer, VoterResponse::Abstains);
        }
        unanswered.ballots.push_back((sequence, ballot.clone()));
        drop(unanswered);
        stream.next_sequence += 1;
        // Ignore a send error. If the stream has just closed, the task that reads it counts every unanswered
        // request as not confirmed.
        let _ = stream.requests.send(pb::AppendRequest {
            vote: Some(codec::vote_out(leader)),
            sequence,
            question: true,
            ..pb::AppendRequest::default()
        });
    }
}

impl Outgoing {
    fn open(id: MemberId, route: &Route) -> Outgoing {
        let (requests, outgoing) = mpsc::unbounded_channel();
        let unanswered = Arc::new(Mutex::new(Unanswered::default()));
        let (mut client, request) = route.prepare(UnboundedReceiverStream::new(outgoing));
        let waiting = unanswered.clone();
        // The task exits when the stream closes, at the latest when the peer is dropped.
        tasks::spawn_on(&route.runtime, async move {
            // Ignore the error, because the prober reports unreachable peers.
            let _ = read_responses(id, client.append(request).await, &waiting).await;
            let mut unanswered = waiting.lock();
            unanswered.is_over = true;
            let ballots = std::mem::take(&mut unanswered.ballots);
            drop(unanswered);
            for (_, ballot) in ballots {
                ballot.note(id, VoterResponse::Abstains);
            }
        });
        Outgoing { requests, next_sequence: 0, unanswered }
    }
}

type Opened = Result<tonic::Response<tonic::Streaming<pb::AppendReply>>, Status>;

/// Reads the peer's responses to leadership checks until the stream closes, and counts each one in the check
/// that it belongs to.
async fn read_responses(
    peer: MemberId,
    opened: Opened,
    unanswered: &Mutex<Unanswered>,
) -> Result<(), Status> {
    let mut replies = opened?.into_inner();
    while let Some(reply) = replies.message().await? {
        let oldest = unanswered.lock().ballots.pop_front();
        let Some((sequence, ballot)) = oldest else {
            return Ok(()); // A response that matches no question.
        };
        let response = if sequence == reply.sequence {
            read_response(reply.result)
        } else {
            VoterResponse::Abstains
        };
        ballot.note(peer, response);
        if sequence != reply.sequence {
            return Ok(());
        }
    }
    Ok(())
}

/// Interprets a peer's response to a leadership check. An older version of kvd handles the check as an append
/// request. It compares terms before logs, so even a log conflict means that it accepts the leader.
fn read_response(result: Option<pb::append_reply::Result>) -> VoterResponse {
    use pb::append_reply::Result as Reply;
    match result {
        Some(Reply::Success(_) | Reply::Partial(_) | Reply::Nothing(_) | Reply::Conflict(_)) => {
            VoterResponse::Agrees
        }
        Some(Reply::HigherVote(_)) => VoterResponse::VotedLater,
        Some(Reply::Failed(_)) | None => VoterResponse::Abstains,
    }
}
