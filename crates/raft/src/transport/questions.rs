//! Asks a peer if it has voted in a later term, on a stream that stays open.
//!
//! ```text
//!   leader of term 5                         voter
//!     │ ── 7: have you voted after term 5? ──▶ │ compares with the last vote in its log
//!     │ ◀──────────────────────── 7: success ─ │ no, so no later leader existed before question 7
//! ```
//! The questions are `AppendRequest`s with `question` set and nothing to append. A peer of an
//! earlier version takes one for a heartbeat and gives the same answer.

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
use crate::election::ballot::{Ballot, VoterAnswer};

/// Maximum number of questions without an answer. A peer that owes so many is not asked again.
const UNANSWERED_MAX: usize = 256;

/// The questions to one peer.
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

/// The questions that wait for an answer, the oldest first.
#[derive(Default)]
struct Unanswered {
    ballots: VecDeque<(u64, Arc<Ballot>)>,
    /// True once the stream has ended. No further question gets an answer.
    is_over: bool,
}

impl Questions {
    pub(crate) fn new(peer: MemberId, route: Route) -> Questions {
        let stream = Mutex::new(None);
        Questions { peer, route, stream }
    }

    /// Asks the peer for its part of `ballot`. Never waits.
    pub(crate) fn ask(&self, leader: &Vote, ballot: &Arc<Ballot>) {
        let mut stream = self.stream.lock();
        stream.take_if(|stream| stream.unanswered.lock().is_over);
        let stream = stream.get_or_insert_with(|| Outgoing::open(self.peer, &self.route));
        let sequence = stream.next_sequence;
        let mut unanswered = stream.unanswered.lock();
        if unanswered.is_over || unanswered.ballots.len() >= UNANSWERED_MAX {
            drop(unanswered);
            return ballot.note(self.peer, VoterAnswer::Abstains);
        }
        unanswered.ballots.push_back((sequence, ballot.clone()));
        drop(unanswered);
        stream.next_sequence += 1;
        // If the stream has just ended, its reader reports every question as unanswered.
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
        // The task ends with the stream, at the latest when the peer is dropped.
        tasks::spawn_on(&route.runtime, async move {
            // The prober reports a peer that cannot be reached.
            let _ = read_answers(id, client.append(request).await, &waiting).await;
            let mut unanswered = waiting.lock();
            unanswered.is_over = true;
            let ballots = std::mem::take(&mut unanswered.ballots);
            drop(unanswered);
            for (_, ballot) in ballots {
                ballot.note(id, VoterAnswer::Abstains);
            }
        });
        Outgoing { requests, next_sequence: 0, unanswered }
    }
}

type Opened = Result<tonic::Response<tonic::Streaming<pb::AppendReply>>, Status>;

/// Passes the answers to their ballots until the stream ends.
async fn read_answers(
    peer: MemberId,
    opened: Opened,
    unanswered: &Mutex<Unanswered>,
) -> Result<(), Status> {
    let mut replies = opened?.into_inner();
    while let Some(reply) = replies.message().await? {
        let oldest = unanswered.lock().ballots.pop_front();
        let Some((sequence, ballot)) = oldest else {
            return Ok(()); // An answer without a question.
        };
        let answer = if sequence == reply.sequence {
            read_answer(reply.result)
        } else {
            VoterAnswer::Abstains
        };
        ballot.note(peer, answer);
        if sequence != reply.sequence {
            return Ok(());
        }
    }
    Ok(())
}

/// Reads an answer. An earlier version compares votes first, and then reports on the log.
fn read_answer(result: Option<pb::append_reply::Result>) -> VoterAnswer {
    use pb::append_reply::Result as Reply;
    match result {
        Some(Reply::Success(_) | Reply::Partial(_) | Reply::Nothing(_) | Reply::Conflict(_)) => {
            VoterAnswer::Agrees
        }
        Some(Reply::HigherVote(_)) => VoterAnswer::VotedLater,
        Some(Reply::Failed(_)) | None => VoterAnswer::Abstains,
    }
}
