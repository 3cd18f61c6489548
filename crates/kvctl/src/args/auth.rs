//! Arguments of the `auth`, `user` and `role` commands. The help texts are copied from etcdctl, except for
//! that of `auth apply`.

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
    /// Disables authentication
    Disable(PositionalArgs),
    /// Enables authentication
    Enable(PositionalArgs),
    /// Returns authentication status
    Status(PositionalArgs),
}

#[derive(Subcommand, Clone, Debug)]
pub(crate) enum UserCommand {
    /// Adds a new user
    Add(UserAddArgs),
    /// Deletes a user
    #[command(override_usage = "delete <user name>")]
    Delete(PositionalArgs),
    /// Gets detailed information of a user
    Get(UserGetArgs),
    /// Grants a role to a user
    #[command(override_usage = "grant-role <user name> <role name>")]
    GrantRole(PositionalArgs),
    /// Lists all users
    List(PositionalArgs),
    /// Changes password of user
    Passwd(UserPasswdArgs),
    /// Revokes a role from a user
    #[command(override_usage = "revoke-role <user name> <role name>")]
    RevokeRole(PositionalArgs),
}

#[derive(Args, Clone, Debug)]
#[command(override_usage = "add <user name or user:password> [options]")]
pub(crate) struct UserAddArgs {
    #[arg(hide = true)]
    pub(crate) words: Vec<OsString>,
    /// Read password from stdin instead of interactive terminal
    #[arg(long, default_value = "true")]
    pub(crate) interactive: bool,
    /// Supply password from the command line flag
    #[arg(long, value_name = "string", default_value = "", hide_default_value = true)]
    pub(crate) new_user_password: String,
    /// Create a user without password (CN based auth only)
    #[arg(long)]
    pub(crate) no_password: bool,
}

#[derive(Args, Clone, Debug)]
#[command(override_usage = "get <user name> [options]")]
pub(crate) struct UserGetArgs {
    #[arg(hide = true)]
    pub(crate) words: Vec<OsString>,
    /// Show permissions of roles granted to the user
    #[arg(long)]
    pub(crate) detail: bool,
}

#[derive(Args, Clone, Debug)]
#[command(override_usage = "passwd <user name> [options]")]
pub(crate) struct UserPasswdArgs {
    #[arg(hide = true)]
    pub(crate) words: Vec<OsString>,
    /// If true, read password from stdin instead of interactive terminal
    #[arg(long, default_value = "true")]
    pub(crate) interactive: bool,
}

#[derive(Subcommand, Clone, Debug)]
pub(crate) enum RoleCommand {
    /// Adds a new role
    #[command(override_usage = "add <role name>")]
    Add(PositionalArgs),
    /// Deletes a role
    #[command(override_usage = "delete <role name>")]
    Delete(PositionalArgs),
    /// Gets detailed information of a role
    #[command(override_usage = "get <role name>")]
    Get(PositionalArgs),
    /// Grants a key to a role
    GrantPermission(GrantPermissionArgs),
    /// Lists all roles
    List(PositionalArgs),
    /// Revokes a key from a role
    RevokePermission(RevokePermissionArgs),
}

#[derive(Args, Clone, Debug)]
#[command(override_usage = "grant-permission [options] <role name> <permission type> <key> \
                            [endkey]")]
pub(crate) struct GrantPermissionArgs {
    #[arg(hide = true)]
    pub(crate) words: Vec<OsString>,
    /// grant a prefix permission
    #[arg(long)]
    pub(crate) prefix: bool,
    /// grant a permission of keys that are greater than or equal to the given key using byte
    /// compare
    #[arg(long)]
    pub(crate) from_key: bool,
}

#[derive(Args, Clone, Debug)]
#[command(override_usage = "revoke-permission <role name> <key> [endkey]")]
pub(crate) struct RevokePermissionArgs {
    #[arg(hide = true)]
    pub(crate) words: Vec<OsString>,
    /// revoke a prefix permission
    #[arg(long)]
    pub(crate) prefix: bool,
    /// revoke a permission of keys that are greater than or equal to the given key using byte
    /// compare
    #[arg(long)]
    pub(crate) from_key: bool,
}
