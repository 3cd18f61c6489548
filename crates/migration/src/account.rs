//! The account with which this cluster logs in to the source cluster, and the rotation of its password.
//!
//! If the source rejects the account, this cluster cannot copy the users and must refuse all clients. So the
//! password file may contain the new password before the source accepts it, and a user change that is
//! forwarded through this cluster must not lock the account out.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use kvd_api::pb::kvdcommandpb::command::Request;
use kvd_base::secret::Secret;
use kvd_base::{settings_file, text_file};
use kvd_client::{Builder, Client, WireError};
use kvd_state::auth::ROOT_ROLE;
use kvd_state::error::Result;
use parking_lot::Mutex;

use crate::source::{SourceCluster, fetch_header};
use crate::steps::failed;

/// How long to wait before logging in again with a password that the source has rejected. Each attempt makes
/// the source compute a slow password hash. A new password in the file is tried immediately.
const LOGIN_RETRY_PAUSE: Duration = Duration::from_secs(15);

/// A user of the source cluster, whose password is in a file.
#[derive(Debug)]
pub struct Account {
    user: Secret,
    password_file: PathBuf,
    /// The password that the connections to the source currently use.
    password: Mutex<Secret>,
}

impl Account {
    /// Creates the account, reading its password from `password_file`.
    ///
    /// Fails if the file cannot be read.
    pub fn read(user: Secret, password_file: PathBuf) -> io::Result<Account> {
        let password = Mutex::new(parse_password(&text_file::load(&password_file)?));
        Ok(Account { user, password_file, password })
    }

    /// Configures `builder` to log in with this account.
    pub(crate) fn add_credentials(&self, builder: Builder) -> Builder {
        builder
            .user(self.user.expose(), self.password.lock().expose())
            .refused_login_pause(LOGIN_RETRY_PAUSE)
    }

    /// Returns the password from the password file, or `None` if the file cannot be read.
    fn read_password_file(&self) -> Option<Secret> {
        kvd_raft::run_blocking_in_place(|| text_file::read(&self.password_file))
            .map(|text| parse_password(&text))
            .inspect_err(|error| tracing::debug!(%error, "cannot read --follow-password-file"))
            .ok()
    }
}

fn parse_password(text: &str) -> Secret {
    Secret::new(text.trim_end_matches(['\r', '\n']))
}

/// Switches to the password in the file, if it has changed and the source cluster rejects the current one.
pub(crate) async fn reload_password(source: &SourceCluster, client: &Client) {
    let Some(account) = &source.account else {
        return;
    };
    let Some(new_password) =
        account.read_password_file().filter(|it| it.expose() != account.password.lock().expose())
    else {
        return;
    };
    if is_account_refused(client).await {
        tracing::info!("--follow-password-file has changed: using the new password");
        for client in source.clients() {
            client.set_user(account.user.expose(), new_password.expose());
        }
        settings_file::adopt(&account.password_file, new_password.expose().as_bytes());
        *account.password.lock() = new_password;
    }
}

/// Returns true if the source cluster denies this cluster root access, even after reloading the password
/// file.
pub(crate) async fn is_locked_out(source: &SourceCluster) -> bool {
    is_account_refused(&source.client).await && {
        reload_password(source, &source.client).await;
        is_account_refused(&source.client).await
    }
}

async fn is_account_refused(client: &Client) -> bool {
    let refusal = match client.user_list().await {
        // Try a read too: with a JWT that predates a password change, etcd still lists users but refuses to
        // read keys.
        Ok(_) => fetch_header(client).await.err(),
        Err(error) => Some(error),
    };
    matches!(
        refusal.and_then(|error| error.wire()),
        Some(WireError::AuthFailed | WireError::PermissionDenied | WireError::UserNameIsEmpty)
    )
}

/// Rejects a user change that would lock this cluster out of the source cluster.
///
/// Fails with [`kvd_state::error::Error::Refused`], which contains the remedy.
pub(crate) fn check_no_lockout(source: &SourceCluster, request: &Request) -> Result<()> {
    let Some(account) = &source.account else {
        return Ok(());
    };
    let user = account.user.expose();
    let remedy = match request {
        Request::AuthUserChangePassword(change)
            if change.name == user
                && account
                    .read_password_file()
                    .is_none_or(|it| it.expose() != change.password.as_str()) =>
        {
            "write the new password into --follow-password-file on all members first"
        }
        Request::AuthUserDelete(delete) if delete.name == user => {
            "delete the user after the cutover"
        }
        Request::AuthUserRevokeRole(revoke) if revoke.name == user && revoke.role == ROOT_ROLE => {
            "revoke the role after the cutover"
        }
        _ => return Ok(()),
    };
    Err(failed(format!(
        "kvd: this user is the --follow-user, and after this change all clients would be locked out: {remedy}"
    )))
}
