//! One entry of the table: name, type, default, effect and help of a flag.

/// The type of a flag's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// `true` or `false` in Go's spellings. The flag alone means true.
    Bool,
    /// The flag needs no value. If one is given, it is ignored.
    Bare,
    /// Any string. It is validated further when the flags are converted to settings.
    Text,
    /// A password or token.
    Secret,
    /// `NAME` or `NAME:PASSWORD`.
    Login,
    /// A URL whose query may hold a token.
    SecretUrl,
    /// A signed 64-bit number in Go's syntax.
    Int,
    /// A signed number of bytes, a size with a unit, or `auto`.
    SizeOrAuto,
    /// An unsigned number of bytes, or a size with a unit, such as `8GiB`.
    Size,
    /// An unsigned 64-bit number in Go's syntax.
    Uint,
    /// An unsigned 32-bit number in Go's syntax.
    Uint32,
    /// A duration in Go's syntax, such as `1h30m`.
    Duration,
    /// URLs, separated by commas.
    Urls,
    /// A comma-separated list of strings.
    List,
    /// `*`, or URLs, separated by commas.
    Origins,
    /// One of these words.
    Choice(&'static [&'static str]),
    /// `Name=true,Name=false`.
    Gates,
}

impl Kind {
    /// Reports whether a value may hold a secret.
    pub fn is_secret(self) -> bool {
        matches!(self, Kind::Secret | Kind::Login | Kind::SecretUrl)
    }
}

/// The effect of a flag.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Status {
    /// The flag changes the settings.
    Works,
    /// kvd does not support the flag. Any value but the default is refused with this error message.
    Unsupported(&'static str),
    /// The flag has no effect. kvd accepts it and logs this reason.
    Ignored(&'static str),
    /// A deprecated name for the flag given here.
    Alias(&'static str),
    /// A deprecated boolean flag that sets the feature gate given here.
    Gate(&'static str),
}

/// The heading under which the help lists a flag.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Group {
    /// Settings of this member alone.
    Member,
    /// Discovery of members, and changes of the cluster.
    Clustering,
    /// TLS and allowed HTTP origins.
    Security,
    /// Users and tokens.
    Auth,
    /// Metrics and profiles.
    Monitoring,
    /// Logs.
    Logging,
    /// Distributed tracing.
    Tracing,
    /// Checks, compaction and other tuning.
    Features,
    /// Flags that can lose data.
    Unsafe,
    /// Flags that etcd does not have.
    Own,
    /// Flags from etcd 3.4 and 3.5, which are not listed in the help.
    Legacy,
}

impl Group {
    /// The headings in the order of the help.
    pub const SHOWN: [Group; 10] = [
        Group::Member,
        Group::Clustering,
        Group::Security,
        Group::Auth,
        Group::Monitoring,
        Group::Logging,
        Group::Tracing,
        Group::Features,
        Group::Unsafe,
        Group::Own,
    ];

    /// Returns the text of the heading.
    pub fn title(self) -> &'static str {
        match self {
            Group::Member => "Member",
            Group::Clustering => "Clustering",
            Group::Security => "Security",
            Group::Auth => "Auth",
            Group::Monitoring => "Profiling and Monitoring",
            Group::Logging => "Logging",
            Group::Tracing => "Distributed tracing",
            Group::Features => "Features",
            Group::Unsafe => "Unsafe features",
            Group::Own => "Specific to kvd",
            Group::Legacy => "Flags from etcd 3.4 and 3.5",
        }
    }
}

/// The definition of a command-line flag.
#[derive(Clone, Copy, Debug)]
pub struct Flag {
    /// The name, without leading dashes.
    pub name: &'static str,
    /// The type of the value.
    pub kind: Kind,
    /// The default as text.
    pub default: &'static str,
    /// Whether kvd supports, ignores or rejects the flag.
    pub status: Status,
    /// The heading in the help.
    pub group: Group,
    /// One sentence for the help.
    pub help: &'static str,
}

impl Flag {
    /// Returns true if the flag changes how a member runs, so that a typo in its name matters.
    pub(crate) fn has_effect(&self) -> bool {
        self.status == Status::Works && !matches!(self.name, "version" | "check-config")
    }

    /// Returns the environment variable with this prefix, such as `ETCD_DATA_DIR`.
    pub fn variable(&self, prefix: &str) -> String {
        format!("{prefix}_{}", self.name.to_uppercase().replace(['-', '.'], "_"))
    }
}

/// Creates an entry of the table.
pub(super) const fn row(
    group: Group,
    name: &'static str,
    kind: Kind,
    default: &'static str,
    status: Status,
    help: &'static str,
) -> Flag {
    Flag { name, kind, default, status, group, help }
}
