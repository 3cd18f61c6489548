//! Admits client commands: checks permissions, the quota and alarms, as the command table prescribes.

use std::sync::atomic::Ordering;
use std::time::Duration;

use kvd_api::error::WireError;
use kvd_api::folders::prefix_end;
use kvd_api::interest::Interest;
use kvd_api::pb::etcdserverpb::AlarmType;
use kvd_api::pb::kvdcommandpb::command;
use kvd_base::go::format_duration;
use kvd_state::apply::commands::{self, Scope};
use kvd_state::apply::{Reply, Workload};
use kvd_state::auth::{Caller, View};
use kvd_state::config::AutoCompaction;
use kvd_state::error::{Error, Result};

use super::context::MemberContext;
use super::waiters::Requester;
use crate::admission::window::Write;
use crate::admission::{ClientId, WhenLate};

impl MemberContext {
    /// Checks a client's command, queues it fairly among clients, and executes it through the Raft log.
    /// During a migration it is forwarded to the source cluster instead. The caller's permission is checked
    /// again when the command is applied.
    ///
    /// Fails, in etcd's order of precedence, on a missing permission, the quota or an alarm. After that it
    /// fails like [`MemberContext::propose`], or with the source cluster's error.
    pub fn submit(
        &self,
        client: ClientId,
        caller: Option<Caller>,
        request: command::Request,
    ) -> impl Future<Output = Result<Reply>> {
        self.submit_write(client, caller, request, Ok(()), WhenLate::Proceed)
    }

    /// Like [`MemberContext::submit`], for writes to keys and for lease grants. As in etcd, the `validation`
    /// error takes precedence over a missing permission or an alarm.
    pub async fn submit_write(
        &self,
        client: ClientId,
        caller: Option<Caller>,
        request: command::Request,
        validation: Result<(), WireError>,
        when_late: WhenLate,
    ) -> Result<Reply> {
        // Checked before the quota, so that a caller without permission cannot raise the alarm.
        let check = |view: &View| commands::permit(view, &*self.leases, &request, caller.as_ref());
        if let Err(refusal) = self.authorize(check).await {
            // As in etcd, a malformed request gets that error first.
            validation?;
            return Err(refusal);
        }
        let cost = commands::cost(&request);
        // While a migration forwards writes to the source cluster, that cluster's quota and alarms apply
        // instead.
        let grows_store = cost > 0 && self.upstream.is_data_ours();
        if grows_store {
            self.check_quota(cost).await?;
        }
        validation?;
        if grows_store {
            self.check_alarms()?;
        }
        self.check_reachable()?;
        let (bytes, is_heavy) = self.weigh(&request);
        let interest = Interest::current();
        let deadline = interest.deadline;
        let write = Write { client, request: &request, bytes, is_heavy, deadline, when_late };
        let window = &self.requests.window;
        let permit =
            window.enter(write, self.config.request_timeout(), self.normal_latency()).await?;
        let requester = Requester::Client(interest);
        match self.upstream.get() {
            Some(upstream) if commands::row(&request).scope != Scope::Cluster => {
                upstream.write(caller, request).await.inspect(|_| permit.finish())
            }
            // Boxed, so that the many writes that wait in a surge need less memory.
            _ => {
                Box::pin(self.propose_with_permit(requester, caller.clone(), request, Some(permit)))
                    .await
                    .map_err(|error| self.explain_quota(caller.as_ref(), error))
            }
        }
    }

    /// Returns how long a write may take on a cluster that is not overloaded. The election timeout reflects
    /// the network. On both the leader and a follower, a write may wait for its own sync and for the one
    /// before.
    fn normal_latency(&self) -> Duration {
        let sync = Duration::from_millis(self.metrics.last_sync_millis.load(Ordering::Relaxed));
        self.config.election_timeout / 2 + 4 * sync
    }

    /// Returns the size of a command plus the stored data that it reads or copies, in bytes, and whether it
    /// is slow to apply.
    fn weigh(&self, request: &command::Request) -> (usize, bool) {
        let uses_stored_data = match request {
            command::Request::Put(put) => put.ignore_value,
            command::Request::DeleteRange(_)
            | command::Request::Txn(_)
            | command::Request::V2(_) => true,
            _ => false,
        };
        let mut work = Workload::without_response();
        // The stored data cannot be measured while a snapshot is installed.
        let is_heavy = uses_stored_data
            && (self.store.is_installing()
                || !commands::is_small(&self.store, &self.leases, request, &mut work));
        (request.encoded_len() + work.bytes as usize, is_heavy)
    }

    /// Completes a "quota exceeded" error. Removes the key prefix and its size, unless the caller may read
    /// all keys under that prefix. If the history is full, adds when space returns, because the caller may be
    /// unable to compact.
    fn explain_quota(&self, caller: Option<&Caller>, mut error: Error) -> Error {
        let Error::OverQuota { prefix, needs_compaction, reason } = &mut error else {
            return error;
        };
        if !self.may_read_prefix(caller, prefix) {
            "a quota is full on a prefix that this user may not read".clone_into(reason);
        }
        if *needs_compaction {
            if let AutoCompaction::Periodic(period) = self.config.auto_compaction {
                reason.push_str(&format!(
                    "; space returns as revisions become older than {}",
                    format_duration(period)
                ));
                reason.push_str(", or ask");
            } else {
                reason.push_str("; ask");
            }
            reason.push_str(" an administrator to compact or to raise --history-bytes");
        }
        error
    }

    /// Returns true if the caller may read all keys of `prefix`, and so may see its quota.
    pub fn may_read_prefix(&self, caller: Option<&Caller>, prefix: &[u8]) -> bool {
        let caller = caller.map(|caller| Caller::lasting(caller.user.clone()));
        let view = self.auth.view();
        view.read(caller.as_ref(), prefix, &prefix_end(prefix)).is_ok()
    }

    /// Refuses a request while the CORRUPT or NOSPACE alarm is active. Applying it would refuse it too, but
    /// only after it had taken up space in the log.
    #[inline]
    fn check_alarms(&self) -> Result<()> {
        if self.alarms.is_active(AlarmType::Corrupt) {
            return Err(WireError::CorruptCluster.into());
        }
        if self.alarms.is_active(AlarmType::Nospace) {
            return Err(WireError::NoSpace.into());
        }
        Ok(())
    }
}
