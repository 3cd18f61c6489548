//! Runs the commands that errors, logs and the manual print, as a user would paste them into a shell.

use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::member::{Member, binary};
use crate::process;

/// Returns the first command in backquotes that begins with `start`.
pub fn command<'t>(text: &'t str, start: &str) -> Result<&'t str> {
    let begin = text.find(&format!("`{start}"));
    let rest = &text[begin.with_context(|| format!("no `{start}` in {text}"))? + 1..];
    Ok(rest.split_once('`').context("a closing backquote")?.0)
}

/// Returns a shell that runs `line`, with the programs of this build on its search path.
pub fn shell(line: &str) -> Result<Command> {
    let programs = binary("kvctl")?.with_file_name("");
    let path = format!("{}:{}", programs.display(), std::env::var("PATH")?);
    let mut command = Command::new("sh");
    command.env("PATH", path).env_remove("KVCTL_BIN");
    command.args(["-ec", line]);
    Ok(command)
}

/// Runs a command that must succeed, without input. Returns its standard output.
pub fn succeed(command: &mut Command) -> Result<String> {
    let output = process::run_with(command, "")?;
    let out = String::from_utf8(output.stdout)?;
    let err = output.stderr;
    let err = String::from_utf8_lossy(&err);
    ensure!(output.status.success(), "{command:?}: {out}{err}");
    Ok(out)
}

/// Runs `line`, which must succeed, with `member` as the endpoint of kvctl. Returns its standard output.
pub fn at(member: &Member, line: &str) -> Result<String> {
    let mut command = shell(line)?;
    member.direct_kvctl(&mut command);
    succeed(&mut command)
}

/// Adds the flags or variables that `member replace` or `member add` has printed to a member's flags.
pub fn add_settings(member: &mut Member, printed: &str) {
    let flag = |word: &str| match word.strip_prefix("ETCD_").and_then(|it| it.split_once('=')) {
        Some((name, value)) => Some(format!("--{}={value}", name.to_lowercase().replace('_', "-"))),
        None => (word.starts_with("--") && word.contains('=')).then(|| word.to_owned()),
    };
    let printed = printed.replace(['\'', '"'], "");
    for flag in printed.split_whitespace().filter_map(flag) {
        member.add_arguments(&[&flag]);
    }
}
