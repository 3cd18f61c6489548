//! The pages for probes, Prometheus and debugging.

pub(crate) mod info;
pub(crate) mod metrics;
pub(crate) mod pprof;
pub(crate) mod probes;
