//! Arguments of `quota` and `limit`.

use std::ffi::OsString;

use clap::{Args, Subcommand};

use super::common::PositionalArgs;

/// The internal name of the `--user` flag in `limit set` and `limit delete`. It keeps clap from confusing
/// that flag with the global `--user`, which is the login.
pub(super) const LIMITED_USER_FLAG: &str = "limited-user";

pub(super) const QUOTA_LONG_HELP: &str = "Limits the number and size of the keys under a prefix.\n\
    Once the quota is reached, new keys are rejected. Existing keys may grow until usage reaches \
    110%.\n\n\
    $ kvctl quota set /tenant-a/ --bytes=200MB --keys=100000\n\
    $ kvctl quota list\n\
    $ kvctl quota delete /tenant-a/\n";

pub(super) const LIMIT_LONG_HELP: &str = "Limits the request rate of a user or an address. Limits are per \
    second and apply to each member separately.\n\
    Requests above the limit are first delayed, then rejected.\n\
    To log in, put your own --user before the command: kvctl --user=root limit set --user=batch\n\n\
    $ kvctl limit set --user=batch --requests=100 --bytes=5MB\n\
    $ kvctl limit set --address=10.0.0.7 --requests=0\n\
    $ kvctl limit list\n\
    $ kvctl limit delete --user=batch\n";

#[derive(Subcommand, Clone, Debug)]
pub(crate) enum QuotaCommand {
    /// Sets the quota of a prefix, or replaces it
    Set(QuotaSetArgs),
    /// Lists the quotas with their usage
    List(PositionalArgs),
    /// Deletes the quota of a prefix
    #[command(override_usage = "delete <prefix>")]
    Delete(PositionalArgs),
}

#[derive(Args, Clone, Debug)]
#[command(override_usage = "set [options] <prefix>")]
pub(crate) struct QuotaSetArgs {
    #[arg(hide = true)]
    pub(crate) words: Vec<OsString>,
    /// Maximum total size of the current keys and values, such as 200MB or 1GiB
    #[arg(long, value_name = "string", value_parser = parse_size)]
    pub(crate) bytes: Option<u64>,
    /// Maximum number of keys
    #[arg(long, value_name = "int", value_parser = parse_count)]
    pub(crate) keys: Option<u64>,
    /// Maximum size of all revisions since the last compaction (default 4 times --bytes, and at least 1MB)
    #[arg(long, value_name = "string", value_parser = parse_size)]
    pub(crate) history_bytes: Option<u64>,
    /// Log and count writes that exceed the quota instead of rejecting them
    #[arg(long)]
    pub(crate) warn_only: bool,
}

#[derive(Subcommand, Clone, Debug)]
pub(crate) enum LimitCommand {
    /// Sets the rate limit of a user or an address, or replaces it
    Set(LimitSetArgs),
    /// Lists the rate limits
    List(PositionalArgs),
    /// Deletes the rate limit of a user or an address
    #[command(override_usage = "delete --user=<name>|--address=<ip>")]
    Delete(LimitTargetArgs),
}

#[derive(Args, Clone, Debug)]
pub(crate) struct LimitTargetArgs {
    #[arg(hide = true)]
    pub(crate) words: Vec<OsString>,
    /// The user to limit, or the common name in the client's certificate
    #[arg(long = LIMITED_USER_FLAG, value_name = "string")]
    pub(crate) limited_user: Option<String>,
    /// The IP address to limit
    #[arg(long, value_name = "string")]
    pub(crate) address: Option<String>,
}

#[derive(Args, Clone, Debug)]
#[command(override_usage = "set --user=<name>|--address=<ip> [options]")]
pub(crate) struct LimitSetArgs {
    #[command(flatten)]
    pub(crate) limited: LimitTargetArgs,
    /// Maximum requests per second; 0 blocks the client
    #[arg(long, value_name = "int", value_parser = parse_count)]
    pub(crate) requests: Option<u64>,
    /// Maximum request and response bytes per second, such as 5MB
    #[arg(long, value_name = "string", value_parser = parse_size)]
    pub(crate) bytes: Option<u64>,
}

fn parse_count(text: &str) -> Result<u64, String> {
    text.parse().map_err(|_| "expected a whole number, 0 or more".to_owned())
}

/// Parses a size in bytes, with an optional unit such as `MB`.
fn parse_size(text: &str) -> Result<u64, String> {
    kvd_base::amounts::parse_size(text).ok_or_else(|| kvd_base::amounts::SIZE_ADVICE.to_owned())
}

/// In `limit set` and `limit delete`, renames the `--user` flag that selects the rate-limited user to
/// [`LIMITED_USER_FLAG`]. `original` is the command line as typed; `reordered` has the command names first.
///
/// A `--user` before the word `limit` is the login, and is not renamed. Neither is a `--user` that has a
/// password or is `root`, if `--address` or another `--user` selects the client to limit.
pub(super) fn rename_user_flag(
    original: &[OsString],
    mut reordered: Vec<OsString>,
) -> Vec<OsString> {
    if !matches!(&reordered[..], [limit, verb, ..] if limit == "limit" && verb != "list") {
        return reordered;
    }
    // Skip any global flags that the user typed before `limit`, because a `--user` among them is the login.
    // In `reordered`, they directly follow `limit set` or `limit delete`.
    let moved = original.iter().zip(&reordered[2..]).take_while(|(a, b)| a == b);
    let first = 2 + moved.count();
    let word = |at: usize| reordered.get(at).and_then(|it| it.to_str());
    let users = (first..reordered.len()).filter_map(|at| {
        let name = match word(at)? {
            "--user" => word(at + 1)?,
            flag => flag.strip_prefix("--user=")?,
        };
        Some((name.contains(':'), name == "root", at))
    });
    let has_address = (0..reordered.len()).filter_map(word).any(|it| it.starts_with("--address"));
    if let Some((has_colon, is_root, at)) = users.min()
        && !(has_address && (has_colon || is_root))
    {
        let flag = word(at).unwrap_or_default().replacen("user", LIMITED_USER_FLAG, 1);
        reordered[at] = flag.into();
    }
    reordered
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::{command, help};

    #[test]
    fn sizes_have_decimal_and_binary_units() {
        let sizes = ["0", "12", "200MB", "5m", "1.5 KiB", "2Gi"].map(|it| parse_size(it).unwrap());
        assert_eq!(sizes, [0, 12, 200_000_000, 5_000_000, 1536, 2 << 30]);
        for wrong in ["", "MB", "-1", "0.1", "5XB", "5iB", "1e3", "99999999TB"] {
            assert!(parse_size(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn the_limited_user_is_told_from_the_login() {
        let renamed = |line: &str| {
            let original: Vec<OsString> = line.split(' ').map(OsString::from).collect();
            let reordered = help::move_commands_first(&command(), &original).1;
            rename_user_flag(&original, reordered).join(" ".as_ref()).into_string().unwrap()
        };
        for (line, expected) in [
            ("limit set --user=a", "limit set --limited-user=a"),
            ("--user b limit delete --user a:x", "limit delete --user b --limited-user a:x"),
            ("limit set --user=root:pw --user=a", "limit set --user=root:pw --limited-user=a"),
            (
                "limit set --user=root --user=root:pw",
                "limit set --limited-user=root --user=root:pw",
            ),
            ("limit set --address=::1 --user=root", "limit set --address=::1 --user=root"),
            ("limit list --user=a", "limit list --user=a"),
        ] {
            assert_eq!(renamed(line), expected);
        }
    }
}
