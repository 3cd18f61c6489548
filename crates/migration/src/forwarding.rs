//! Serves this cluster's clients while the source cluster owns the data.

pub(crate) mod leases;
pub(crate) mod local_state;
pub(crate) mod reads;
pub(crate) mod tokens;
pub(crate) mod user_changes;
pub(crate) mod writes;
