//! Alarms among the errors of `Maintenance.Status`, which etcd's protocol carries only as text.

use std::fmt;

use crate::pb::etcdserverpb::AlarmType;

/// An alarm in Go's protobuf text format: `memberID:1 alarm:NOSPACE`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ReportedAlarm<'a> {
    /// The member's ID. The text omits an ID of 0.
    pub member: u64,
    /// The name of the alarm's type, or its number if the type is unknown.
    pub kind: &'a str,
}

impl ReportedAlarm<'_> {
    /// Returns `None` if `text` is not an alarm.
    pub fn parse(text: &str) -> Option<ReportedAlarm<'_>> {
        let (member, kind) = text.split_once("alarm:")?;
        let member = match member.trim_end() {
            "" => 0,
            text => text.strip_prefix("memberID:")?.parse().ok()?,
        };
        // etcd may end the text with a space.
        Some(ReportedAlarm { member, kind: kind.trim_end() })
    }

    /// Returns true if the alarm has the type `kind`.
    pub fn is(&self, kind: AlarmType) -> bool {
        self.kind == kind.as_str_name()
    }
}

impl fmt::Display for ReportedAlarm<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.member {
            0 => write!(f, "alarm:{}", self.kind),
            id => write!(f, "memberID:{id} alarm:{}", self.kind),
        }
    }
}
