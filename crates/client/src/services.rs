//! The methods of [`Client`](crate::Client) for each service of a member.

pub(crate) mod auth;
pub(crate) mod cluster;
pub(crate) mod kv;
pub(crate) mod lease;
pub(crate) mod limits;
pub(crate) mod maintenance;
pub(crate) mod operations;
pub(crate) mod page;
pub(crate) mod txn;
