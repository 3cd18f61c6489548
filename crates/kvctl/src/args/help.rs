//! Builds help and usage texts in the layout of cobra, etcdctl's Go library, from the clap definitions.

use std::ffi::OsString;

use clap::{Arg, Command};
use kvd_base::go::quote::quote;
use strsim::levenshtein;

use super::limits::LIMITED_USER_FLAG;

const GLOBAL_OPTIONS_HINT: &str =
    "Run \"kvctl options\" to see the flags that every command accepts.\n";

const ROOT_HELP_EXAMPLES: &str = "
Examples:
  kvctl playground                  # start a temporary cluster
  kvctl put app/color blue
  kvctl get app/ --prefix
  kvctl watch app/ --prefix
  kvctl diff app/ --from=10m        # show changes in the last ten minutes
  kvctl --endpoints=10.0.0.1:2379 member list -w table
  kvctl doctor                      # diagnose problems and suggest fixes

";

/// Names of commands are padded to at least this width.
const COMMAND_NAME_WIDTH_MIN: usize = 11;

/// Commands that etcdctl does not have. An ambiguous abbreviation selects another command in preference to
/// these.
const KVCTL_ONLY_COMMANDS: &[&str] = &[
    "apply",
    "certs",
    "cp",
    "diff",
    "doctor",
    "edit",
    "export",
    "find",
    "history",
    "import",
    "limit",
    "mv",
    "playground",
    "profile",
    "quota",
    "revert",
    "top",
    "tree",
];

/// The headings in `kvctl --help`, each with the commands that are listed under it.
const COMMAND_GROUPS: [(&str, &[&str]); 8] = [
    ("Key-value commands", &["compaction", "del", "get", "lease", "put", "txn", "watch"]),
    (
        "Browsing and editing commands",
        &["apply", "cp", "edit", "export", "find", "import", "mv", "tree"],
    ),
    ("History commands", &["diff", "history", "revert"]),
    (
        "Cluster maintenance commands",
        &[
            "alarm",
            "autopilot",
            "backup",
            "defrag",
            "doctor",
            "downgrade",
            "endpoint",
            "follow",
            "member",
            "mirror",
            "move-leader",
            "snapshot",
            "top",
            "upgrade",
        ],
    ),
    ("Concurrency commands", &["elect", "lock"]),
    ("Authentication commands", &["auth", "certs", "role", "user"]),
    ("Multi-tenancy commands", &["limit", "quota"]),
    (
        "Utility commands",
        &[
            "check",
            "completion",
            "help",
            "make-mirror",
            "options",
            "playground",
            "profile",
            "version",
        ],
    ),
];

/// Returns the chain of commands that the words select, from the root to the subcommand.
pub(super) fn command_path<'c>(root: &'c Command, words: &[OsString]) -> Vec<&'c Command> {
    move_commands_first(root, words).0
}

/// Returns the chain of commands that the words select, and the words with the command names moved to the
/// front. clap requires that order, whereas cobra also accepts `--consistency s get a`. An unknown flag is
/// assumed to consume the next word.
pub(super) fn move_commands_first<'c>(
    root: &'c Command,
    words: &[OsString],
) -> (Vec<&'c Command>, Vec<OsString>) {
    let mut path = vec![root];
    let mut names = Vec::new();
    let mut rest = words.to_vec();
    while let Some(at) = first_positional(&path, &rest) {
        let name = rest[at].to_str().unwrap_or_default();
        let Some(command) = find_subcommand(path[path.len() - 1], name) else {
            break;
        };
        path.push(command);
        rest.remove(at);
        names.push(command.get_name().into());
    }
    names.extend(rest);
    (path, names)
}

/// Returns the position of the first word that is neither a flag nor a flag's value.
fn first_positional(path: &[&Command], words: &[OsString]) -> Option<usize> {
    let mut at = 0;
    while let Some(word) = words.get(at) {
        let word = word.to_string_lossy();
        match &word[..] {
            "--" => return None,
            "-" => return Some(at),
            _ if !word.starts_with('-') => return Some(at),
            _ if flag_takes_value(path, &word) => at += 2,
            _ => at += 1,
        }
    }
    None
}

/// Finds the subcommand with this name, or the only one that begins with it.
fn find_subcommand<'c>(command: &'c Command, word: &str) -> Option<&'c Command> {
    if let Some(exact) = command.get_subcommands().find(|subcommand| subcommand.get_name() == word)
    {
        return Some(exact);
    }
    let candidates =
        command.get_subcommands().filter(|subcommand| subcommand.get_name().starts_with(word));
    let (kvctl_only, from_etcdctl): (Vec<_>, Vec<_>) =
        candidates.partition(|subcommand| is_kvctl_only(subcommand.get_name()));
    match (&from_etcdctl[..], &kvctl_only[..]) {
        ([only], _) | ([], [only]) => Some(only),
        _ => None,
    }
}

fn is_kvctl_only(name: &str) -> bool {
    KVCTL_ONLY_COMMANDS.contains(&name) || name == "replace"
}

pub(super) fn flag_takes_value(path: &[&Command], word: &str) -> bool {
    let has_no_inline_value = match word.strip_prefix("--") {
        Some(name) => !name.contains('='),
        None => word.chars().count() == 2,
    };
    let mut args = path.iter().flat_map(|command| command.get_arguments());
    let flag = args.find(|arg| {
        let long = arg.get_long().map(|long| format!("--{long}"));
        let short = arg.get_short().map(|short| format!("-{short}"));
        long.as_deref() == Some(word) || short.as_deref() == Some(word)
    });
    let is_help = matches!(word, "--help" | "-h");
    has_no_inline_value && !is_help && flag.is_none_or(|arg| !pflag_type_name(arg).is_empty())
}

/// Returns the command's full name, such as `kvctl member list`.
pub(super) fn full_command_name(path: &[&Command]) -> String {
    let names: Vec<&str> = path.iter().map(|command| command.get_name()).collect();
    names.join(" ")
}

/// Returns the text of `--help`.
pub(super) fn help_text(path: &[&Command]) -> String {
    let command = path[path.len() - 1];
    let about = command
        .get_long_about()
        .or(command.get_about())
        .map(ToString::to_string)
        .unwrap_or_default();
    let examples = if path.len() == 1 { ROOT_HELP_EXAMPLES } else { "" };
    let text = format!("{}\n\n{}{examples}{GLOBAL_OPTIONS_HINT}", about.trim_end(), usage(path));
    match command.get_name() {
        // Append the global flags to the help of `kvctl options`. The man page is built from the help texts,
        // and would otherwise omit these flags.
        "options" => format!("{text}\n{}", global_options_help()),
        _ => text,
    }
}

/// Returns the usage that is printed after an error.
pub(super) fn usage(path: &[&Command]) -> String {
    let command = path[path.len() - 1];
    let mut text = format!("Usage:\n  {}\n", usage_line(path));
    let is_root = path.len() == 1;
    if is_root {
        for (title, names) in COMMAND_GROUPS {
            text.push_str(&format!("\n{title}\n"));
            for name in names {
                text.push_str(&format_command_row(
                    find_subcommand(command, name),
                    COMMAND_NAME_WIDTH_MIN,
                ));
            }
        }
    } else if command.has_subcommands() {
        text.push_str("\nAvailable Commands:\n");
        let mut subcommands: Vec<&Command> = command.get_subcommands().collect();
        subcommands.sort_by_key(|subcommand| subcommand.get_name());
        let width = subcommands
            .iter()
            .map(|subcommand| subcommand.get_name().len())
            .max()
            .unwrap_or(0)
            .max(COMMAND_NAME_WIDTH_MIN);
        for subcommand in subcommands {
            text.push_str(&format_command_row(Some(subcommand), width));
        }
    }
    if !is_root {
        let help = format!("help for {}", command.get_name());
        let arguments =
            command.get_arguments().filter(|arg| arg.get_id() != "help" && !arg.is_hide_set());
        let mut flags: Vec<FlagHelpRow> = arguments.map(FlagHelpRow::from_arg).collect();
        flags.push(FlagHelpRow { short: Some('h'), long: "help".into(), kind: "", usage: help });
        text.push_str(&format!("\nFlags:\n{}", format_flags(flags)));
        let parents = path[..path.len() - 1].iter().flat_map(|parent| parent.get_arguments());
        let inherited: Vec<FlagHelpRow> = parents
            .filter(|arg| arg.is_global_set() && !arg.is_hide_set())
            .map(FlagHelpRow::from_arg)
            .collect();
        if !inherited.is_empty() {
            text.push_str(&format!("\nGlobal Flags:\n{}", format_flags(inherited)));
        }
    }
    if command.has_subcommands() {
        let names = full_command_name(path);
        text.push_str(&format!(
            "\nUse \"{names} [command] --help\" for more information about a command.\n"
        ));
    }
    text
}

/// Returns the usage of the command `name`, for commands that validate their own arguments.
pub(crate) fn usage_for_command(name: &str) -> String {
    let root = super::command();
    let path = command_path(&root, &[OsString::from(name)]);
    format!("{}\n", usage(&path))
}

/// Suggests commands for a mistyped one.
pub(super) fn suggest_similar_commands(command: &Command, word: &str) -> String {
    let names: Vec<String> = command
        .get_subcommands()
        .filter(|subcommand| is_similar(word, subcommand.get_name()))
        .map(|subcommand| format!("\t{}\n", subcommand.get_name()))
        .collect();
    if names.is_empty() {
        return String::new();
    }
    format!("\nDid you mean this?\n{}\n", names.concat())
}

fn is_similar(word: &str, name: &str) -> bool {
    let distance = levenshtein(name, word);
    name.starts_with(word) || distance <= 2 && distance < name.len()
}

/// Suggests a correction for a mistyped flag of the last command in `path`.
pub(super) fn suggest_similar_flag(path: &[&Command], flag: &str) -> Option<String> {
    let word = flag.strip_prefix("--")?.split('=').next()?;
    let names =
        path.iter().flat_map(|command| command.get_arguments()).filter_map(|arg| arg.get_long());
    let (name, _) = names
        .map(|name| (name, levenshtein(name, word)))
        .filter(|(name, distance)| *distance <= 2 && *distance < name.len() / 2)
        .min_by_key(|(_, distance)| *distance)?;
    Some(format!("Did you mean --{name}?\n\n"))
}

/// Returns a hint that `--` must precede a value that starts with `-`. Returns `None` unless the command is
/// `put`.
pub(super) fn hint_for_dash_value(path: &[&Command], word: &str) -> Option<String> {
    let command = path.last()?.get_name();
    (command == "put")
        .then(|| format!("To use it as a value, put -- before it: put KEY -- {word}\n\n"))
}

/// Returns the text of `kvctl options`.
pub(crate) fn global_options_help() -> String {
    let root = super::command();
    let globals =
        root.get_arguments().filter(|arg| arg.is_global_set()).map(FlagHelpRow::from_arg).collect();
    format!("Every command accepts these flags:\n\n{}", format_flags(globals))
}

fn format_command_row(command: Option<&Command>, width: usize) -> String {
    let Some(command) = command else {
        return String::new();
    };
    let about = command.get_about().map(ToString::to_string).unwrap_or_default();
    format!("  {:width$} {about}\n", command.get_name())
}

fn usage_line(path: &[&Command]) -> String {
    let command = path[path.len() - 1];
    if command.has_subcommands() {
        return format!("{} [command]", full_command_name(path));
    }
    let rendered = command.clone().render_usage().to_string();
    let usage = rendered.strip_prefix("Usage: ").unwrap_or(&rendered);
    // If the command has no custom usage text, show only its name instead of clap's generic usage.
    let usage = if usage.starts_with(command.get_name()) && has_custom_usage(command) {
        usage
    } else {
        command.get_name()
    };
    let line = format!("{} {usage}", full_command_name(&path[..path.len() - 1]));
    if command.get_name() == "completion" { line } else { format!("{line} [flags]") }
}

fn has_custom_usage(command: &Command) -> bool {
    let rendered = command.clone().render_usage().to_string();
    !rendered.contains("[OPTIONS]") && !rendered.contains("[WORDS]")
}

struct FlagHelpRow {
    short: Option<char>,
    long: String,
    kind: &'static str,
    usage: String,
}

impl FlagHelpRow {
    fn from_arg(arg: &Arg) -> FlagHelpRow {
        let mut usage = arg.get_help().map(ToString::to_string).unwrap_or_default();
        let kind = pflag_type_name(arg);
        let default = arg.get_default_values().first().and_then(|value| value.to_str());
        match (kind, default.unwrap_or_default()) {
            (_, "" | "false") | ("int", "0") => {}
            ("string", text) => usage.push_str(&format!(" (default {})", quote(text.as_bytes()))),
            ("strings", text) => usage.push_str(&format!(" (default [{text}])")),
            (_, text) => usage.push_str(&format!(" (default {text})")),
        }
        let long = arg.get_long().unwrap_or_default().replace(LIMITED_USER_FLAG, "user");
        FlagHelpRow { short: arg.get_short(), long, kind, usage }
    }
}

/// Returns the type of a flag's value as pflag names it; empty for a boolean.
fn pflag_type_name(arg: &Arg) -> &'static str {
    let name = arg.get_value_names().and_then(|names| names.first()).map(|name| name.as_str());
    match name {
        Some("int") => "int",
        Some("uint") => "uint",
        Some("duration") => "duration",
        Some("strings") => "strings",
        Some("string") => "string",
        _ => "",
    }
}

/// Lists flags in alphabetical order, with their descriptions aligned.
fn format_flags(mut flags: Vec<FlagHelpRow>) -> String {
    flags.sort_by(|a, b| a.long.cmp(&b.long));
    let heads: Vec<String> = flags
        .iter()
        .map(|flag| {
            let short = flag.short.map_or("    ".to_owned(), |short| format!("-{short}, "));
            let kind = if flag.kind.is_empty() { String::new() } else { format!(" {}", flag.kind) };
            format!("  {short}--{}{kind}", flag.long)
        })
        .collect();
    let width = heads.iter().map(String::len).max().unwrap_or(0);
    let lines =
        heads.iter().zip(&flags).map(|(head, flag)| format!("{head:width$}   {}\n", flag.usage));
    lines.collect()
}
