//! Reads `ETCD_ROOT_PASSWORD` and `ETCD_ROOT_PASSWORD_FILE`, which Compose files for Bitnami's image set.
//!
//! They have no corresponding flag. As in that image, they apply even if a config file is used.

use std::path::Path;

use kvd_base::secret::Secret;
use kvd_state::auth::password::BYTES_MAX;

use crate::error::{Result, invalid_settings};
use crate::flags::env::Environment;

/// The variables. The first that is set wins.
pub(crate) const VARIABLES: [&str; 4] = [
    "KVD_ROOT_PASSWORD_FILE",
    "KVD_ROOT_PASSWORD",
    "ETCD_ROOT_PASSWORD_FILE",
    "ETCD_ROOT_PASSWORD",
];

/// Returns the password, or `None` if no variable has a value.
///
/// Fails if the file cannot be read, or the password cannot be used.
pub(crate) fn read(environment: &Environment) -> Result<Option<Secret>> {
    let set_variable = VARIABLES.into_iter().find_map(|name| {
        let value = environment.get(name).filter(|value| !value.is_empty());
        value.map(|value| (name, value))
    });
    let Some((name, value)) = set_variable else {
        return Ok(None);
    };
    let password = if name.ends_with("_FILE") {
        // Leave the path out of the error, in case the user put the password itself into the `_FILE`
        // variable.
        let text = kvd_base::text_file::load(Path::new(value))
            .map_err(|error| invalid_settings(format!("{name}: cannot read the file: {error}")))?;
        text.trim_end_matches(['\r', '\n']).to_owned()
    } else {
        value.clone()
    };
    if !(1..=BYTES_MAX).contains(&password.len()) || password.contains(char::REPLACEMENT_CHARACTER)
    {
        return Err(invalid_settings(format!(
            "{name}: the password must be 1 to {BYTES_MAX} bytes of UTF-8"
        )));
    }
    Ok(Some(Secret::new(password)))
}
