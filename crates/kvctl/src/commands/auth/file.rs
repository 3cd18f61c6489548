//! Reads and checks the file of `auth apply`, and the passwords that it refers to.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read as _};
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use kvd_api::access::KeyRange;
use kvd_api::quota::LIMIT_TARGET_BYTES_MAX;
use kvd_base::amounts::{SIZE_ADVICE, parse_size};
use kvd_base::secret::{PASSWORD_BYTES_MAX, Secret};
use kvd_base::text_file;
use kvd_client::{PermissionType, Quota, RateLimit};
use serde::{Deserialize, Deserializer};

use super::model::{Permissions, ROOT_NAME, rate_limit_key};
use crate::commands::output::wildcard_warning;
use crate::failure::Failure;

const AUTH_FILE_BYTES_MAX: u64 = 4 << 20;

/// The validated content of the `auth apply` file. A section that the file omits is `None`, and `--prune`
/// then deletes nothing of that kind.
pub(super) struct DesiredAuthState {
    pub(super) enabled: Option<bool>,
    pub(super) users: Option<BTreeMap<String, DesiredUser>>,
    pub(super) roles: Option<BTreeMap<String, Permissions>>,
    pub(super) quotas: Option<BTreeMap<Bytes, Quota>>,
    pub(super) limits: Option<BTreeMap<(String, String), RateLimit>>,
}

impl DesiredAuthState {
    /// Returns warnings about values that are valid, but probably not what their author meant.
    pub(super) fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        for (name, user) in self.users.iter().flatten() {
            if user.password.as_ref().is_some_and(|it| it.expose().trim() != it.expose()) {
                warnings.push(format!(
                    "the password of user {name:?} begins or ends with a space or newline, which clients \
                     must send too"
                ));
            }
        }
        for (role, permissions) in self.roles.iter().flatten() {
            let stars = permissions.keys().filter_map(|range| wildcard_warning(&range.key));
            warnings.extend(stars.map(|warning| format!("role {role:?}: {warning}")));
        }
        let stars = self.quotas.iter().flatten().filter_map(|(prefix, _)| wildcard_warning(prefix));
        warnings.extend(stars.map(|warning| format!("quota: {warning}")));
        warnings
    }
}

pub(super) struct DesiredUser {
    /// `None` for a user who logs in with a certificate.
    pub(super) password: Option<Secret>,
    pub(super) roles: BTreeSet<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a map with users, roles, quotas, limits or enabled")]
struct AuthDocument {
    enabled: Option<bool>,
    #[serde(default = "Section::absent")]
    users: Section<UserEntry>,
    #[serde(default = "Section::absent")]
    roles: Section<RoleEntry>,
    #[serde(default = "Section::absent")]
    quotas: Section<QuotaEntry>,
    #[serde(default = "Section::absent")]
    limits: Section<RateLimitEntry>,
}

/// A top-level list in the YAML file, such as `users:` or `roles:`.
enum Section<E> {
    Absent,
    /// The YAML key is present without a value, typically because its last entry was deleted or commented
    /// out.
    Blank,
    Entries(Vec<E>),
}

impl<E> Section<E> {
    fn absent() -> Section<E> {
        Section::Absent
    }

    fn is_blank(&self) -> bool {
        matches!(self, Section::Blank)
    }

    fn has_list(&self) -> bool {
        matches!(self, Section::Entries(_))
    }

    /// Converts each entry with `check`, and rejects duplicates. Returns `None` if the file omits this
    /// section.
    fn into_validated_map<K: Ord, V>(
        self,
        name: &str,
        check: impl Fn(E) -> Result<(K, V), String>,
    ) -> Result<Option<BTreeMap<K, V>>, String> {
        match self {
            Section::Absent => Ok(None),
            Section::Blank => Ok(Some(BTreeMap::new())),
            Section::Entries(entries) => validate_entries(name, entries, check).map(Some),
        }
    }
}

impl<'de, E: Deserialize<'de>> Deserialize<'de> for Section<E> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Section<E>, D::Error> {
        Ok(Option::<Vec<E>>::deserialize(deserializer)?.map_or(Section::Blank, Section::Entries))
    }
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase", expecting = "a map with a name")]
struct UserEntry {
    name: Option<String>,
    password_file: Option<PathBuf>,
    password_env: Option<String>,
    no_password: bool,
    roles: BTreeSet<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a map with a name")]
struct RoleEntry {
    name: Option<String>,
    permissions: Vec<PermissionEntry>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
#[serde(expecting = "a map with access and a prefix")]
struct PermissionEntry {
    access: String,
    prefix: Option<String>,
    key: Option<String>,
    range_end: Option<String>,
    all_keys: bool,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase", expecting = "a map with a prefix")]
struct QuotaEntry {
    prefix: Option<String>,
    bytes: Option<String>,
    keys: Option<u64>,
    history_bytes: Option<String>,
    warn_only: bool,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a map with a user or an address")]
struct RateLimitEntry {
    user: Option<String>,
    address: Option<IpAddr>,
    requests: Option<u64>,
    bytes: Option<String>,
}

/// Reads the file at `path`, or standard input for `-`. The error names the file and the entry.
pub(super) fn read(path: &Path, should_prune: bool) -> Result<DesiredAuthState, Failure> {
    parse(path, should_prune)
        .map_err(|why| Failure::invalid_input(format!("{}: {why}", path.display())))
}

fn parse(path: &Path, should_prune: bool) -> Result<DesiredAuthState, String> {
    let text = if path == Path::new("-") {
        read_text(io::stdin())
    } else {
        File::open(path).and_then(read_text)
    };
    let text = text.map_err(|error| error.to_string())?;
    let document = kvd_config::only_document(&text)
        .and_then(AuthDocument::deserialize)
        .map_err(|error| redact_yaml_error(&error))?;
    let AuthDocument { enabled, users, roles, quotas, limits } = document;
    let kinds = [
        ("users", users.is_blank()),
        ("roles", roles.is_blank()),
        ("quotas", quotas.is_blank()),
        ("limits", limits.is_blank()),
    ];
    // A top-level key without a value is ambiguous: it could mean "delete all" or "leave them alone".
    if should_prune && let Some((kind, _)) = kinds.iter().find(|(_, is_blank)| *is_blank) {
        return Err(format!(
            "`{kind}:` has no value: write `{kind}: []` to prune all {kind}, or remove the key to keep them"
        ));
    }
    let has_any_list =
        users.has_list() || roles.has_list() || quotas.has_list() || limits.has_list();
    if enabled.is_none() && !has_any_list {
        return Err("the file is empty: list users, roles, quotas or limits".to_owned());
    }
    let folder = path.parent().unwrap_or(path);
    Ok(DesiredAuthState {
        enabled,
        users: users.into_validated_map("users", |it| it.into_user(folder))?,
        roles: roles.into_validated_map("roles", RoleEntry::into_role)?,
        quotas: quotas.into_validated_map("quotas", QuotaEntry::into_quota)?,
        limits: limits.into_validated_map("limits", RateLimitEntry::into_rate_limit)?,
    })
}

fn read_text(source: impl io::Read) -> io::Result<String> {
    let mut bytes = Vec::new();
    if source.take(AUTH_FILE_BYTES_MAX + 1).read_to_end(&mut bytes)? as u64 > AUTH_FILE_BYTES_MAX {
        return Err(io::Error::other("the file is larger than 4 MiB"));
    }
    text_file::decode(bytes)
}

/// Returns the text of an error without the misplaced value that it quotes, which may be a password.
fn redact_yaml_error(error: &serde_yaml_ng::Error) -> String {
    let text = error.to_string();
    // Without a space after the colon, YAML reads `password:secret` as one key.
    if let Some((place, rest)) = text.split_once("unknown field `")
        && let Some((field, expected)) = rest.rsplit_once("`, expected ")
        && let Some((name, _)) = field.split_once([':', '=', ' '])
    {
        return format!("{place}unknown field `{name}…`, expected {expected}");
    }
    match (text.split_once("invalid type: "), text.rsplit_once(", expected ")) {
        (Some((place, _)), Some((_, expected))) => format!("{place}expected {expected}"),
        _ => text,
    }
}

/// Checks each entry of the list `name`, and refuses two entries with the same key.
fn validate_entries<E, K: Ord, V>(
    name: &str,
    entries: Vec<E>,
    check: impl Fn(E) -> Result<(K, V), String>,
) -> Result<BTreeMap<K, V>, String> {
    let mut map = BTreeMap::new();
    for (position, entry) in entries.into_iter().enumerate() {
        let (key, value) = check(entry).map_err(|why| format!("{name}[{position}]: {why}"))?;
        if map.insert(key, value).is_some() {
            return Err(format!("{name}[{position}]: duplicate of an earlier entry: combine them"));
        }
    }
    Ok(map)
}

fn require_field(field: &str, text: Option<String>, bytes_max: usize) -> Result<String, String> {
    match text.filter(|text| !text.is_empty()) {
        None => Err(format!("{field} is missing or empty")),
        Some(text) if text.len() > bytes_max => {
            Err(format!("{field} is longer than {bytes_max} bytes"))
        }
        Some(text) => Ok(text),
    }
}

fn parse_size_field(field: &str, text: Option<String>) -> Result<Option<u64>, String> {
    text.map(|text| {
        parse_size(&text).ok_or_else(|| format!("invalid {field} {text:?}: {SIZE_ADVICE}"))
    })
    .transpose()
}

impl UserEntry {
    fn into_user(self, folder: &Path) -> Result<(String, DesiredUser), String> {
        let name = require_field("name", self.name.clone(), kvd_bbolt::KEY_BYTES_MAX)?;
        if name == ROOT_NAME && !self.roles.contains(ROOT_NAME) {
            return Err("the user root must keep the role root: add it to roles".to_owned());
        }
        let password = self.read_password(folder).map_err(|why| format!("user {name:?}: {why}"))?;
        Ok((name, DesiredUser { password, roles: self.roles }))
    }

    fn read_password(&self, folder: &Path) -> Result<Option<Secret>, String> {
        let (source, text) = match (&self.password_file, &self.password_env, self.no_password) {
            (None, None, true) => return Ok(None),
            (Some(path), None, false) => {
                let path = folder.join(path);
                let source = format!("passwordFile {}", path.display());
                let text = File::open(path)
                    .and_then(read_text)
                    .map_err(|error| format!("cannot read {source}: {error}"))?;
                (source, text.trim_end_matches(['\r', '\n']).to_owned())
            }
            (None, Some(variable), false) => {
                // Do not print `variable` in the error. If the file was generated by a shell from
                // `passwordEnv: $NAME`, it holds the password itself instead of a variable's name.
                let text = std::env::var(variable).map_err(
                    |_| "the variable that passwordEnv names is not set, or is not UTF-8",
                )?;
                (format!("the variable {variable}"), text)
            }
            _ => {
                return Err(
                    "set exactly one of passwordFile, passwordEnv and noPassword".to_owned()
                );
            }
        };
        let password =
            require_field(&format!("the password in {source}"), Some(text), PASSWORD_BYTES_MAX)?;
        Ok(Some(Secret::new(password)))
    }
}

impl RoleEntry {
    fn into_role(self) -> Result<(String, Permissions), String> {
        let name = require_field("name", self.name, kvd_bbolt::KEY_BYTES_MAX)?;
        if name == ROOT_NAME {
            return Err(
                "the role root is built in, and permits everything: remove this entry".to_owned()
            );
        }
        let permissions =
            validate_entries("permissions", self.permissions, PermissionEntry::into_permission)
                .map_err(|why| format!("role {name:?}: {why}"))?;
        Ok((name, permissions))
    }
}

impl PermissionEntry {
    fn into_permission(self) -> Result<(KeyRange, PermissionType), String> {
        let access =
            PermissionType::from_str_name(&self.access.to_uppercase()).ok_or_else(|| {
                format!("invalid access {:?}: use read, write or readwrite", self.access)
            })?;
        let range = match (self.prefix, self.key, self.range_end, self.all_keys) {
            (None, None, None, true) => KeyRange::ALL,
            (Some(prefix), None, None, false) if !prefix.is_empty() => KeyRange::prefix(prefix),
            (None, Some(key), end, false) if !key.is_empty() => {
                if end.as_ref().is_some_and(|end| *end <= key && end != "\0") {
                    return Err("rangeEnd must sort after key".to_owned());
                }
                KeyRange { key: key.into(), end: end.unwrap_or_default().into() }
            }
            _ => {
                return Err(
                    "set exactly one of a non-empty prefix, a non-empty key with an optional \
                            rangeEnd, and `allKeys: true`"
                        .to_owned(),
                );
            }
        };
        Ok((range, access))
    }
}

impl QuotaEntry {
    fn into_quota(self) -> Result<(Bytes, Quota), String> {
        let mut quota = Quota {
            prefix: require_field("prefix", self.prefix, LIMIT_TARGET_BYTES_MAX)?.into(),
            bytes: parse_size_field("bytes", self.bytes)?,
            keys: self.keys,
            history_bytes: parse_size_field("historyBytes", self.history_bytes)?,
            warn_only: self.warn_only,
        };
        if quota.bytes.or(quota.keys).or(quota.history_bytes).is_none() {
            return Err("set a limit with bytes, keys or historyBytes".to_owned());
        }
        quota.fill_default_history();
        Ok((quota.prefix.clone(), quota))
    }
}

impl RateLimitEntry {
    fn into_rate_limit(self) -> Result<((String, String), RateLimit), String> {
        let bytes = parse_size_field("bytes", self.bytes)?;
        let mut limit = RateLimit { requests: self.requests, bytes, ..RateLimit::default() };
        match (self.user, self.address) {
            (user @ Some(_), None) => {
                limit.user = require_field("user", user, LIMIT_TARGET_BYTES_MAX)?
            }
            (None, Some(address)) => limit.address = address.to_canonical().to_string(),
            _ => return Err("set either user or address".to_owned()),
        }
        if limit.requests.or(limit.bytes).is_none() {
            return Err("set a rate with requests or bytes".to_owned());
        }
        Ok((rate_limit_key(&limit), limit))
    }
}
