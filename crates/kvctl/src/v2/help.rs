//! Builds the help texts of the v2 API commands, in etcdctl's layout.

use kvd_api::ETCD_VERSION;

use super::table::{COMMANDS, Command, Flag, FlagKind, GLOBAL_FLAGS, MEMBER_COMMANDS, MEMBER_HELP};

/// Returns the top-level help.
pub(super) fn root_help() -> String {
    let mut rows: Vec<(String, &str)> =
        COMMANDS.iter().map(|command| (command.name.to_owned(), command.help)).collect();
    rows.push(("member".to_owned(), MEMBER_HELP));
    rows.push(("help, h".to_owned(), "explain a command and its flags"));
    let mut options: Vec<_> = GLOBAL_FLAGS.iter().map(flag_row).collect();
    options.push(("--help, -h".to_owned(), "show help".to_owned()));
    options.push(("--version, -v".to_owned(), "print the version".to_owned()));
    format!(
        "NAME:\n   kvctl - Uses the v2 API of kvd and etcd clusters.\n\nUSAGE:\n   kvctl \
         [global options] command [command options] [arguments...]\n\nVERSION:\n   \
         {ETCD_VERSION}\n\nCOMMANDS:\n{}\nGLOBAL OPTIONS:\n{}",
        format_table(rows),
        format_table(options)
    )
}

/// Returns the help of `member`.
pub(super) fn member_help() -> String {
    let rows =
        MEMBER_COMMANDS.iter().map(|command| (command.name.replace("member ", ""), command.help));
    format!(
        "NAME:\n   kvctl member - {MEMBER_HELP}\n\nUSAGE:\n   kvctl member command [command \
         options] [arguments...]\n\nCOMMANDS:\n{}\nOPTIONS:\n   --help, -h  show help\n   \n",
        format_table(rows)
    )
}

/// Returns the help of one command.
pub(super) fn command_help(command: &Command) -> String {
    let name = command.name;
    let help = command.help;
    let args = command.args;
    let options = match command.flags {
        [] => "",
        _ => "[command options] ",
    };
    let mut text =
        format!("NAME:\n   kvctl {name} - {help}\n\nUSAGE:\n   kvctl {name} {options}{args}\n");
    if !command.description.is_empty() {
        text.push_str(&format!("\nDESCRIPTION:\n   {}\n", command.description));
    }
    if !command.flags.is_empty() {
        text.push_str(&format!(
            "\nOPTIONS:\n{}   \n",
            format_table(command.flags.iter().map(flag_row))
        ));
    }
    text
}

/// Returns the two columns of a flag's help: its names with the value's placeholder, and its description.
fn flag_row(flag: &Flag) -> (String, String) {
    let dashes = if flag.name.len() == 1 { "-" } else { "--" };
    // A word in backquotes names the flag's value.
    let value_name = flag.help.split('`').nth(1).unwrap_or("value");
    let value = match flag.kind {
        FlagKind::Bool => String::new(),
        _ => format!(" {value_name}"),
    };
    let mut name = format!("{dashes}{}{value}", flag.name);
    if !flag.short.is_empty() {
        name.push_str(&format!(", -{}{value}", flag.short));
    }
    let default = match flag.default {
        "" => String::new(),
        default => format!(" (default: {default})"),
    };
    let help = flag.help.replace('`', "");
    (name, format!("{help}{default}"))
}

fn format_table<T: AsRef<str>>(rows: impl IntoIterator<Item = (String, T)>) -> String {
    let rows: Vec<_> = rows.into_iter().collect();
    let width = rows.iter().map(|(name, _)| name.len()).max().unwrap_or(0);
    rows.iter().map(|(name, help)| format!("   {name:width$}  {}\n", help.as_ref())).collect()
}
