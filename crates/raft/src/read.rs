//! Makes reads linearizable.

pub(crate) mod leadership;
pub(crate) mod read_index;
pub(crate) mod rounds;
