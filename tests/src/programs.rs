//! Other programs than those of this build: etcd, and released versions.

use std::path::PathBuf;

use anyhow::{Context, Result};

/// Returns the folder in an environment variable, such as `KVD_ETCD_BIN`.
pub fn folder(variable: &str) -> Result<PathBuf> {
    let folder = std::env::var_os(variable).map(PathBuf::from);
    folder.with_context(|| format!("{variable} names no folder: see tests/README.md"))
}

/// Returns the first of `names` that is in `PATH`.
pub fn installed(names: &[&str]) -> Option<PathBuf> {
    let path = std::env::var_os("PATH")?;
    let mut candidates = names
        .iter()
        .flat_map(|name| std::env::split_paths(&path).map(move |folder| folder.join(name)));
    candidates.find(|candidate| candidate.is_file())
}

/// Returns the etcd in `KVD_ETCD_BIN`, or else the installed one, such as Debian's.
pub fn etcd() -> Result<PathBuf> {
    let Ok(folder) = folder("KVD_ETCD_BIN") else {
        return installed(&["etcd"]).context("etcd is not installed (etcd-server)");
    };
    let etcd = folder.join("etcd").canonicalize();
    etcd.context("etcd in KVD_ETCD_BIN")
}

/// Defines the tests `NAME::on_kvd` and `NAME::on_etcd` for `async fn NAME(program: Option<&Path>)`.
///
/// The function passes `program` to [`crate::cluster::Cluster::start_program`].
#[macro_export]
macro_rules! test_on_kvd_and_etcd {
    ($name:ident) => {
        mod $name {
            #[tokio::test(flavor = "multi_thread")]
            async fn on_kvd() -> anyhow::Result<()> {
                super::$name(None).await
            }

            #[tokio::test(flavor = "multi_thread")]
            #[ignore = "needs etcd"]
            async fn on_etcd() -> anyhow::Result<()> {
                super::$name(Some(&$crate::programs::etcd()?)).await
            }
        }
    };
}

/// Returns the folder with the programs and the chart of an earlier version. `.ci/released` makes one.
pub fn released() -> Result<PathBuf> {
    folder("KVD_RELEASED")
}
