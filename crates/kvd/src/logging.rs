//! Writes logs in the format of etcd's zap, for tools that read etcd's logs.
//!
//! The thread that logs formats the line. Another thread writes it (`writer`), behind a bounded
//! queue, so that a slow disk or a blocked pipe never delays the async runtime. If the queue is
//! full, lines are dropped, and the next line that is written reports their number.
//!
//! An output that systemd has connected to its journal gets each line with its priority.
//!
//! Clients choose some texts and cause some warnings. So long texts are truncated (`line`), and warnings that
//! repeat are limited here for all places that log.

mod layer;
mod line;
mod panics;
mod rotate;
mod writer;

pub use layer::{FATAL, init, stopping};
pub use panics::set_memory_limit;
pub use writer::{Guard, print_fatal};
