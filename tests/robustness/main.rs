//! Sustained load while members fail. `make robustness` and `make soak` run these tests for an hour.

mod linearizability;
mod soak;
