//! Implements the traits of openraft, and sets it up.

pub(crate) mod config;
pub(crate) mod network;
pub(crate) mod runtime;
pub(crate) mod type_config;
