//! Tells the operator where a new data directory is, and how to put it into service.

use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf, absolute};

use kvd_base::escape::shell_word;

use super::restore::{cluster, data_dir, directories};
use crate::args::NewMember;
use crate::failure::Outcome;

const CHECK: &str = "Once all members are running, check the keys.";

/// The advice for one member.
pub(crate) struct NextSteps<'m> {
    member: &'m NewMember,
    /// The member's directories, or their topmost parents that the command creates too.
    roots: Vec<PathBuf>,
}

impl NextSteps<'_> {
    /// Must be called before the directories are created.
    pub(crate) fn prepare(member: &NewMember) -> Outcome<NextSteps<'_>> {
        let mut roots = Vec::new();
        for dir in directories(member) {
            let dir = absolute(dir)?;
            let missing_dirs = dir.ancestors().take_while(|it| !it.exists());
            roots.push(missing_dirs.last().unwrap_or(&dir).to_owned());
        }
        roots.dedup();
        Ok(NextSteps { member, roots })
    }

    pub(crate) fn print(&self, to: &mut dyn Write) -> Outcome {
        let member = self.member;
        let name = shell_word(&member.name);
        write!(to, "The data of member {name} is in {}", path_word(&data_dir(member))?)?;
        if let Some(dir) = &member.wal_dir {
            write!(to, ", and its log in {}", path_word(dir)?)?;
        }
        writeln!(to, ". Next steps:")?;
        let mut steps = Vec::from_iter(self.change_of_owner()?);
        if cluster(&member.initial_cluster)?.len() > 1 {
            steps.push(
                "Prepare every other member with the same data, member list and token.".into(),
            );
        }
        if member.is_forced {
            steps.push(
                "Remove force-new-cluster from the config file: it expels all other members."
                    .into(),
            );
        }
        steps.extend([self.start()?, CHECK.to_owned()]);
        for (number, step) in (1..).zip(steps) {
            writeln!(to, "{number}. {step}")?;
        }
        Ok(())
    }

    /// Returns `None` unless root owns a directory.
    fn change_of_owner(&self) -> Outcome<Option<String>> {
        let mut dirs = Vec::new();
        for dir in &self.roots {
            if dir.metadata()?.uid() == 0 {
                // `chown -R` does not follow a link.
                dirs.push(path_word(&dir.canonicalize()?)?);
            }
        }
        Ok((!dirs.is_empty()).then(|| {
            format!(
                "The files belong to root. If kvd runs as another user, as the packaged service does, \
                 change their owner: `chown -R kvd: {}`.",
                dirs.join(" ")
            )
        }))
    }

    fn start(&self) -> Outcome<String> {
        let member = self.member;
        let Some(file) = &member.config_file else {
            let mut flags = format!("--data-dir={}", path_word(&data_dir(member))?);
            if let Some(dir) = &member.wal_dir {
                flags += &format!(" --wal-dir={}", path_word(dir)?);
            }
            return Ok(format!(
                "Start kvd with {flags}, or the same in its config file. With another directory, it starts \
                 empty and with authentication off."
            ));
        };
        let command = format!("`kvd --config-file={}`", path_word(file)?);
        if directories(member).iter().all(|dir| dir.is_absolute()) {
            return Ok(format!("Start the member's service, or run {command}."));
        }
        Ok(format!(
            "Run {command} in {}. Warning: the member's directories are relative to the working directory, \
             so elsewhere it may start empty. For a service, first put the absolute paths into the file.",
            path_word(&std::env::current_dir()?)?
        ))
    }
}

/// Returns the absolute path, quoted for a shell.
fn path_word(path: &Path) -> Outcome<String> {
    Ok(shell_word(absolute(path)?.as_os_str().as_encoded_bytes()))
}
