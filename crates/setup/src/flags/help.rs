//! Writes `--help` in etcd's layout.

use super::table::{Flag, Group, Kind, Status, all};

/// The text for standard error if the command line cannot be read.
pub const USAGE: &str = "\
Usage:

  kvd [flags]
    Start a kvd server.

  kvd --version
    Show the kvd version, and the etcd API version that it serves.

  kvd -h | --help
    Show the most common flags (-h) or all flags (--help).

  kvd --config-file FILE
    Read all settings from a YAML file. Other flags and environment variables are then ignored.
";

/// The examples at the start of `--help`. The packaging scripts treat every line that starts with two spaces
/// and `--` as a flag's entry, so continuation lines must be indented further.
const EXAMPLES: &str = r"Examples:

  # Start a single member that serves clients on localhost:2379.
  kvd --data-dir=data

  # Start m0 of a three-member cluster. Start m1 and m2 in the same way.
  kvd --name=m0 --data-dir=/var/lib/kvd \
    --listen-client-urls=http://0.0.0.0:2379 \
    --advertise-client-urls=http://m0:2379 \
    --listen-peer-urls=http://0.0.0.0:2380 \
    --initial-advertise-peer-urls=http://m0:2380 \
    --initial-cluster=m0=http://m0:2380,m1=http://m1:2380,m2=http://m2:2380

  # Check a config file without starting the member.
  kvd --config-file=/etc/kvd/kvd.yaml --check-config
";

/// The text of `-h`. It fits an 80 by 24 terminal.
pub const SHORT: &str = "\
Usage: kvd [flags]        Without flags, one member serves localhost:2379.

  --name NAME                         this member's name
  --data-dir DIR                      data directory (default NAME.etcd)
  --listen-client-urls URLS           URLs to listen on for clients
  --advertise-client-urls URLS        URLs that clients connect to
  --listen-peer-urls URLS             URLs to listen on for other members
  --initial-advertise-peer-urls URLS  URLs that other members connect to
  --initial-cluster NAME=URL,...      all members of a new cluster
  --initial-cluster-state existing    join a running cluster
  --initial-cluster-token TEXT        unique token for a new cluster
  --cert-file FILE, --key-file FILE   TLS; `kvctl certs` creates the files
  --quota-backend-bytes SIZE          maximum store size, such as 8GiB
  --auto-compaction-retention TIME    history to keep, such as 1h
  --backup-to URL                     continuous backup: s3://BUCKET/PATH
  --config-file FILE                  read all settings from YAML instead
  --check-config                      check the settings, then exit
  --version

Every flag has an environment variable, such as KVD_DATA_DIR for --data-dir.
`kvd --help` lists all flags.
";

/// Returns the text of `--help`.
pub fn help() -> String {
    let mut text = format!(
        "{EXAMPLES}\n{USAGE}\n\
         Every flag has an environment variable, such as KVD_DATA_DIR or ETCD_DATA_DIR for \
         --data-dir. KVD_ takes precedence.\n\
         Lists are separated by commas. Flags marked (not built) are unsupported and rejected.\n"
    );
    for group in Group::SHOWN {
        text.push_str(&format!("\n{}:\n", group.title()));
        for flag in all().filter(|flag| flag.group == group) {
            append_flag_help(&mut text, flag);
        }
    }
    text.push_str("\nThe unsafe flags can break the guarantees of the consensus protocol.\n");
    text
}

fn append_flag_help(text: &mut String, flag: &Flag) {
    let status_note = match flag.status {
        Status::Unsupported(_) => " (not built)",
        Status::Ignored(_) => " (no effect)",
        _ => "",
    };
    let default = if flag.name == "data-dir" { "${name}.etcd" } else { flag.default };
    text.push_str(&format!("  --{} '{default}'{status_note}\n    {}\n", flag.name, flag.help));
    match flag.kind {
        Kind::Gates => {
            for line in crate::gates::known() {
                text.push_str(&format!("      {line}\n"));
            }
        }
        Kind::Choice(words) => {
            text.push_str(&format!("    One of: {}.\n", words.join(", ")));
        }
        _ => {}
    }
}
