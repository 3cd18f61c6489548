//! upgrade status, upgrade finalize.

use std::time::Duration;

use kvd_api::PROTOCOL_LEVEL;
use kvd_client::{Code, UpgradeStatus};
use serde_json::json;

use crate::args::{Globals, UpgradeCommand};
use crate::commands::Session;
use crate::commands::output::{notify, wants_json};
use crate::failure::{Failure, Outcome};
use crate::print::Streams;

pub(crate) async fn upgrade(
    globals: &Globals,
    command: &UpgradeCommand,
    to: &mut Streams<'_>,
) -> Outcome {
    let is_json = wants_json(globals)?;
    let client = Session::open(globals, to).await?.client;
    let response = match command {
        UpgradeCommand::Status(_) => client.upgrade_status().await,
        UpgradeCommand::Finalize(_) => client.finalize_upgrade().await,
    };
    let status = response.map_err(|error| match error.code() {
        Some(Code::Unimplemented) => Failure::error(
            "this member is not upgraded to a release that supports this command: upgrade the member, or \
             point --endpoints at another member",
        ),
        _ => error.into(),
    })?;
    if is_json {
        let fields = json!({
            "finalized": status.finalized,
            "protocol_level": status.protocol_level,
            "obstacle": status.obstacle,
            "finalizes_in_seconds": status.finalizes_in_seconds,
        });
        return Ok(writeln!(to.out, "{fields}")?);
    }
    writeln!(to.out, "{}", describe_upgrade_status(&status))?;
    if status.finalized && status.protocol_level < PROTOCOL_LEVEL {
        let note = format!(
            "The member that responded runs an older release than kvctl, so this refers to the previous \
             upgrade. An upgrade to protocol level {PROTOCOL_LEVEL} has not been finalized."
        );
        notify(to, &note)?;
    }
    Ok(())
}

fn describe_upgrade_status(status: &UpgradeStatus) -> String {
    if status.finalized {
        return format!(
            "finalized: only releases that support protocol level {} can run in this cluster",
            status.protocol_level
        );
    }
    let next = match status.finalizes_in_seconds {
        Some(seconds) => format!(
            "All members are upgraded. Run `kvctl upgrade finalize`, or wait {}.",
            humantime::format_duration(Duration::from_secs(seconds))
        ),
        None if status.obstacle.is_empty() => "All members are upgraded. A member has \
            --auto-finalize-upgrade-after=0, so run `kvctl upgrade finalize`."
            .to_owned(),
        None => format!("It cannot be finalized: {}.", status.obstacle),
    };
    format!("not finalized: the upgrade can be rolled back\n{next}")
}
