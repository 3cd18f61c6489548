//! This cluster's account at the source cluster, and changes of its password.
//!
//! A cluster whose account is refused cannot learn about users, and refuses all clients. So the file may have
//! the next password before the source cluster does, and a change through this cluster must not break the
//! account.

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

use crate::source::{SourceCluster, header_of};
use crate::steps::failed;

/// Pause before a client retries a refused password, because each attempt costs the source a password hash.
/// A new password in the file is tried immediately.
const REFUSED_PAUSE: Duration = Duration::from_secs(15);

/// A user of the source cluster, whose password is in a file.
#[derive(Debug)]
pub struct Account {
    user: Secret,
    password_file: PathBuf,
    /// The password that the clients have.
    password: Mutex<Secret>,
}

impl Account {
    /// Reads the password.
    ///
    /// Fails if the file cannot be read.
    pub fn read(user: Secret, password_file: PathBuf) -> io::Result<Account> {
        let password = Mutex::new(password_in(&text_file::load(&password_file)?));
        Ok(Account { user, password_file, password })
    }

    /// Makes the clients of `builder` log in.
    pub(crate) fn log_in(&self, builder: Builder) -> Builder {
        builder
            .user(self.user.expose(), self.password.lock().expose())
            .refused_login_pause(REFUSED_PAUSE)
    }

    /// Returns the password in the file, or `None` if that cannot be read.
    fn stored_password(&self) -> Option<Secret> {
        kvd_raft::let_others_run(|| text_file::read(&self.password_file))
            .map(|text| password_in(&text))
            .inspect_err(|error| tracing::debug!(%error, "cannot read --follow-password-file"))
            .ok()
    }
}

fn password_in(text: &str) -> Secret {
    Secret::new(text.trim_end_matches(['\r', '\n']))
}

/// Gives the clients the password in the file, if it is another one and the source cluster refuses theirs.
pub(crate) async fn reload_password(source: &SourceCluster, client: &Client) {
    let Some(account) = &source.account else {
        return;
    };
    let Some(next) =
        account.stored_password().filter(|it| it.expose() != account.password.lock().expose())
    else {
        return;
    };
    if is_refused(client).await {
        tracing::info!("--follow-password-file has changed: using the new password");
        for client in source.clients() {
            client.set_user(account.user.expose(), next.expose());
        }
        settings_file::adopt(&account.password_file, next.expose().as_bytes());
        *account.password.lock() = next;
    }
}

/// Returns true if the source cluster says that this cluster is not root there, also with the password in
/// the file.
pub(crate) async fn is_locked_out(source: &SourceCluster) -> bool {
    is_refused(&source.client).await && {
        reload_password(source, &source.client).await;
        is_refused(&source.client).await
    }
}

async fn is_refused(client: &Client) -> bool {
    let refusal = match client.user_list().await {
        // etcd lists users for a JSON web token from before a password change, but lets it read no keys.
        Ok(_) => header_of(client).await.err(),
        Err(error) => Some(error),
    };
    matches!(
        refusal.and_then(|error| error.wire()),
        Some(WireError::AuthFailed | WireError::PermissionDenied | WireError::UserNameIsEmpty)
    )
}

/// Refuses a change of users after which the source cluster would refuse the account.
///
/// Fails with [`kvd_state::error::Error::Refused`], which contains the remedy.
pub(crate) fn check_change(source: &SourceCluster, request: &Request) -> Result<()> {
    let Some(account) = &source.account else {
        return Ok(());
    };
    let user = account.user.expose();
    let remedy = match request {
        Request::AuthUserChangePassword(change)
            if change.name == user
                && account
                    .stored_password()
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
