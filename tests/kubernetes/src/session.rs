//! Sessions: texts with commands and what they print.
//!
//! The line after `$ ` is run by a shell, in a folder that the whole session shares. The lines below it are
//! the output, in which `*` stands for any text. A command is run again until it prints that, unless it exits
//! with 99 to report a wrong answer. Lines that begin with `#` are comments.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use kvd_tests::member::binary;
use kvd_tests::require;

use crate::{host, kube};

/// Most time for a command, with all its attempts.
const DEADLINE: Duration = Duration::from_secs(90);

/// Runs the session in `sessions/NAME.txt`. In its commands, `$REPOSITORY` is the folder of this repository.
///
/// Fails if a command prints anything but the expected output.
pub fn run(name: &str) -> Result<()> {
    let repository = host::repository().canonicalize()?;
    let path = repository.join(format!("tests/kubernetes/sessions/{name}.txt"));
    let text = std::fs::read_to_string(&path)?;
    let folder = tempfile::tempdir()?;
    let kvctl = binary("kvctl")?;
    let programs = kvctl.parent().context("the folder of kvctl")?;
    let path = std::env::var("PATH")?;
    let scripts = repository.join("tests/kubernetes/cluster");
    let path = format!("{}:{}:{path}", programs.display(), scripts.display());
    for (command, expected) in steps(&text) {
        let began = Instant::now();
        let run = || {
            let mut process = Command::new("sh");
            let shell = process.args(["-c", &format!("exec 2>&1; {command}")]);
            shell.env("REPOSITORY", &repository).env("PATH", &path);
            attempt(shell, folder.path(), &expected)
        };
        let output = kube::until(DEADLINE, run).with_context(|| format!("{name}: $ {command}"))?;
        println!("{name}, {:.1} s: $ {command}\n{output}", began.elapsed().as_secs_f64());
    }
    Ok(())
}

/// Returns the commands of a session with their outputs.
fn steps(text: &str) -> Vec<(String, String)> {
    let mut steps: Vec<(String, String)> = Vec::new();
    for line in text.lines().filter(|line| !line.starts_with('#')) {
        if let Some(command) = line.strip_prefix("$ ") {
            steps.push((command.to_owned(), String::new()));
        } else if let Some((_, output)) = steps.last_mut() {
            output.push_str(line);
            output.push('\n');
        }
    }
    steps
}

fn attempt(shell: &mut Command, folder: &Path, expected: &str) -> Result<String> {
    let result = shell.current_dir(folder).output()?;
    let output = String::from_utf8_lossy(&result.stdout).into_owned();
    require!(result.status.code() != Some(99), "it printed:\n{output}");
    let is_expected = matches(expected.trim_end(), output.trim_end());
    ensure!(is_expected, "it printed:\n{output}instead of:\n{expected}");
    Ok(output)
}

/// Reports whether a text has this form, in which `*` stands for any text.
fn matches(form: &str, text: &str) -> bool {
    let Some((start, mut rest)) = form.split_once('*') else {
        return form == text;
    };
    let Some(mut text) = text.strip_prefix(start) else {
        return false;
    };
    while let Some((part, after)) = rest.split_once('*') {
        let Some(at) = text.find(part) else {
            return false;
        };
        text = &text[at + part.len()..];
        rest = after;
    }
    text.ends_with(rest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_star_stands_for_any_text() {
        assert!(matches("a *, b *!", "a 1, b 2, b 3!"));
        assert!(matches("*", "") && matches("", ""));
        assert!(!matches("a", "ab") && !matches("a*b", "a") && !matches("a*c*b", "a b"));
    }

    #[test]
    fn a_session_has_commands_and_outputs() {
        let steps = steps("# told\n$ a\n1\n2\n\n$ b\n");
        let expected = [("a", "1\n2\n\n"), ("b", "")];
        assert_eq!(steps, expected.map(|(a, b)| (a.to_owned(), b.to_owned())));
    }
}
