//! Implements openraft's traits and builds its configuration.

pub(crate) mod config;
pub(crate) mod network;
pub(crate) mod runtime;
pub(crate) mod type_config;
