//! The buckets and folders that hold a backup, and their credentials.

pub(crate) mod cloud;
pub(crate) mod folder;
pub(crate) mod objects;
pub(crate) mod profile;
mod timeout;
