//! What `revert --to` and `revert --undo` are asked to do, and what they propose in return.

use std::collections::HashSet;

use bytes::Bytes;
use kvd_base::escape::shell_word;
use kvd_client::{Client, Span};

use crate::args::{Globals, RevertArgs};
use crate::commands::bytes;
use crate::commands::output::key_excerpt;
use crate::commands::past::changes::{Change, KeyRange};
use crate::commands::past::from_backup::{Backup, is_key_in_range};
use crate::commands::past::plan::Plan;

pub(super) struct Request<'r> {
    pub(super) client: &'r Client,
    pub(super) backup: Option<&'r Backup>,
    /// At least one prefix. Only `--undo` has several.
    pub(super) prefixes: Vec<Vec<u8>>,
    pub(super) globals: &'r Globals,
    pub(super) args: &'r RevertArgs,
}

pub(super) struct Proposal {
    pub(super) plan: Plan,
    /// The subject of the plan's summary.
    pub(super) action: String,
    /// The lines that follow the plan.
    pub(super) remarks: String,
    /// Keys that are already restored, and that must stay so until the plan is written.
    pub(super) guards: Vec<Change>,
    /// The copies of a move between two folders that the user has named.
    pub(super) named_copies: HashSet<Bytes>,
}

impl Request<'_> {
    /// Returns the keys that an argument stands for. A tenant's permission need not cover a whole prefix.
    pub(super) fn key_range(&self, word: &[u8]) -> KeyRange {
        let key = Bytes::copy_from_slice(word);
        match &self.args.range_end {
            Some(end) => {
                let (first, no_end) = Span::FromKey.bounds(key);
                (first, if end.is_empty() { no_end } else { bytes(end).into() })
            }
            None if self.args.exact => (key, [word, b"\0"].concat().into()),
            None => Span::Prefix.bounds(key),
        }
    }

    pub(super) fn is_whole_store(&self) -> bool {
        self.args.range_end.is_none() && self.prefixes.iter().any(Vec::is_empty)
    }

    /// Returns a line if `prefix` has no `changes`, which may be a typing error. `ending` completes the
    /// sentence that begins with "Nothing".
    pub(super) fn describe_if_unchanged(
        &self,
        prefix: &[u8],
        changes: &[Change],
        ending: &str,
    ) -> Option<String> {
        let range = self.key_range(prefix);
        if changes.iter().any(|change| is_key_in_range(&change.key, &range)) {
            return None;
        }
        let name = key_excerpt(prefix);
        Some(match &self.args.range_end {
            Some(_) => format!("Nothing in this range {ending}.\n"),
            None if prefix.is_empty() => format!("Nothing {ending}.\n"),
            None if self.args.exact => format!("Nothing with the key {name} {ending}.\n"),
            None => format!("Nothing under the prefix {name} {ending}.\n"),
        })
    }

    /// Returns the verb for the changes that the command looks for.
    pub(super) fn change_verb(&self) -> &'static str {
        if self.args.only_deleted { "was deleted" } else { "has changed" }
    }

    /// Returns the flags that a suggested `revert` shares with this one, each preceded by a space.
    pub(super) fn flags_for_advice(&self) -> String {
        let Request { args, globals, .. } = self;
        let hiding = if args.show_values { "" } else { " --show-values=false" };
        let span = match &args.range_end {
            Some(end) => &format!(" --range-end={}", shell_word(bytes(end))),
            None if args.exact => " --exact",
            None => "",
        };
        format!("{span}{hiding}{}{}", args.backup.to_flags(), globals.connection_flags)
    }
}
