//! Arguments of the `auth`, `user` and `role` commands.

use std::ffi::OsString;

use clap::{Args, Subcommand};

use super::common::PositionalArgs;

const APPLY_LONG_HELP: &str =
    "Makes users, roles, quotas and rate limits match a YAML file, and prints the \
    changes.\nA listed user or role gets exactly what the file says. For example:

enabled: true
users:
  - {name: root, passwordEnv: ROOT_PASSWORD, roles: [root]}
  - {name: shop, passwordFile: shop.password, roles: [shop]}
roles:
  - {name: shop, permissions: [{access: readwrite, prefix: shop/}]}
quotas:
  - {prefix: shop/, bytes: 200MB, keys: 100000}
limits:
  - {user: shop, requests: 1000}
";

#[derive(Args, Clone, Debug)]
#[command(override_usage = "apply [options] <file>")]
pub(crate) struct AuthApplyArgs {
    #[arg(hide = true)]
    pub(crate) words: Vec<OsString>,
    /// Print the changes without making them
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Delete unlisted users, roles, quotas and limits, but only of the kinds that the file lists
    #[arg(long)]
    pub(crate) prune: bool,
}

#[derive(Subcommand, Clone, Debug)]
pub(crate) enum AuthCommand {
    /// Makes users, roles, quotas and rate limits match a file
    #[command(long_about = APPLY_LONG_HELP)]
    Apply(AuthApplyArgs),
    /// Turns authentication off, which gives every client full access
    Disable(PositionalArgs),
    /// Turns authentication on. The user root must exist and have the role root
    Enable(PositionalArgs),
    /// Shows whether authentication is on
    Status(PositionalArgs),
}

#[derive(Subcommand, Clone, Debug)]
pub(crate) enum UserCommand {
    /// Creates a user without any roles
    Add(UserAddArgs),
    /// Removes a user's account
    #[command(override_usage = "delete <user name>")]
    Delete(PositionalArgs),
    /// Shows a user's roles
    Get(UserGetArgs),
    /// Gives a user the permissions of a role
    #[command(override_usage = "grant-role <user name> <role name>")]
    GrantRole(PositionalArgs),
    /// Prints the name of every user
    List(PositionalArgs),
    /// Sets a new password for a user
    Passwd(UserPasswdArgs),
    /// Takes a role away from a user
    #[command(override_usage = "revoke-role <user name> <role name>")]
    RevokeRole(PositionalArgs),
}

#[derive(Args, Clone, Debug)]
#[command(override_usage = "add <user name or user:password> [options]")]
pub(crate) struct UserAddArgs {
    #[arg(hide = true)]
    pub(crate) words: Vec<OsString>,
    /// Prompt for the password. With --interactive=false, read it from standard input
    #[arg(long, default_value = "true")]
    pub(crate) interactive: bool,
    /// Use this password instead of prompting for one
    #[arg(long, value_name = "string", default_value = "", hide_default_value = true)]
    pub(crate) new_user_password: String,
    /// Set no password, so that the user can log in only with a client certificate
    #[arg(long)]
    pub(crate) no_password: bool,
}

#[derive(Args, Clone, Debug)]
#[command(override_usage = "get <user name> [options]")]
pub(crate) struct UserGetArgs {
    #[arg(hide = true)]
    pub(crate) words: Vec<OsString>,
    /// Also list what each role permits
    #[arg(long)]
    pub(crate) detail: bool,
}

#[derive(Args, Clone, Debug)]
#[command(override_usage = "passwd <user name> [options]")]
pub(crate) struct UserPasswdArgs {
    #[arg(hide = true)]
    pub(crate) words: Vec<OsString>,
    /// Prompt for the password. With --interactive=false, read it from standard input
    #[arg(long, default_value = "true")]
    pub(crate) interactive: bool,
}

#[derive(Subcommand, Clone, Debug)]
pub(crate) enum RoleCommand {
    /// Creates a role without any permissions
    #[command(override_usage = "add <role name>")]
    Add(PositionalArgs),
    /// Removes a role, and takes it away from its users
    #[command(override_usage = "delete <role name>")]
    Delete(PositionalArgs),
    /// Shows the keys that a role may read and write
    #[command(override_usage = "get <role name>")]
    Get(PositionalArgs),
    /// Gives a role read, write or readwrite access to a key or a range
    GrantPermission(GrantPermissionArgs),
    /// Prints the name of every role
    List(PositionalArgs),
    /// Removes a role's access to a key or a range
    RevokePermission(RevokePermissionArgs),
}

#[derive(Args, Clone, Debug)]
#[command(override_usage = "grant-permission [options] <role name> <permission type> <key> \
                            [endkey]")]
pub(crate) struct GrantPermissionArgs {
    #[arg(hide = true)]
    pub(crate) words: Vec<OsString>,
    /// cover every key that starts with the given key
    #[arg(long)]
    pub(crate) prefix: bool,
    /// cover the given key and every key that sorts after it
    #[arg(long)]
    pub(crate) from_key: bool,
}

#[derive(Args, Clone, Debug)]
#[command(override_usage = "revoke-permission <role name> <key> [endkey]")]
pub(crate) struct RevokePermissionArgs {
    #[arg(hide = true)]
    pub(crate) words: Vec<OsString>,
    /// remove a permission that was granted with --prefix
    #[arg(long)]
    pub(crate) prefix: bool,
    /// remove a permission that was granted with --from-key
    #[arg(long)]
    pub(crate) from_key: bool,
}
