//! Finds the initial members of a cluster if `--initial-cluster` does not list them: in DNS, or in a
//! running cluster.
//!
//! Both apply to a first start only. A member with data knows its cluster.

pub mod registry;
pub mod srv;
