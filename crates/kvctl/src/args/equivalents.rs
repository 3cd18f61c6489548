//! Maps commands and flags that users know from other tools to their kvctl equivalents.

use std::ffi::OsString;

/// For each kvctl command, its names in redis-cli, consul, kubectl, the shell and etcdctl's API 2.
const FOREIGN_COMMAND_HINTS: [(&str, &[&str]); 14] = [
    ("kvctl get --prefix --keys-only PREFIX", &["ls", "list", "keys", "scan", "dir"]),
    ("kvctl get KEY", &["cat", "read", "show", "mget"]),
    ("kvctl get KEY --write-out=fields", &["describe", "stat"]),
    ("kvctl put KEY VALUE", &["set", "mk", "create", "write", "add", "insert"]),
    ("kvctl del KEY", &["delete", "rm", "remove", "unset", "unlink", "rmdir"]),
    ("kvctl endpoint status --cluster --write-out=table", &["status", "info", "leader", "stats"]),
    ("kvctl endpoint health --cluster", &["health", "cluster-health", "ping"]),
    ("kvctl member list", &["members", "nodes", "peers"]),
    ("kvctl snapshot save FILE", &["bgsave", "dump", "save"]),
    ("kvutl snapshot restore FILE", &["restore", "load"]),
    ("kvctl watch --prefix PREFIX", &["monitor", "subscribe", "tail"]),
    ("kvctl lease grant SECONDS", &["expire", "ttl", "session"]),
    ("kvctl get, put and del take keys directly", &["kv", "key"]),
    ("kvctl --user NAME[:PASSWORD]", &["login", "whoami"]),
];

/// Maps flags of other tools (right) to the kvctl flag or advice that is suggested instead (left).
const FOREIGN_FLAG_HINTS: [(&str, &[&str]); 5] = [
    (
        "--write-out=json, or -w json; also simple, table, fields and protobuf",
        &["-o", "-ojson", "-oyaml", "--output", "--format", "--json", "--out"],
    ),
    ("--prefix", &["-r", "-R", "--recursive", "--recurse"]),
    (
        "--endpoints=HOST:PORT",
        &["-p", "--host", "--port", "--http-addr", "--server", "-s", "--endpoint", "-e"],
    ),
    ("--keys-only", &["--keys"]),
    ("--rev=REVISION", &["--revision"]),
];

fn find_kvctl_equivalent(table: &[(&'static str, &[&str])], word: &str) -> Option<&'static str> {
    let (equivalent, _) = table.iter().find(|(_, words)| words.contains(&word))?;
    Some(equivalent)
}

/// Returns a hint with the kvctl equivalent of an unknown command, if there is one.
pub(super) fn hint_for_foreign_command(word: &str) -> Option<String> {
    let equivalent = find_kvctl_equivalent(&FOREIGN_COMMAND_HINTS, word)?;
    Some(format!("\nDid you mean this?\n\t{equivalent}\n\n"))
}

/// If the user typed `snapshot restore`, which kvctl does not have, returns a hint to run that command with
/// kvutl, the offline tool.
pub(super) fn hint_for_snapshot_restore(words: &[OsString]) -> Option<String> {
    words.iter().skip_while(|word| *word != "snapshot").any(|word| word == "restore").then(|| {
        "\nSnapshots are restored offline, with kvutl:\n\tkvutl snapshot restore FILE --data-dir=DIR\n\n".to_owned()
    })
}

/// Returns a hint with the kvctl equivalent of an unknown flag, if there is one.
pub(super) fn hint_for_foreign_flag(word: &str) -> Option<String> {
    let name = word.split('=').next().unwrap_or(word);
    let equivalent = find_kvctl_equivalent(&FOREIGN_FLAG_HINTS, name)?;
    Some(format!("Did you mean {equivalent}?\n\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_equivalent_is_a_command_of_kvctl() {
        let root = super::super::command();
        let ours: Vec<&str> = root.get_subcommands().map(clap::Command::get_name).collect();
        for (_, words) in FOREIGN_COMMAND_HINTS {
            for word in words {
                let is_ours = ours.iter().any(|name| name.starts_with(word));
                assert!(!is_ours, "{word} is a command, or short for one");
            }
        }
        let flags: Vec<String> = root
            .get_arguments()
            .flat_map(|arg| {
                let long = arg.get_long().map(|long| format!("--{long}"));
                long.into_iter().chain(arg.get_short().map(|short| format!("-{short}")))
            })
            .collect();
        for (_, words) in FOREIGN_FLAG_HINTS {
            for word in words {
                assert!(!flags.iter().any(|flag| flag == word), "{word} is a flag");
            }
        }
    }
}
