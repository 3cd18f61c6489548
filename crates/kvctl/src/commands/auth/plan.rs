//! Compares the file with the cluster, and orders the changes. Planning changes nothing.
//!
//! All grants come before all revocations, so that access which moves to another role or range never lapses.
//! The caller's own password changes after both, so that an interrupted run can be repeated with the same
//! login. Authentication is turned on last.

use std::collections::BTreeMap;

use kvd_client::{Client, PermissionType};

use super::current::{CurrentAuthState, can_log_in, is_passwordless, supports_certificate_login};
use super::file::DesiredAuthState;
use super::model::{AuthChange, ROOT_NAME};
use crate::commands::limits::limit::blocks_all_requests;
use crate::failure::{Failure, Outcome};

#[derive(Default)]
pub(super) struct AuthPlan {
    pub(super) changes: Vec<AuthChange>,
    /// Messages for the user, such as why a password was not compared or a user was not deleted.
    pub(super) notes: Vec<String>,
}

pub(super) struct AuthPlanner<'a> {
    pub(super) desired: &'a DesiredAuthState,
    pub(super) current: &'a CurrentAuthState,
    /// The name in `--user`.
    pub(super) login: Option<&'a str>,
    /// The common name in `--cert`.
    pub(super) common_name: Option<&'a str>,
    pub(super) prunes: bool,
}

impl AuthPlanner<'_> {
    /// Fails if the file refers to an undefined role, or would lock the caller out.
    pub(super) async fn plan(&self, client: &Client) -> Result<AuthPlan, Failure> {
        self.check_roles_are_defined()?;
        self.check_caller_keeps_access()?;
        let mut plan = AuthPlan::default();
        self.plan_grants(&mut plan.changes);
        self.plan_revocations(&mut plan);
        plan.notes.extend(self.unlisted_users_warning());
        self.plan_quotas_and_limits(&mut plan);
        self.plan_passwords(client, &mut plan).await?;
        match (self.desired.enabled, self.current.is_enabled) {
            (Some(true), false) => {
                self.check_admin_can_log_in(client).await?;
                plan.changes.push(AuthChange::Enable);
            }
            (Some(false), true) => {
                plan.notes.push(
                    "authentication stays on: only `kvctl auth disable` turns it off".to_owned(),
                );
            }
            (_, false) => {
                plan.notes.push("authentication is off, so no permission is enforced".to_owned())
            }
            (_, true) => {}
        }
        Ok(plan)
    }

    fn is_current_user(&self, user: &str) -> bool {
        self.login.or(self.common_name) == Some(user)
    }

    /// Returns true if `--prune` deletes the user, role, quota or limit named `key`. `listed` is the file's
    /// section for that kind: `key` is deleted if the section exists and omits it.
    fn should_prune<K: Ord, V>(&self, listed: &Option<BTreeMap<K, V>>, key: &K) -> bool {
        self.prunes && listed.as_ref().is_some_and(|listed| !listed.contains_key(key))
    }

    /// Returns true if the user `name` will have the role root after the run. `name` must be root or the
    /// caller, who are never pruned.
    fn will_be_administrator(&self, name: &str) -> bool {
        let listed = self.desired.users.as_ref().and_then(|users| users.get(name));
        let roles = listed.map(|user| &user.roles).or(self.current.users.get(name));
        roles.is_some_and(|roles| roles.contains(ROOT_NAME))
    }

    fn check_roles_are_defined(&self) -> Outcome {
        for (name, user) in self.desired.users.iter().flatten() {
            for role in user.roles.iter().filter(|role| *role != ROOT_NAME) {
                let is_listed = self.desired.roles.iter().any(|roles| roles.contains_key(role));
                let is_kept = self.current.roles.contains_key(role)
                    && !self.should_prune(&self.desired.roles, role);
                if !is_listed && !is_kept {
                    return Err(Failure::invalid_input(format!(
                        "user {name:?} has the undefined role {role:?}: add it to the file's roles"
                    )));
                }
            }
        }
        Ok(())
    }

    fn check_caller_keeps_access(&self) -> Outcome {
        if let Some(caller) = self.login.or(self.common_name)
            && self.current.is_enabled
            && !self.will_be_administrator(caller)
        {
            return Err(Failure::invalid_input(format!(
                "the file would lock you out, because user {caller:?} would lose the role root: add that \
                 role, or log in as another administrator"
            )));
        }
        for ((user, _), limit) in self.desired.limits.iter().flatten() {
            if blocks_all_requests(limit) && (user == ROOT_NAME || self.is_current_user(user)) {
                return Err(Failure::invalid_input(format!(
                    "a rate of 0 would lock out the administrator {user:?}: remove it from the file's limits"
                )));
            }
        }
        Ok(())
    }

    /// Fails if turning authentication on could lock the caller out, because no administrator would have a
    /// usable password or certificate.
    async fn check_admin_can_log_in(&self, client: &Client) -> Outcome {
        if self.will_be_administrator(ROOT_NAME) {
            if self.common_name.is_some_and(|name| {
                (name == ROOT_NAME || self.is_current_user(name))
                    && self.will_be_administrator(name)
            }) && supports_certificate_login(client).await
            {
                return Ok(());
            }
            for (name, user) in self.desired.users.iter().flatten() {
                if user.roles.contains(ROOT_NAME)
                    && user.password.is_some()
                    && !(self.current.users.contains_key(name)
                        && is_passwordless(client, name).await?)
                {
                    return Ok(());
                }
            }
        }
        Err(Failure::invalid_input("`enabled: true` could lock you out").with_details(
            "List the user root with the role root, and give it a password. If root was created with \
             --no-password, run `kvctl user delete root` first. An administrator's --cert replaces the \
             password only with kvd 0.6.0 or later, and --client-cert-auth on every client URL.\n",
        ))
    }

    fn plan_grants(&self, changes: &mut Vec<AuthChange>) {
        // The role root works without being created, but `user get --detail` fails unless it exists.
        let uses_root =
            self.desired.users.iter().flatten().any(|(_, user)| user.roles.contains(ROOT_NAME));
        if uses_root && !self.current.roles.contains_key(ROOT_NAME) {
            changes.push(AuthChange::AddRole(ROOT_NAME.to_owned()));
        }
        for (role, permissions) in self.desired.roles.iter().flatten() {
            let existing = self.current.roles.get(role);
            if existing.is_none() {
                changes.push(AuthChange::AddRole(role.clone()));
            }
            for (range, access) in permissions {
                // A grant overwrites the role's permission for this range, so grant the union of the old and
                // the new access. Any excess is revoked later, after all grants.
                let combined = match existing.and_then(|it| it.get(range)) {
                    None => *access,
                    Some(old) if old == access || *old == PermissionType::Readwrite => continue,
                    Some(_) => PermissionType::Readwrite,
                };
                changes.push(AuthChange::Grant(role.clone(), range.clone(), combined));
            }
        }
        for (name, user) in self.desired.users.iter().flatten() {
            let existing = self.current.users.get(name);
            if existing.is_none() {
                changes.push(AuthChange::AddUser(name.clone(), user.password.clone()));
            }
            let missing =
                user.roles.iter().filter(|role| existing.is_none_or(|it| !it.contains(*role)));
            changes.extend(missing.map(|role| AuthChange::GrantRole(name.clone(), role.clone())));
        }
    }

    fn plan_revocations(&self, AuthPlan { changes, notes }: &mut AuthPlan) {
        for (name, roles) in &self.current.users {
            if let Some(user) = self.desired.users.as_ref().and_then(|users| users.get(name)) {
                let surplus = roles.difference(&user.roles);
                changes
                    .extend(surplus.map(|role| AuthChange::RevokeRole(name.clone(), role.clone())));
            } else if self.should_prune(&self.desired.users, name) && name != ROOT_NAME {
                if self.is_current_user(name) {
                    notes
                        .push(format!("user {name:?} is not pruned, because it is your own login"));
                } else {
                    changes.push(AuthChange::DeleteUser(name.clone()));
                }
            }
        }
        for (role, existing) in &self.current.roles {
            if let Some(permissions) = self.desired.roles.as_ref().and_then(|roles| roles.get(role))
            {
                changes.extend(existing.iter().filter_map(|(range, old)| {
                    match permissions.get(range) {
                        None => Some(AuthChange::Revoke(role.clone(), range.clone())),
                        Some(access) if access == old || *access == PermissionType::Readwrite => {
                            None
                        }
                        Some(access) => {
                            Some(AuthChange::Narrow(role.clone(), range.clone(), *access))
                        }
                    }
                }));
            } else if self.should_prune(&self.desired.roles, role) && role != ROOT_NAME {
                changes.push(AuthChange::DeleteRole(role.clone()));
            }
        }
    }

    /// Returns a warning about the users that the file omits, but that remain without `--prune`. The file's
    /// author may believe that they are deleted.
    fn unlisted_users_warning(&self) -> Option<String> {
        let listed = self.desired.users.as_ref().filter(|_| !self.prunes)?;
        let names: Vec<String> = (self.current.users.keys())
            .filter(|name| {
                !listed.contains_key(*name) && *name != ROOT_NAME && !self.is_current_user(name)
            })
            .map(|name| format!("{name:?}"))
            .collect();
        (!names.is_empty()).then(|| {
            format!(
                "warning: these users are not in the file, but keep their access: {}. To delete them, add \
                 --prune, or set auth.prune in the Helm chart",
                names.join(", ")
            )
        })
    }

    fn plan_quotas_and_limits(&self, AuthPlan { changes, notes }: &mut AuthPlan) {
        let AuthPlanner { desired, current, .. } = self;
        for (prefix, quota) in desired.quotas.iter().flatten() {
            if current.quotas.get(prefix) != Some(quota) {
                changes.push(AuthChange::SetQuota(quota.clone()));
            }
        }
        let prefixes =
            current.quotas.keys().filter(|prefix| self.should_prune(&desired.quotas, prefix));
        changes.extend(prefixes.cloned().map(AuthChange::DeleteQuota));
        for (key, limit) in desired.limits.iter().flatten() {
            let user = &limit.user;
            let is_listed = desired.users.iter().any(|users| users.contains_key(user));
            if !user.is_empty() && !is_listed && !current.users.contains_key(user) {
                notes.push(format!(
                    "warning: a rate limit names {user:?}, but there is no such user"
                ));
            }
            let previous = current.limits.get(key);
            if previous != Some(limit) {
                changes.push(AuthChange::SetLimit {
                    limit: limit.clone(),
                    previous: previous.cloned(),
                });
            }
        }
        let limits =
            current.limits.iter().filter(|(key, _)| self.should_prune(&desired.limits, key));
        changes.extend(limits.map(|(_, limit)| AuthChange::DeleteLimit(limit.clone())));
    }

    /// Returns true if `user` will have a rate limit of 0, which blocks logins, once the file is applied.
    pub(super) fn will_have_zero_rate_limit(&self, user: &str) -> bool {
        let key = (user.to_owned(), String::new());
        let listed = self.desired.limits.as_ref().and_then(|limits| limits.get(&key));
        !self.should_prune(&self.desired.limits, &key)
            && listed.or(self.current.limits.get(&key)).is_some_and(blocks_all_requests)
    }

    async fn plan_passwords(
        &self,
        client: &Client,
        AuthPlan { changes, notes }: &mut AuthPlan,
    ) -> Outcome {
        let mut users = Vec::from_iter(self.desired.users.iter().flatten());
        users.retain(|(name, _)| self.current.users.contains_key(*name));
        users.sort_by_key(|(name, _)| self.is_current_user(name));
        for (name, user) in users {
            let Some(password) = &user.password else {
                notes.push(format!(
                    "user {name:?} already exists, and keeps any password that it has"
                ));
                continue;
            };
            let is_blocked = self
                .current
                .limits
                .get(&(name.clone(), String::new()))
                .is_some_and(blocks_all_requests);
            let subject = format!("the password of user {name:?}");
            let is_kept = if !self.current.is_enabled {
                notes.push(format!("{subject} was not compared, because authentication was off"));
                false
            } else if is_blocked {
                notes.push(format!(
                    "{subject} was not compared, because a rate of 0 blocks its logins"
                ));
                self.will_have_zero_rate_limit(name)
            } else {
                can_log_in(client, name, password.expose()).await.map_err(|error| {
                    Failure::with_context(&format!("cannot compare {subject}"), &error)
                })?
            };
            if !is_kept {
                changes.push(AuthChange::SetPassword(name.clone(), password.clone()));
            }
        }
        Ok(())
    }
}
