//! alarm list, alarm disarm.

use std::ffi::OsString;

use crate::args::Globals;
use crate::commands::Session;
use crate::failure::{Failure, Outcome};
use crate::print::Streams;

pub(crate) async fn list(globals: &Globals, words: &[OsString], to: &mut Streams<'_>) -> Outcome {
    if !words.is_empty() {
        return Err(Failure::bad_args("alarm list command accepts no arguments"));
    }
    let session = Session::open(globals, to).await?;
    let response = session.client.alarm_list().await?;
    session.printer.alarm(to, &response)
}

pub(crate) async fn disarm(globals: &Globals, words: &[OsString], to: &mut Streams<'_>) -> Outcome {
    if !words.is_empty() {
        return Err(Failure::bad_args("alarm disarm command accepts no arguments"));
    }
    let session = Session::open(globals, to).await?;
    let response = session.client.alarm_disarm_all().await?;
    session.printer.alarm(to, &response)
}
