//! The backup's part in the member's reports.

use kvd_api::health::Condition;
use kvd_api::pb::kvdpeerpb::StandingReply;

use super::Backup;
use crate::replica::health::Reporter;
use crate::state::apply;

/// Age in seconds of a change that is not in the backup, above which the backup does not work.
const AGE_MAX: i64 = 300;
const REMEDY: &str = "`kvctl backup status` on each member tells the last failure. Check credentials, space \
                      and network of the destination in --backup-to.";

impl Reporter for Backup {
    fn conditions(&self) -> Vec<Condition> {
        if self.settings.is_none() {
            return Vec::new();
        }
        let state = match apply::backup(&self.member.store) {
            Ok(state) => state,
            Err(error) => return vec![Condition::bad("backup_age", error.to_string(), REMEDY)],
        };
        let age = match self.age(&state) {
            _ if !self.member.owns_data() => {
                Condition::unknown("backup_age", "the backup waits for the cutover")
            }
            age if age > AGE_MAX => {
                // In whole minutes, so that all members report the same cause.
                let age = age - age % 60;
                let cause = format!("the backup lacks the changes of the last {age} s");
                Condition::bad("backup_age", cause, REMEDY)
            }
            _ if state.number == 0 => {
                Condition::unknown("backup_age", "the first upload is missing")
            }
            _ => Condition::good("backup_age"),
        };
        let failed = "the last verification of the backup failed: some moments may not come back";
        let verification = match (state.proved, state.proof_failure.is_empty()) {
            (0, _) => Condition::unknown("backup_verification", "the backup was never verified"),
            (_, true) => Condition::good("backup_verification"),
            (_, false) => Condition::bad("backup_verification", failed, REMEDY),
        };
        vec![age, verification]
    }

    fn collect_metrics(&self) {
        self.set_gauges();
    }

    fn add_standing(&self, reply: &mut StandingReply) {
        if self.settings.is_some() {
            // An unreadable state is the same as one that is missed.
            let state = apply::backup(&self.member.store).unwrap_or_default();
            reply.backup_is_stuck = self.status.is_stuck(&state);
            reply.backup = Some(state);
        }
    }
}
