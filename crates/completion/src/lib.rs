//! Shell completion that inserts each suggestion as one word.
//!
//! A script calls the program with a variable that names the shell, and with the unfinished command line.
//! `clap_complete` finds the suggestions. It neither reads nor writes a shell's quotes, so a key with a
//! space or a semicolon would become several words or a command. This crate does both.
//!
//! | Shell | Quotes a suggestion |
//! |---|---|
//! | bash | this crate, in `bash` |
//! | zsh, fish, elvish | the shell |
//! | PowerShell | nothing: it gets only suggestions that need no quotes |
//!
//! No shell gets a suggestion with a [special character](kvd_base::escape::is_special).

mod bash;
mod shells;
mod words;
mod zsh;

pub use shells::{answer_if_asked, script};
