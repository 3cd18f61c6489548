//! Permissions that must last for a whole read or a whole stream.
//!
//! A read checks its permission again after reading, because the result could otherwise contain data that was
//! written after the permission was revoked.

use std::sync::Arc;

use kvd_api::error::WireError;

use super::caller::Caller;
use super::store::Auth;
use super::view::{User, Verdict, View};

/// A read in progress whose permission was checked at the start, and must be confirmed when it ends.
#[must_use = "a read is permitted only if `finish` succeeds"]
pub struct PermittedRead {
    /// The caller's name, and their user record when the read began. `None` if authentication is off.
    user: Option<(Arc<str>, Arc<User>)>,
    was_enabled: bool,
}

impl Auth {
    /// Runs the permission `check` for a read that is about to start. The caller must call
    /// [`PermittedRead::finish`] before it returns any data.
    pub fn reading(
        &self,
        caller: Option<Caller>,
        check: impl FnOnce(&View, Option<&Caller>) -> Verdict,
    ) -> Result<PermittedRead, WireError> {
        if !self.is_enabled() {
            return Ok(PermittedRead { user: None, was_enabled: false });
        }
        let view = self.view();
        check(&view, caller.as_ref())?;
        let user = caller.and_then(|caller| {
            let user = Arc::clone(view.shared_user(&caller.user)?);
            Some((caller.user, user))
        });
        Ok(PermittedRead { user, was_enabled: true })
    }
}

impl PermittedRead {
    /// Fails with [`WireError::RevisionOfAuthStoreIsOld`] if the user or their roles changed during the read,
    /// because the result could contain data that was written after a permission was revoked. Turning
    /// authentication on counts as such a change.
    pub fn finish(self, auth: &Auth) -> Verdict {
        if !self.was_enabled && auth.is_enabled() {
            return Err(WireError::RevisionOfAuthStoreIsOld);
        }
        let Some((name, before)) = self.user else {
            return Ok(());
        };
        match auth.view().shared_user(&name) {
            Some(user) if Arc::ptr_eq(user, &before) => Ok(()),
            _ => Err(WireError::RevisionOfAuthStoreIsOld),
        }
    }
}

/// The user who opened a long-lived stream, such as a watch, kept so that permissions can be rechecked. The
/// stream outlives the user's token, but fails its checks once the user is deleted or changes password.
#[derive(Clone, Debug)]
pub struct Held {
    user: Option<HeldUser>,
}

#[derive(Clone)]
struct HeldUser {
    name: Arc<str>,
    /// The password hash when the stream began, or `None` if the user did not exist. Hashes are salted, so
    /// setting the same password again also counts as a change.
    password: Option<bytes::Bytes>,
}

/// Leaves the hash out, because it is a secret.
impl std::fmt::Debug for HeldUser {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.name)
    }
}

impl Held {
    /// Returns the name of the user who opened the stream, or `None` for an anonymous stream.
    pub fn user(&self) -> Option<Arc<str>> {
        self.user.as_ref().map(|user| user.name.clone())
    }

    /// Remembers `caller` and their current password hash for the lifetime of a stream.
    ///
    /// Fails if users or roles have changed since the caller was identified, because the password may be
    /// different.
    pub fn new(auth: &Auth, caller: Option<Caller>) -> Result<Held, WireError> {
        let view = auth.view();
        view.fresh(caller.as_ref())?;
        let user = caller.map(|caller| {
            let user = view.user(&caller.user);
            HeldUser {
                password: user.map(|user| user.record().password.clone()),
                name: caller.user,
            }
        });
        Ok(Held { user })
    }

    /// Checks that the caller still has permission to read a range.
    ///
    /// Fails with [`WireError::InvalidAuthToken`] if the user is gone or has another password, and with
    /// [`WireError::UserNameIsEmpty`] if auth was enabled after the stream began, and with the errors of
    /// [`View::read`].
    pub fn check(&self, auth: &Auth, key: &[u8], range_end: &[u8]) -> Verdict {
        if !auth.is_enabled() {
            return Ok(());
        }
        let view = auth.view();
        let held = self.user.as_ref().ok_or(WireError::UserNameIsEmpty)?;
        let password = view.user(&held.name).map(|user| &user.record().password);
        if password.is_none() || password != held.password.as_ref() {
            return Err(WireError::InvalidAuthToken);
        }
        let caller = Caller::new(Arc::clone(&held.name), view.revision());
        view.read(Some(&caller), key, range_end)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use kvd_api::pb::authpb;

    use super::*;
    use crate::auth::Settings;

    fn view(revision: u64, password: &'static str) -> View {
        let alice = authpb::User {
            name: "alice".into(),
            password: Bytes::from_static(password.as_bytes()),
            roles: vec!["root".to_owned()],
            ..authpb::User::default()
        };
        View::new(true, revision, vec![alice], Vec::new())
    }

    #[test]
    fn a_caller_with_a_replaced_password_is_refused() {
        let folder = tempfile::tempdir().expect("a folder");
        let options = kvd_mvcc::Options {
            engine: kvd_mvcc::EngineKind::Memory,
            ..kvd_mvcc::Options::default()
        };
        let (store, _writer) = kvd_mvcc::open(folder.path(), options).expect("a store");
        let auth = Auth::restore(&store, &Settings::default()).expect("no users");
        let alice = Caller::new("alice".into(), 5);
        auth.publish(view(5, "old"));
        let before = Held::new(&auth, Some(alice.clone())).expect("not outdated");
        assert_eq!(before.check(&auth, b"key", b""), Ok(()));
        auth.publish(view(6, "new"));
        let refused = before.check(&auth, b"key", b"");
        assert_eq!(refused, Err(WireError::InvalidAuthToken));
        let outdated = Held::new(&auth, Some(alice)).err();
        assert_eq!(outdated, Some(WireError::RevisionOfAuthStoreIsOld));
    }
}
