//! Shell completion that inserts each suggestion as one word.
//!
//! The shell's completion script runs the program with the unfinished command line, and with an environment
//! variable that names the shell. `clap_complete` finds the suggestions, but it neither parses nor writes
//! shell quoting, so a key with a space or a semicolon would turn into several words or a command. This crate
//! handles the quoting in both directions.
//!
//! | Shell | Who quotes a suggestion |
//! |---|---|
//! | bash | this crate, in `bash` |
//! | zsh, fish, elvish | the shell |
//! | PowerShell | nobody: it gets only suggestions that need no quotes |
//!
//! No shell gets a suggestion with a [special character](kvd_base::escape::is_special).

mod bash;
mod shells;
mod words;
mod zsh;

pub use shells::{complete_if_requested, script};
