//! Alarms, and the requests that they block.
//!
//! An alarm consists of a member ID and a kind. Log entries raise and clear it, and it is in force from the
//! entry that raised it. As in etcd, [`Table::Alarm`] stores the encoded `AlarmMember` as a key without a
//! value.
//!
//! | Kind | Refused while any member has it |
//! |---|---|
//! | NOSPACE | puts, transactions with a put in either branch, new leases |
//! | CORRUPT | puts, deletes, transactions that write, compactions, new and revoked leases |
//!
//! When a member raises NOSPACE for itself, the reason is stored as a [`Shortage`] in [`Table::Cluster`],
//! under `shortage/` and the member's ID. The record stays until the alarm is cleared or an operator raises
//! it too. Older versions keep no such record. That is safe, because the record does not affect the result of
//! any entry, and members do not compare that table.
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

/// The cluster's active alarms, such as NOSPACE and CORRUPT. They change only when a log entry is applied.
#[derive(Debug, Default)]
pub struct Alarms {
    /// The kind and member ID of each alarm, sorted in the order in which they are listed to clients.
    active: RwLock<BTreeSet<(i32, u64)>>,
    /// Bit `n` is set while an alarm of kind `n` is active, so that every write can check without a lock.
    kinds: AtomicU32,
}

impl Alarms {
    pub fn active(&self) -> Vec<AlarmMember> {
        self.list(AlarmType::None)
    }

    /// Reads the alarms from `store`. Fails if a stored alarm cannot be decoded.
    pub fn restore(store: &Store) -> Result<Alarms> {
        let alarms = Alarms::default();
        alarms.reload(store)?;
        Ok(alarms)
    }

    /// Replaces the alarms with those in `store`. Fails if a stored alarm cannot be decoded.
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

    pub fn is_active(&self, kind: AlarmType) -> bool {
        self.kinds.load(Ordering::Acquire) & bit(kind as i32) != 0
    }

    /// Lists the active alarms of a kind, or of all kinds for [`AlarmType::None`].
    pub fn list(&self, kind: AlarmType) -> Vec<AlarmMember> {
        self.list_number(kind as i32)
    }

    fn list_number(&self, kind: i32) -> Vec<AlarmMember> {
        let active = self.active.read();
        active
            .iter()
            .filter(|(alarm, _)| kind == 0 || *alarm == kind)
            .map(|&(alarm, member_id)| AlarmMember { member_id, alarm })
            .collect()
    }

    /// Rejects changes to keys and leases during a CORRUPT alarm, and requests that add data during NOSPACE.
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

    /// Lists, raises or clears alarms. The response contains the alarms that were listed or changed.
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
                // A NOSPACE alarm clears itself only if its cause (a `Shortage`) is stored with it. An alarm
                // that an operator raised has no cause and must stay, so never add a cause to an existing
                // alarm.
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

/// Returns the reason that a member recorded when it raised NOSPACE for itself. Returns `None` if the member
/// has no such alarm, or if an operator or an older version raised it.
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

/// Returns the bit for an alarm kind in `Alarms::kinds`, or 0 if the kind is out of range.
fn bit(kind: i32) -> u32 {
    u32::try_from(kind).ok().and_then(|kind| 1_u32.checked_shl(kind)).unwrap_or(0)
}
