//! Profiles: named sets of global flags, such as a cluster's endpoints and certificates.
//!
//! They are stored in `kvd/profiles.json` in the user's configuration directory. Only the owner may read the
//! file, because it may contain passwords.

use std::collections::BTreeMap;
use std::fs;
use std::io::{ErrorKind, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use kvd_base::escape::shell_word;
use kvd_base::part_file::PartFile;
use serde::{Deserialize, Serialize};

use crate::failure::Failure;

/// The flags of a profile, as a map from flag name to value.
pub(crate) type Profile = BTreeMap<String, String>;

/// The flags whose values are paths.
pub(crate) const PATH_FLAGS: [&str; 3] = ["cacert", "cert", "key"];

/// All profiles of a user.
#[derive(Debug, Default, Deserialize, PartialEq, Serialize)]
// Unknown fields are errors, because a misspelled `current` would send commands to the default endpoint.
#[serde(deny_unknown_fields)]
pub(crate) struct Profiles {
    /// The profile that commands use if none is named.
    pub(crate) current: Option<String>,
    pub(crate) profiles: BTreeMap<String, Profile>,
}

impl Profiles {
    /// Reads the user's file. Returns no profiles if there is none.
    pub(crate) fn load() -> Result<Profiles, Failure> {
        match profiles_path() {
            Some(path) => Self::load_from(&path),
            None => Ok(Profiles::default()),
        }
    }

    /// Returns true if it cannot be established whether the file exists, as for a user who may not enter
    /// `HOME`.
    pub(crate) fn is_out_of_reach() -> bool {
        profiles_path().is_some_and(|path| path.try_exists().is_err())
    }

    fn load_from(path: &Path) -> Result<Profiles, Failure> {
        let wrong = |why: &str| Failure::error(format!("{}: {why}", path.display()));
        let text = match kvd_base::text_file::read(path) {
            Ok(text) => text,
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Profiles::default()),
            Err(error) => return Err(wrong(&error.to_string())),
        };
        let mode = fs::metadata(path)?.permissions().mode();
        if mode & 0o077 != 0 {
            let file = shell_word(path.as_os_str().as_encoded_bytes());
            return Err(wrong(&format!("other users can read it: run chmod 600 {file}")));
        }
        serde_json::from_str(&text).map_err(|error| wrong(&error.to_string()))
    }

    /// Replaces the user's file.
    pub(crate) fn save(&self) -> Result<(), Failure> {
        let path = profiles_path().ok_or_else(|| {
            Failure::error("cannot find the configuration directory: set HOME or XDG_CONFIG_HOME")
        })?;
        self.save_to(&path)
    }

    fn save_to(&self, path: &Path) -> Result<(), Failure> {
        let folder = path.parent().unwrap_or(Path::new("."));
        fs::create_dir_all(folder)?;
        let text = serde_json::to_vec_pretty(self).map_err(std::io::Error::from)?;
        let mut part = PartFile::create(path)?;
        part.file.write_all(&text)?;
        Ok(part.persist()?)
    }

    /// Returns the named profile, or the current one if `name` is `None`.
    ///
    /// Fails if there is no such profile.
    pub(crate) fn find(&self, name: Option<&str>) -> Result<Option<&Profile>, Failure> {
        let Some(name) = name.or(self.current.as_deref()) else {
            return Ok(None);
        };
        let profile = self.profiles.get(name).map(Some);
        profile.ok_or_else(|| {
            let names: Vec<&str> = self.profiles.keys().map(String::as_str).collect();
            let list = if names.is_empty() { "none".to_owned() } else { names.join(", ") };
            Failure::error(format!("there is no profile {name:?}; available profiles: {list}"))
        })
    }
}

/// Refuses a profile that is empty, or has a key that is not one of the global `flags`.
pub(crate) fn check_profile_keys(
    name: &str,
    profile: &Profile,
    flags: &[&str],
) -> Result<(), Failure> {
    let why = match profile.keys().find(|key| !flags.contains(&key.as_str())) {
        Some(key) => format!("has the unknown key {key:?}: use one of {}", flags.join(", ")),
        None if profile.is_empty() => "is empty: add \"endpoints\"".to_owned(),
        None => return Ok(()),
    };
    let file = profiles_path().unwrap_or_default();
    Err(Failure::error(format!("{}: profile {name:?} {why}", file.display())))
}

/// Returns the path of the profiles file, or `None` if there is no home directory.
fn profiles_path() -> Option<PathBuf> {
    let settings = directory_from_env("XDG_CONFIG_HOME")
        .or_else(|| Some(directory_from_env("HOME")?.join(".config")))?;
    Some(settings.join("kvd/profiles.json"))
}

fn directory_from_env(name: &str) -> Option<PathBuf> {
    std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn profiles_are_for_their_owner_alone() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("kvd/profiles.json");
        assert_eq!(Profiles::load_from(&path).unwrap(), Profiles::default());
        let mut profiles = Profiles::default();
        let flags = Profile::from([("endpoints".to_owned(), "a:2379".to_owned())]);
        profiles.profiles.insert("prod".to_owned(), flags.clone());
        profiles.save_to(&path).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        let read = Profiles::load_from(&path).unwrap();
        assert_eq!(read.find(Some("prod")).unwrap(), Some(&flags));
        assert_eq!(read.find(None).unwrap(), None);
        assert!(read.find(Some("test")).unwrap_err().message.contains("profiles: prod"));
        fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).unwrap();
        assert!(Profiles::load_from(&path).unwrap_err().message.contains("chmod 600"));
    }
}
