//! The buckets and folders that hold a backup, and their credentials.

pub(crate) mod cloud;
pub(crate) mod folder;
mod listing;
pub(crate) mod objects;
pub(crate) mod profile;
pub(crate) mod threads;
mod timeout;
