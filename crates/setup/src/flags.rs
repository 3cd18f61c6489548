//! Flags and environment variables.
//!
//! [`table`] lists all flags, one entry each. [`value`] checks a value by its type, [`parse`] reads
//! the command line, [`mod@env`] reads the environment, and [`help`] and [`docs`] print the table.
//! [`secrets`] hides passwords and tokens.
//!
//! The parser is written by hand, because etcd's command line follows Go's `flag` package and
//! scripts depend on its rules: `-name` and `--name` are the same flag; a boolean is bare or
//! `=true` and never takes the next argument; parsing stops at the first word that is not a flag;
//! the last of two values wins; numbers may be hexadecimal; and each kind of mistake has its own
//! text and exit code.

pub mod docs;
pub mod env;
mod flag;
pub mod help;
mod legacy;
pub mod parse;
mod rows;
pub mod secrets;
pub mod table;
pub mod value;
