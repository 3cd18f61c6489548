//! Chooses the segments for a point in a history, and replays them.

pub(crate) mod history;
pub(crate) mod planner;
pub(crate) mod replay;
pub(crate) mod timeline;
