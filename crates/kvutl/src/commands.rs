//! One file for each command.

pub(crate) mod check;
pub(crate) mod config_file;
pub(crate) mod defrag;
pub(crate) mod dump;
pub(crate) mod from_backup;
pub(crate) mod hashkv;
pub(crate) mod histories;
pub(crate) mod migrate;
pub(crate) mod next_steps;
pub(crate) mod owner;
pub(crate) mod restore;
pub(crate) mod save;
mod scratch;
pub(crate) mod status;
pub(crate) mod store;

use std::io::Write;

use crate::args::Shell;
use crate::failure::Outcome;

/// Writes a completion script. It asks kvutl itself for suggestions.
pub(crate) fn completion(shell: Shell, out: &mut dyn Write) -> Outcome {
    let name = match shell {
        Shell::Bash => "bash",
        Shell::Elvish => "elvish",
        Shell::Fish => "fish",
        Shell::Powershell => "powershell",
        Shell::Zsh => "zsh",
    };
    let script = kvd_completion::script(name, "kvutl").expect("each of these shells has a script");
    Ok(out.write_all(&script)?)
}
