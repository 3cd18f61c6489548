//! Health conditions: the state of one aspect of a member, with its cause and remedy.
//!
//! The cause and the remedy are for people. Code decides by a [`ConditionName`] and a [`Fault`].

mod frozen;
mod names;

use std::path::Path;

pub use self::frozen::{
    PEER_SCHEME_REMEDY, PEER_TLS_REMEDY, UNRELIABLE_LINK_REMEDY, VERIFICATION_OOM_MESSAGE,
};
pub use self::names::{CheckName, ConditionName, CutoverCheck};
use crate::pb::etcdserverpb::Member;
pub use crate::pb::kvdpb::Condition;
pub use crate::pb::kvdpb::condition::{Fault, State};
use kvd_base::escape::{self, shell_word};

/// The remedy when the members' data differs and no majority agrees on one version.
pub const DATA_MISMATCH_REMEDY: &str = "\
    Start all members, so that a majority can determine the correct data. \
    Otherwise replace the members whose data is wrong, and keep their \
    data directories in case you chose the wrong ones. Then run `kvctl \
    alarm disarm`.";
/// The remedy for a member that may have lost log entries, when no leader can bring it up to date.
pub const LOST_ENTRIES_REMEDY: &str = "\
    Start the other members. Only if they are permanently lost, or all respond \
    and still elect no leader, restore a backup or start the member with the newest log once with \
    --force-new-cluster. Either way, writes missing from that backup or log are lost.";
/// The first remedy to suggest after a quorum loss.
pub const QUORUM_LOSS_REMEDY: &str = "Start the missing members, or repair the network to them: they may \
    still be serving clients on the other side of a partition.";
/// The remedy for a backup that cannot be written or read.
pub const BACKUP_FAILURE_REMEDY: &str = "`kvctl backup status` shows the last failure. Check the \
    credentials, free space and network access for the --backup-to destination. If it is a missing \
    directory, mount or create it. After changing credentials in environment variables, restart the \
    members one at a time.";
/// The remedy for a store that is too large.
pub const FULL_STORE_REMEDY: &str = "\
    `kvctl tree --by=size` shows what fills the store. Delete the keys that you do not \
    need, and discard old revisions with `kvctl compaction now`. If you run a mirror to etcd, let it catch \
    up before you compact";

impl Condition {
    /// Creates the result of a health check that passed.
    pub fn good(name: impl CheckName) -> Condition {
        Condition::new(name.as_str(), State::Good, String::new(), String::new())
    }

    /// Creates the result of a health check that passed, with a note such as the time of the check.
    pub fn good_with_note(name: impl CheckName, note: impl Into<String>) -> Condition {
        Condition::new(name.as_str(), State::Good, note.into(), String::new())
    }

    /// Creates the result of a health check that failed.
    pub fn bad(
        name: impl CheckName,
        cause: impl Into<String>,
        remedy: impl Into<String>,
    ) -> Condition {
        Condition::new(name.as_str(), State::Bad, cause.into(), remedy.into())
    }

    /// Creates the result of a health check that could not be run.
    pub fn unknown(name: impl CheckName, cause: impl Into<String>) -> Condition {
        Condition::new(name.as_str(), State::Unknown, cause.into(), String::new())
    }

    /// Creates the result of a health check: failed if there is a `problem`, and otherwise passed.
    pub fn from_problem(
        name: impl CheckName,
        problem: Option<String>,
        remedy: impl Into<String>,
    ) -> Condition {
        match problem {
            Some(cause) => Condition::bad(name, cause, remedy),
            None => Condition::good(name),
        }
    }

    /// Adds the kind of fault, unless the health check passed or could not be run.
    #[must_use]
    pub fn with_fault(mut self, fault: Fault) -> Condition {
        if self.is_bad() {
            self.set_fault(fault);
        }
        self
    }

    /// Returns true if the condition has this name.
    pub fn is(&self, name: impl CheckName) -> bool {
        self.name == name.as_str()
    }

    /// Returns true if the condition has one of these names.
    pub fn is_any(&self, names: &[ConditionName]) -> bool {
        names.iter().any(|name| self.is(*name))
    }

    /// Returns true if the health check passed.
    pub fn is_good(&self) -> bool {
        self.state() == State::Good
    }

    /// Returns true if the health check failed.
    pub fn is_bad(&self) -> bool {
        self.state() == State::Bad
    }

    /// Returns the condition's JSON fields as names and values.
    pub fn json_fields(&self) -> [(&'static str, &str); 4] {
        [
            ("name", &self.name),
            ("state", self.state().name()),
            ("cause", &self.cause),
            ("remedy", &self.remedy),
        ]
    }

    /// Returns the link to this health condition's runbook. The checks before a migration's cutover also use
    /// this type, but have no runbooks, so their links lead nowhere.
    pub fn runbook_link(&self) -> String {
        names::runbook_link(&self.name)
    }

    /// Returns the [`json_fields`](Condition::json_fields) and a `runbook` field.
    pub fn fields_with_runbook(&self) -> impl Iterator<Item = (&'static str, String)> {
        let fields = self.json_fields().map(|(name, text)| (name, text.to_owned()));
        fields.into_iter().chain([("runbook", self.runbook_link())])
    }

    fn new(name: &str, state: State, cause: String, remedy: String) -> Condition {
        Condition {
            name: name.to_owned(),
            state: state.into(),
            cause,
            remedy,
            ..Condition::default()
        }
    }
}

/// A member's health check results, as `Operations/Conditions` and `/v1/conditions` report them.
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[derive(Clone, Debug)]
pub struct ConditionsReport {
    conditions: Vec<ReportedCondition>,
}

#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[derive(Clone, Debug)]
struct ReportedCondition {
    name: String,
    state: String,
    cause: String,
    remedy: String,
    /// The link to the health condition's runbook. Older releases omit this field.
    #[cfg_attr(feature = "serde", serde(default))]
    #[cfg_attr(not(feature = "serde"), expect(dead_code, reason = "it is only serialised"))]
    runbook: String,
}

impl From<Vec<Condition>> for ConditionsReport {
    fn from(conditions: Vec<Condition>) -> ConditionsReport {
        let conditions = conditions.into_iter().map(|condition| ReportedCondition {
            state: condition.state().name().to_owned(),
            runbook: condition.runbook_link(),
            name: condition.name,
            cause: condition.cause,
            remedy: condition.remedy,
        });
        ConditionsReport { conditions: conditions.collect() }
    }
}

impl From<ConditionsReport> for Vec<Condition> {
    fn from(report: ConditionsReport) -> Vec<Condition> {
        let conditions = report.conditions.into_iter().map(|reported| {
            let state = State::ALL.into_iter().find(|it| it.name() == reported.state);
            let state = state.unwrap_or(State::Unknown);
            Condition::new(&reported.name, state, reported.cause, reported.remedy)
        });
        conditions.collect()
    }
}

impl State {
    /// All states.
    pub const ALL: [State; 3] = [State::Good, State::Bad, State::Unknown];

    /// Returns the state's name in metrics and JSON.
    pub fn name(self) -> &'static str {
        match self {
            State::Good => "good",
            State::Bad => "bad",
            State::Unknown => "unknown",
        }
    }
}

/// Returns a member's escaped name, or its ID if it has never started and so has no name.
pub fn member_name(member: &Member) -> String {
    match &member.name[..] {
        "" => format!("{:x}", member.id),
        name => escape::line(name).into_owned(),
    }
}

/// Returns the remedy for the NOSPACE alarm.
pub fn no_space_remedy() -> String {
    format!(
        "{FULL_STORE_REMEDY}. The alarm then clears itself. If it remains, for example because it was \
         raised manually, run `kvctl defrag --cluster` and `kvctl alarm disarm`."
    )
}

/// Returns the advice to check a member's directories with `kvutl check`.
pub fn kvutl_check_remedy(data_dir: &Path, wal_dir: Option<&Path>) -> String {
    let wal = wal_dir.map_or_else(String::new, |dir| format!(" --wal-dir={}", quote_path(dir)));
    let data = quote_path(data_dir);
    format!("Stop the member, and check its data directory with `kvutl check{wal} -- {data}`.")
}

fn quote_path(path: &Path) -> String {
    shell_word(path.as_os_str().as_encoded_bytes())
}

/// Returns the advice to replace a member.
pub fn replacement_advice(member: &Member) -> String {
    let command = member_replace_command(&member.name, member.id);
    format!("run {command}, which prints the flags to start the new member with")
}

/// Returns the command that replaces a member, in backquotes.
pub fn member_replace_command(name: &str, id: u64) -> String {
    if name.is_empty() || name.starts_with('-') {
        format!("`kvctl member replace {id:x}`")
    } else {
        format!("`kvctl member replace {}`", shell_word(name))
    }
}
