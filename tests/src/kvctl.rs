//! Runs `kvctl`. For command lines that need a shell, see [`crate::printed`].

use std::process::{Command, Output};

use anyhow::{Context, Result, ensure};

use crate::cluster::Cluster;
use crate::member::{Member, binary};
use crate::panics::CheckedOutput;
use crate::process;

/// The endpoints, flags and input with which a test runs `kvctl`. The default has none of them.
#[derive(Debug, Clone, Default)]
pub struct Kvctl<'a> {
    member: Option<&'a Member>,
    flags: Vec<String>,
    uses_api_2: bool,
    input: Option<&'a str>,
}

impl<'a> Kvctl<'a> {
    /// Connects to a comma-separated list of endpoints.
    pub fn at(endpoints: &str) -> Self {
        Self::default().flags(&["--endpoints", endpoints])
    }

    /// Connects to `member`, as root if it has [certificates](Member::set_certs).
    pub fn of(member: &'a Member) -> Self {
        Self { member: Some(member), ..Self::at(&member.client_url()) }
    }

    /// Connects to the first member of `cluster` that is running.
    pub fn of_cluster(cluster: &'a Cluster) -> Result<Self> {
        let member = cluster.members.iter().find(|member| member.pid().is_some());
        Ok(Self::of(member.context("no member is running")?))
    }

    /// As [`Kvctl::of`], with a command timeout of one minute.
    pub fn patient(member: &'a Member) -> Self {
        Self::of(member).flags(&["--command-timeout=60s"])
    }

    /// Adds flags before the arguments of each command.
    pub fn flags(mut self, flags: &[impl AsRef<str>]) -> Self {
        self.flags.extend(flags.iter().map(|flag| flag.as_ref().to_owned()));
        self
    }

    /// Selects the commands of etcd's API version 2.
    pub fn api_2(self) -> Self {
        Self { uses_api_2: true, ..self }
    }

    /// Pipes `input` to each command that runs to its end.
    pub fn input(self, input: &'a str) -> Self {
        Self { input: Some(input), ..self }
    }

    /// Returns a command without starting it, for example for [`process::Process::start`].
    pub fn command(&self, arguments: &(impl Arguments + ?Sized)) -> Result<Command> {
        let mut command = Command::new(binary("kvctl")?);
        if let Some(member) = self.member {
            member.direct_kvctl(&mut command);
        }
        if self.uses_api_2 {
            command.env("KVCTL_API", "2");
        }
        // kvctl would take this variable for a setting.
        command.env_remove("KVCTL_BIN");
        command.args(&self.flags).args(arguments.words());
        Ok(command)
    }

    /// Runs a command that may succeed or fail.
    pub fn output(&self, arguments: &(impl Arguments + ?Sized)) -> Result<Output> {
        let mut command = self.command(arguments)?;
        match self.input {
            Some(input) => process::run_with(&mut command, input),
            None => Ok(command.checked_output()?),
        }
    }

    /// Runs a command that must succeed, and returns its standard output.
    pub fn succeed(&self, arguments: &(impl Arguments + ?Sized)) -> Result<String> {
        let output = self.output(arguments)?;
        ensure!(output.status.success(), "kvctl {:?}: {output:?}", arguments.words());
        Ok(String::from_utf8(output.stdout)?)
    }

    /// Runs a command that must fail, and returns its standard error.
    pub fn fail(&self, arguments: &(impl Arguments + ?Sized)) -> Result<String> {
        let output = self.output(arguments)?;
        ensure!(!output.status.success(), "kvctl {:?}: {output:?}", arguments.words());
        Ok(String::from_utf8(output.stderr)?)
    }

    /// Runs a command. Returns its exit code, and its standard output followed by its standard error.
    pub fn code_and_text(
        &self,
        arguments: &(impl Arguments + ?Sized),
    ) -> Result<(Option<i32>, String)> {
        let output = self.output(arguments)?;
        Ok((output.status.code(), String::from_utf8([output.stdout, output.stderr].concat())?))
    }
}

/// A list of arguments, or a line that is split at each space. Quotes have no special meaning.
pub trait Arguments {
    /// Returns one string per argument.
    fn words(&self) -> Vec<&str>;
}

impl Arguments for str {
    fn words(&self) -> Vec<&str> {
        self.split(' ').collect()
    }
}

impl Arguments for String {
    fn words(&self) -> Vec<&str> {
        self.as_str().words()
    }
}

impl Arguments for [&str] {
    fn words(&self) -> Vec<&str> {
        self.to_vec()
    }
}

impl<const N: usize> Arguments for [&str; N] {
    fn words(&self) -> Vec<&str> {
        self.to_vec()
    }
}

impl Arguments for Vec<&str> {
    fn words(&self) -> Vec<&str> {
        self.clone()
    }
}
