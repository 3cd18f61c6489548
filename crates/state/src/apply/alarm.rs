//! Alarms, and the requests that they refuse.
//!
//! An alarm is a pair of member and kind. Log entries raise and clear it, and it is in force from
//! the entry that raised it. As in etcd, [`Table::Alarm`] stores the encoded `AlarmMember` as a key
//! without a value.
//!
//! | Kind | Refused while any member has it |
//! |---|---|
//! | NOSPACE | puts, transactions with a put in either branch, new leases |
//! | CORRUPT | puts, deletes, transactions that write, compactions, new and revoked leases |
//!
//! If a member raises NOSPACE for itself, [`Table::Cluster`] has the encoded [`Shortage`] at `shortage/` and
//! the member's ID, until the alarm is cleared or an operator raises it too. Older versions keep no such
//! record. That is safe, because it changes the result of no entry, and members do not compare that table.
//!
//! Source: etcd `server/etcdserver/api/v3alarm/alarms.go`,
//! `server/etcdserver/apply/{capped,corrupt}.go`.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU32, Ordering};

use bytes::Bytes;
use kvd_api::error::WireError;
use kvd_api::pb::etcdserverpb::alarm_request::AlarmAction;
use kvd_api::pb::etcdserverpb::{AlarmMember, AlarmResponse, AlarmType};
use kvd_api::pb::kvdcommandpb::command::Request;
use kvd_api::pb::kvdcommandpb::{Alarm, Shortage};
use kvd_base::ids::MemberId;
use kvd_mvcc::{Store, Table, Writer};
use parking_lot::RwLock;
use prost::Message;

use super::commands;
use crate::error::{Error, Result};

/// The active alarms. Only the applier changes them.
#[derive(Debug, Default)]
pub struct Alarms {
    /// Pairs of kind and member ID, in the order of listings.
    active: RwLock<BTreeSet<(i32, u64)>>,
    /// Bit `n` is set while an alarm of kind `n` is active. Every write reads this.
    kinds: AtomicU32,
}

impl Alarms {
    /// Lists the active alarms of all kinds.
    pub fn active(&self) -> Vec<AlarmMember> {
        self.list(AlarmType::None)
    }

    /// Reads the alarms from `store`.
    ///
    /// Errors: [`Error::Internal`] if a stored alarm cannot be decoded.
    pub fn restore(store: &Store) -> Result<Alarms> {
        let alarms = Alarms::default();
        alarms.reload(store)?;
        Ok(alarms)
    }

    /// Replaces the alarms by those in `store`.
    ///
    /// Errors: [`Error::Internal`] if a stored alarm cannot be decoded.
    pub(super) fn reload(&self, store: &Store) -> Result<()> {
        let mut active = BTreeSet::new();
        for (key, _) in store.table_scan(Table::Alarm) {
            let alarm = AlarmMember::decode(key)
                .map_err(|error| Error::Internal(format!("a stored alarm is damaged: {error}")))?;
            active.insert((alarm.alarm, alarm.member_id));
        }
        self.change(|current| *current = active);
        Ok(())
    }

    fn change<T>(&self, change: impl FnOnce(&mut BTreeSet<(i32, u64)>) -> T) -> T {
        let mut active = self.active.write();
        let result = change(&mut active);
        let kinds = active.iter().fold(0, |kinds, (kind, _)| kinds | bit(*kind));
        self.kinds.store(kinds, Ordering::Release);
        result
    }

    /// Returns true if any member has an alarm of this kind.
    pub fn is_active(&self, kind: AlarmType) -> bool {
        self.kinds.load(Ordering::Acquire) & bit(kind as i32) != 0
    }

    /// Lists the active alarms of a kind, or of all kinds for [`AlarmType::None`].
    pub fn list(&self, kind: AlarmType) -> Vec<AlarmMember> {
        self.list_number(kind as i32)
    }

    fn list_number(&self, kind: i32) -> Vec<AlarmMember> {
        let active = self.active.read();
        let wanted = active.iter().filter(|(alarm, _)| kind == 0 || *alarm == kind);
        wanted.map(|&(alarm, member_id)| AlarmMember { member_id, alarm }).collect()
    }

    /// Refuses a request that must not be applied during an active alarm.
    ///
    /// Errors: [`WireError::CorruptCluster`], [`WireError::NoSpace`].
    pub(super) fn admit(&self, request: &Request) -> std::result::Result<(), WireError> {
        if self.kinds.load(Ordering::Acquire) == 0 {
            return Ok(());
        }
        if commands::row(request).scope.is_data() && self.is_active(AlarmType::Corrupt) {
            return Err(WireError::CorruptCluster);
        }
        if commands::cost(request) > 0 && self.is_active(AlarmType::Nospace) {
            return Err(WireError::NoSpace);
        }
        Ok(())
    }

    /// Lists, raises or clears alarms. The response holds the listed or changed ones.
    pub(super) fn apply(&self, writer: &mut Writer, request: &Alarm) -> AlarmResponse {
        let alarm = AlarmMember { member_id: request.member_id, alarm: request.alarm };
        let alarms = match AlarmAction::try_from(request.action) {
            Ok(AlarmAction::Get) => self.list_number(request.alarm),
            Ok(AlarmAction::Activate) if request.alarm == AlarmType::None as i32 => Vec::new(),
            Ok(AlarmAction::Activate) => {
                let is_new = self.change(|active| active.insert((alarm.alarm, alarm.member_id)));
                if is_new {
                    writer.table_put(Table::Alarm, alarm.encode_to_vec().into(), Bytes::new());
                }
                // A member does not take over the alarm of an operator.
                if is_new || request.shortage.is_none() {
                    set_shortage(writer, &alarm, request.shortage);
                }
                vec![alarm]
            }
            Ok(AlarmAction::Deactivate) => {
                if self.change(|active| active.remove(&(alarm.alarm, alarm.member_id))) {
                    writer.table_delete(Table::Alarm, &alarm.encode_to_vec());
                    set_shortage(writer, &alarm, None);
                    vec![alarm]
                } else {
                    Vec::new()
                }
            }
            Err(_) => Vec::new(),
        };
        AlarmResponse { header: None, alarms }
    }
}

/// Returns the situation in which a member has raised its NOSPACE. Returns `None` if it has not, or if an
/// operator or an older version has.
pub fn shortage(store: &Store, member_id: MemberId) -> Option<Shortage> {
    Shortage::decode(store.table_get(Table::Cluster, &shortage_key(member_id))?).ok()
}

fn set_shortage(writer: &mut Writer, alarm: &AlarmMember, shortage: Option<Shortage>) {
    if alarm.alarm != AlarmType::Nospace as i32 {
        return;
    }
    let key = shortage_key(MemberId(alarm.member_id));
    match shortage {
        Some(shortage) => writer.table_put(Table::Cluster, key, shortage.encode_to_vec().into()),
        None => writer.table_delete(Table::Cluster, &key),
    }
}

fn shortage_key(member_id: MemberId) -> Bytes {
    format!("shortage/{member_id:x}").into()
}

/// Returns the bit of a kind of alarm. An unknown kind has none, so it refuses nothing.
fn bit(kind: i32) -> u32 {
    u32::try_from(kind).ok().and_then(|kind| 1_u32.checked_shl(kind)).unwrap_or(0)
}
