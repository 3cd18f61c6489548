//! Carries commands from their callers into the log, and on to the state machine.

pub(crate) mod apply;
pub(crate) mod batcher;
pub(crate) mod commands;
pub(crate) mod forwarded;
pub(crate) mod in_flight;
pub(crate) mod verdicts;
