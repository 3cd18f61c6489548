//! All commands and flags of API 2, in the order of the help.

/// The kind of a flag's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FlagKind {
    /// No value, or `=true` or `=false`.
    Bool,
    Int,
    Text,
    /// A duration in Go's form.
    Duration,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Flag {
    pub(super) name: &'static str,
    /// The flag's short form, or empty if it has none.
    pub(super) short: &'static str,
    pub(super) kind: FlagKind,
    /// The default that the help shows; empty if there is none.
    pub(super) default: &'static str,
    pub(super) help: &'static str,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Command {
    pub(super) name: &'static str,
    pub(super) help: &'static str,
    pub(super) args: &'static str,
    /// An additional paragraph for the help. It may be empty.
    pub(super) description: &'static str,
    pub(super) flags: &'static [Flag],
}

const fn flag(
    name: &'static str,
    short: &'static str,
    kind: FlagKind,
    default: &'static str,
    help: &'static str,
) -> Flag {
    Flag { name, short, kind, default, help }
}

const fn command(
    name: &'static str,
    help: &'static str,
    args: &'static str,
    flags: &'static [Flag],
) -> Command {
    Command { name, help, args, description: "", flags }
}

use FlagKind::{Bool, Duration, Int, Text};

const TTL_FLAG: Flag = flag("ttl", "", Int, "0", "expire after this many seconds");
const SORT_FLAG: Flag = flag("sort", "", Bool, "", "sort the keys by name");
const QUORUM_FLAG: Flag = flag("quorum", "q", Bool, "", "make the read linearizable");
const AFTER_INDEX_FLAG: Flag = flag("after-index", "", Int, "0", "skip changes up to this index");

// The global flags. The tables are formatted by hand, because rustfmt would put each field on a separate
// line.
#[rustfmt::skip]
pub(super) const GLOBAL_FLAGS: &[Flag] = &[
    flag("debug", "", Bool, "",
        "print each request as a curl command"),
    flag("no-sync", "", Bool, "",
        "use the given endpoints without asking for the member list"),
    flag("output", "o", Text, "\"simple\"",
        "print results in this `format`: simple, extended or json"),
    flag("discovery-srv", "D", Text, "",
        "find the endpoints in this domain's DNS SRV records"),
    flag("insecure-discovery", "", Bool, "",
        "also use the endpoints without TLS that --discovery-srv finds"),
    flag("peers", "C", Text, "", "an older name for --endpoints"),
    flag("endpoint", "", Text, "", "an older name for --endpoints"),
    flag("endpoints", "", Text, "",
        "URLs of the members, separated by commas (default: \
         \"http://127.0.0.1:2379,http://127.0.0.1:4001\")"),
    flag("cert-file", "", Text, "", "file with the client certificate for mTLS"),
    flag("key-file", "", Text, "", "file with the private key for --cert-file"),
    flag("ca-file", "", Text, "",
        "file with the CA certificates to trust"),
    flag("username", "u", Text, "",
        "log in as name or name:password; without a password, kvctl asks for one"),
    flag("timeout", "", Duration, "2s", "how long to wait for each connection"),
    flag("total-timeout", "", Duration, "5s",
        "how long the whole command may take, unless it is a watch"),
];

/// etcdctl commands that kvctl recognises but does not implement.
pub(super) const UNSUPPORTED_COMMANDS: [&str; 5] = ["backup", "user", "role", "auth", "import"];

#[rustfmt::skip]
pub(super) const COMMANDS: &[Command] = &[
    command("cluster-health", "report whether each member is healthy", " ", &[
        flag("forever", "f", Bool, "", "repeat every 10 seconds until interrupted"),
    ]),
    command("mk", "create a key, and fail if it exists", "<key> <value>", &[
        flag("in-order", "", Bool, "", "add a sequentially numbered key to <key>"), TTL_FLAG,
    ]),
    command("mkdir", "create a directory, and fail if it exists", "<key>", &[TTL_FLAG]),
    command("rm", "delete a key, or with a flag, a directory", "<key>", &[
        flag("dir", "", Bool, "", "delete an empty directory or a key"),
        flag("recursive", "r", Bool, "",
            "delete a directory with everything in it"),
        flag("with-value", "", Text, "", "only if the key has this value"),
        flag("with-index", "", Int, "0", "only if the key last changed at this index"),
    ]),
    command("rmdir", "delete an empty directory or a key", "<key>",
        &[]),
    command("get", "print a key's value", "<key>", &[SORT_FLAG, QUORUM_FLAG]),
    command("ls", "list a directory", "[key]", &[
        SORT_FLAG,
        flag("recursive", "r", Bool, "",
            "also list its subdirectories"),
        flag("p", "", Bool, "", "mark directories with a trailing /"),
        QUORUM_FLAG,
    ]),
    Command {
        name: "set",
        help: "write a key",
        args: "<key> <value>",
        description: "Creates or overwrites a key. If the value starts with a dash, write -- \
                      first:\n\n   $ kvctl set -- offset -5",
        flags: &[
            TTL_FLAG,
            flag("swap-with-value", "", Text, "", "only if the key has this value"),
            flag("swap-with-index", "", Int, "0", "only if the key last changed at this index"),
        ],
    },
    command("setdir", "write a directory, with an optional TTL", "<key>",
        &[TTL_FLAG]),
    command("update", "change a key, and fail if it is missing", "<key> <value>", &[TTL_FLAG]),
    command("updatedir", "change a directory's TTL", "<key> <value>", &[TTL_FLAG]),
    command("watch", "print a key's next change", "<key>", &[
        flag("forever", "f", Bool, "", "print every change until interrupted"),
        AFTER_INDEX_FLAG,
        flag("recursive", "r", Bool, "", "also watch the keys below it"),
    ]),
    command("exec-watch", "run a command whenever a key changes",
        "<key> <command> [args...]", &[
        AFTER_INDEX_FLAG,
        flag("recursive", "r", Bool, "", "also watch the keys below it"),
    ]),
];

/// The commands of `member`.
#[rustfmt::skip]
pub(super) const MEMBER_COMMANDS: &[Command] = &[
    command("member list", "show the members with their IDs and URLs", " ", &[]),
    command("member add", "register a new member", "<name> <peerURL>", &[]),
    command("member remove", "take a member out of the cluster", "<memberID>", &[]),
    command("member update", "change a member's peer URLs",
        "<memberID> <peerURLs>", &[]),
];

/// The help of `member`.
pub(super) const MEMBER_HELP: &str = "show and change the cluster's members";
