//! Texts as Go's libraries read and write them, which etcd's flags and tools show.

mod duration;
pub mod error;
mod json;
pub mod number;
pub mod quote;
mod table;
mod value;

pub use duration::format_duration;
pub use json::escape_html;
pub use table::{size, table};
pub use value::{parse_bool, parse_duration};
