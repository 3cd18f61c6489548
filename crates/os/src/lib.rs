//! Everything that kvd needs from Linux in particular, so that the other crates also compile on macOS.
//!
//! `linux` and [`portable`] have the same items, and this crate exports one set of them. The fallbacks are
//! for development: they give up optimisations and limits, but no sync. The feature `portable` selects them
//! on Linux, so that they can be tested there.

pub mod cgroup;
mod descriptors;
#[cfg(all(target_os = "linux", not(feature = "portable")))]
mod linux;
// Compiled on Linux too, so that every build checks it.
pub mod portable;

pub use descriptors::raise_open_files_limit;
#[cfg(all(target_os = "linux", not(feature = "portable")))]
pub use linux::*;
#[cfg(not(all(target_os = "linux", not(feature = "portable"))))]
pub use portable::*;
