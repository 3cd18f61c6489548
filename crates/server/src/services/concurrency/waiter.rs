//! One call of `Lock` or `Campaign`, from joining the queue until it wins or leaves.
//!
//! A call that fails or is cancelled deletes its key, which would otherwise block the queue. But its client
//! may have repeated the call at any member. The calls then share the key, and one of them may have won.
//! Three rules keep an abandoned call from deleting a holder's key, however late its cleanup arrives:
//!
//! 1. A call that finds its key rewrites it before it can win.
//! 2. A cleanup deletes the key only if it has the mod revision that its own call wrote.
//! 3. A call that did not create the key deletes it only if it is not first, because an earlier call may
//!    have won with it.
//!
//! Rule 3 also binds the key's creator if a repeated call may have gone to a server that ignores rule 1.
//!
//! A key that these rules leave behind ends with its lease. So does the key of a call that never learns
//! whether it has joined.

use std::time::Duration;

use bytes::Bytes;
use kvd_api::error::{ErrorKind, WireError};
use kvd_api::interest::run_to_completion;
use kvd_api::pb::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use kvd_api::pb::etcdserverpb::request_op::Request as Op;
use kvd_api::pb::etcdserverpb::{Compare, PutRequest, RangeRequest, ResponseHeader, TxnRequest};
use kvd_base::tasks;
use kvd_member::limits;
use kvd_member::replica::context::MemberContext;
use kvd_mvcc::RangeOptions;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::time::sleep;
use tonic::Status;

use super::on_behalf::{OnBehalf, op, pairs_of};
use super::queue::{self, QueuedKey, created_at, only_if};
use crate::services::call::refusals::is_refusal;

/// The protocol level from which a member follows rule 1.
const REWRITE_PROTOCOL_LEVEL: u32 = 8;
const CLEANUP_PAUSE_MIN: Duration = Duration::from_millis(100);
const CLEANUP_PAUSE_MAX: Duration = Duration::from_secs(3);

/// A call that has joined a queue. Dropping it leaves the queue.
pub(super) struct Waiter {
    caller: OnBehalf,
    position: Position,
    /// The header of the transaction in which this call wrote the key.
    pub(super) header: ResponseHeader,
    is_first: bool,
    leaves_on_drop: bool,
    runtime: Handle,
}

/// A queued key, as one call wrote it.
#[derive(Clone)]
struct Position {
    name: Bytes,
    entry: QueuedKey,
    mod_revision: i64,
    /// True if the call created the key at a time when every repeated call would rewrite it.
    may_delete_first: bool,
}

impl Waiter {
    /// Creates the key for `lease` in the queue `name`, or takes over the existing one. Without a `value`, an
    /// existing key keeps its value.
    ///
    /// Fails if the transaction does, for example because the lease does not exist.
    pub(super) async fn join(
        caller: OnBehalf,
        name: Bytes,
        lease: i64,
        value: Option<Bytes>,
    ) -> Result<Waiter, Status> {
        let lease = caller.session(lease).await?;
        // If the client leaves meanwhile, the task drops the waiter, which deletes the new key.
        run_to_completion(Waiter::write_key(caller, name, lease, value)).await?
    }

    async fn write_key(
        caller: OnBehalf,
        name: Bytes,
        lease: i64,
        value: Option<Bytes>,
    ) -> Result<Waiter, Status> {
        let key = queue::key(&name, lease);
        let is_rewrite_certain = all_servers_rewrite(caller.member());
        loop {
            let mut response = match caller.txn(joining(&name, lease, value.as_ref())).await {
                // This task may have overtaken a grant that the client sent first. Nothing was written.
                Err(error) if is_lease_missing(&error) => {
                    caller.txn(joining(&name, lease, value.as_ref())).await?
                }
                result => result?,
            };
            let first = pairs_of(&response, 0)?.pop();
            let existing = if response.succeeded { None } else { pairs_of(&response, 1)?.pop() };
            let revision = match &existing {
                Some(pair) => pair.create_revision,
                None => response.header.unwrap_or_default().revision,
            };
            let entry = QueuedKey { key: key.clone(), revision, lease };
            // A new value takes a second transaction, as in etcd. An abandoned call never sends that one, so
            // its late arrival does not undo a proclamation.
            if let Some((pair, value)) = existing.zip(value.as_ref())
                && (pair.value != value || is_large(value))
            {
                response = queue::write(&caller, &entry, value.clone()).await?;
                if !response.succeeded {
                    continue;
                }
            }
            let header = response.header.unwrap_or_default();
            // Check again, because a member that lagged has learned of a migration by now.
            let may_delete_first = header.revision == revision
                && is_rewrite_certain
                && all_servers_rewrite(caller.member());
            return Ok(Waiter {
                caller,
                position: Position { name, entry, mod_revision: header.revision, may_delete_first },
                header,
                is_first: first.is_none_or(|pair| pair.create_revision == revision),
                leaves_on_drop: true,
                runtime: Handle::current(),
            });
        }
    }

    /// Waits until the key is first. Returns it with the header of the response that showed this, or `None`
    /// if the key was deleted. Fails if a read fails or the member stops.
    pub(super) async fn wait(mut self) -> Result<Option<(QueuedKey, ResponseHeader)>, Status> {
        let Position { name, entry, .. } = &self.position;
        let outcome = if self.is_first {
            Ok(Some(self.header))
        } else {
            queue::wait_until_first(&self.caller, name, entry).await
        };
        self.leaves_on_drop = false;
        // A JWT is also refused for routine reasons, such as its expiry, so its waiter keeps its position for
        // the repeated call, as in etcd.
        if outcome.as_ref().is_err_and(|error| !(is_refusal(error) && self.caller.has_jwt())) {
            // Wait, because a stopping member finishes its calls, but not their background tasks.
            let _closed = self.leave().await;
        }
        Ok(outcome?.map(|header| (entry.clone(), header)))
    }

    /// Starts the cleanup. The returned channel closes after its first attempt.
    fn leave(&self) -> oneshot::Receiver<()> {
        let (first_attempt, receiver) = oneshot::channel();
        let cleanup = self.position.clone().clean_up(self.caller.as_root(), first_attempt);
        tasks::spawn_on(&self.runtime, cleanup);
        receiver
    }
}

impl Drop for Waiter {
    fn drop(&mut self) {
        if self.leaves_on_drop {
            drop(self.leave());
        }
    }
}

/// Makes the transaction that reads the first key of the queue, and then either creates the key of `lease` or
/// reads and rewrites it. It skips the rewrite if `value` is large, or differs from the key's value.
fn joining(name: &[u8], lease: i64, value: Option<&Bytes>) -> TxnRequest {
    let key = queue::key(name, lease);
    let put = PutRequest { key: key.clone(), lease, ..PutRequest::default() };
    let create = PutRequest { value: value.cloned().unwrap_or_default(), ..put.clone() };
    let rewrite = Op::RequestPut(PutRequest { ignore_value: true, ..put });
    let rewrite = match value {
        None => Some(rewrite),
        Some(value) if is_large(value) => None,
        Some(value) => {
            let has_value = Compare {
                target: CompareTarget::Value as i32,
                target_union: Some(TargetUnion::Value(value.clone())),
                ..created_at(&key, 0)
            };
            Some(Op::RequestTxn(only_if(has_value, rewrite)))
        }
    };
    let read = op(Op::RequestRange(queue::get(&key)));
    let first = op(Op::RequestRange(RangeRequest { keys_only: true, ..queue::oldest(name) }));
    TxnRequest {
        compare: vec![created_at(&key, 0)],
        success: vec![first.clone(), op(Op::RequestPut(create))],
        failure: [first, read].into_iter().chain(rewrite.map(op)).collect(),
    }
}

fn is_lease_missing(error: &Status) -> bool {
    ErrorKind::of(error.code(), error.message())
        == ErrorKind::Wire(WireError::RequestedLeaseNotFound)
}

/// Returns true if `value` must not appear twice in a request, which could then exceed the size limit.
fn is_large(value: &Bytes) -> bool {
    value.len() > limits::SHORT_REQUEST_BYTES
}

impl Position {
    /// Deletes the key if the rules allow it. Repeats that until it is answered, the key is gone or the
    /// member stops. It acts as `root`, because the caller may have lost its login.
    async fn clean_up(self, root: OnBehalf, first_attempt: oneshot::Sender<()>) {
        let member = root.member();
        let mut result = self.delete(&root).await;
        drop(first_attempt);
        let mut pause = CLEANUP_PAUSE_MIN;
        while let Err(error) = result {
            let lease_id = format!("{:016x}", self.entry.lease);
            tracing::debug!(lease_id, %error, "cannot delete a waiter's key");
            if !member.has_level(REWRITE_PROTOCOL_LEVEL) || self.is_gone(member) {
                return;
            }
            tokio::select! {
                () = sleep(pause) => pause = (pause * 2).min(CLEANUP_PAUSE_MAX),
                () = member.stopped() => return,
            }
            result = self.delete(&root).await;
        }
    }

    async fn delete(&self, root: &OnBehalf) -> Result<(), Status> {
        let is_unchanged = Compare {
            target: CompareTarget::Mod as i32,
            target_union: Some(TargetUnion::ModRevision(self.mod_revision)),
            ..created_at(&self.entry.key, 0)
        };
        let deletion = if self.may_delete_first && all_servers_rewrite(root.member()) {
            queue::deletion(&self.entry)
        } else {
            self.deletion_unless_first()
        };
        root.txn(only_if(is_unchanged, deletion)).await?;
        Ok(())
    }

    fn deletion_unless_first(&self) -> Op {
        let (prefix, range_end) = queue::bounds(&self.name);
        let none_is_older = Compare {
            result: CompareResult::Greater as i32,
            range_end,
            ..created_at(&prefix, self.entry.revision - 1)
        };
        Op::RequestTxn(TxnRequest {
            compare: vec![none_is_older],
            success: Vec::new(),
            failure: vec![op(queue::deletion(&self.entry))],
        })
    }

    /// Returns false while a snapshot is installed, because the read would block this thread.
    fn is_gone(&self, member: &MemberContext) -> bool {
        if member.store.is_installing() {
            return false;
        }
        let options = RangeOptions { count_only: true, ..RangeOptions::default() };
        member.store.range(&self.entry.key, &[], &options).is_ok_and(|range| range.count == 0)
    }
}

/// Returns false if a call could reach a server that ignores rule 1: the source of a migration, or an older
/// member.
fn all_servers_rewrite(member: &MemberContext) -> bool {
    member.upstream.is_data_ours()
        && (member.has_level(REWRITE_PROTOCOL_LEVEL)
            || member.node.all_peers_support(REWRITE_PROTOCOL_LEVEL))
}
