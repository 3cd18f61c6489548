//! Other servers than the `kvd` of this build: etcd, and released versions.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;

use crate::skip::skip;

/// Returns the etcd in `PATH`, such as Debian's, or `None` if the test is skipped.
///
/// Errors: those of [`skip`].
pub fn installed_etcd() -> Result<Option<&'static Path>> {
    let etcd = Path::new("etcd");
    match Command::new(etcd).arg("--version").output() {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            skip("etcd is not installed (etcd-server)")?;
            Ok(None)
        }
        version => {
            println!("{}", String::from_utf8(version?.stdout)?);
            Ok(Some(etcd))
        }
    }
}

/// Returns the etcd in `KVD_ETCD_BIN`, or else the [installed one](installed_etcd).
///
/// Errors: those of [`skip`].
pub fn any_etcd() -> Result<Option<PathBuf>> {
    match std::env::var_os("KVD_ETCD_BIN") {
        Some(folder) => Ok(Some(Path::new(&folder).join("etcd"))),
        None => Ok(installed_etcd()?.map(Path::to_owned)),
    }
}

/// Returns the folder with programs and chart of an earlier version, or `None` if the test is skipped.
pub fn released() -> Option<PathBuf> {
    let folder = std::env::var_os("KVD_RELEASED").map(PathBuf::from);
    if folder.is_none() {
        println!("skipped: KVD_RELEASED names no folder with an earlier version");
    }
    folder
}
