//! Access to a backup destination: its URL, its objects and the encryption keys.

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;
use std::time::SystemTime;

use bytes::Bytes;

use crate::catalog::{Catalog, DamageMark};
use crate::destination::cloud::Cloud;
use crate::destination::folder::Folder;
use crate::destination::objects::Objects;
use crate::error::{Error, Result};
use crate::key::Keyring;
use crate::runs::batches;
use crate::stored::StoredSegment;

/// The most objects that S3 deletes in one request.
const DELETE_BATCH_OBJECTS_MAX: usize = 1000;
/// The top-level folder that records who owns each history, as empty objects named `OWNER/HISTORY`.
const OWNERS_FOLDER: &str = "owners";

/// The validated URL of a backup destination.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Location(String);

impl Location {
    /// Validates a backup URL without accessing the destination.
    ///
    /// Fails with [`Error::Url`], whose message omits any password in the URL.
    pub fn parse(url: &str) -> Result<Location> {
        let url = url.trim_end_matches('/');
        let Some((scheme, rest)) = url.split_once("://") else {
            return Err(url_error(url, "it has no scheme"));
        };
        let scheme = &*scheme.to_ascii_lowercase();
        let location = Location(format!("{scheme}://{rest}"));
        if !["s3", "gs", "az", "file"].contains(&scheme) {
            return Err(url_error(scheme, "the scheme is unknown"));
        }
        let host = rest.split('/').next().unwrap_or_default();
        if scheme == "file" {
            return if rest.starts_with('/') {
                Ok(location)
            } else {
                Err(url_error(url, "the folder must be an absolute path"))
            };
        }
        if rest.contains(['?', '#', '@']) {
            let problem = "credentials and options come from the environment, not from the URL";
            return Err(url_error(&format!("{scheme}://…"), problem));
        }
        if host.is_empty() { Err(url_error(url, "it names no bucket")) } else { Ok(location) }
    }

    /// Returns true for a `file://` destination.
    pub fn is_folder(&self) -> bool {
        self.folder().is_some()
    }

    fn folder(&self) -> Option<&str> {
        self.0.strip_prefix("file://")
    }

    /// Creates the client for this destination. Sends no request, because the destination may hang.
    ///
    /// Fails with [`Error::Store`] if settings or credentials are missing or cannot be read.
    pub fn open(&self) -> Result<Arc<dyn Objects>> {
        if let Some(folder) = self.folder() {
            return Ok(Arc::new(Folder::new(folder)));
        }
        let (_, rest) = self.0.split_once("://").unwrap_or_default();
        let (_, path) = rest.split_once('/').unwrap_or_default();
        Ok(Arc::new(Cloud::open(&self.0, path)?))
    }
}

fn url_error(safe_url: &str, problem: &str) -> Error {
    Error::Url { url: safe_url.to_owned(), problem: problem.to_owned() }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// A destination with the histories of one or more clusters.
#[derive(Clone, Debug)]
pub struct Repository {
    pub(crate) objects: Arc<dyn Objects>,
    keys: Keyring,
}

impl Repository {
    /// Creates a repository on top of `objects`. Chunks are encrypted if `keys` contains a key.
    pub fn new(objects: Arc<dyn Objects>, keys: Keyring) -> Repository {
        Repository { objects, keys }
    }

    /// Returns the same repository with its object store wrapped by `wrap`, for example to throttle it.
    pub fn wrap_objects(
        &self,
        wrap: impl FnOnce(Arc<dyn Objects>) -> Arc<dyn Objects>,
    ) -> Repository {
        Repository { objects: wrap(Arc::clone(&self.objects)), keys: self.keys.clone() }
    }

    /// The encryption keys.
    pub fn keys(&self) -> &Keyring {
        &self.keys
    }

    /// Returns the same destination with other keys.
    pub fn with_keys(&self, keys: Keyring) -> Repository {
        Repository::new(Arc::clone(&self.objects), keys)
    }

    /// Returns a name for a new history: the time, so that names sort, and a random number.
    pub fn new_history() -> String {
        let now = humantime::format_rfc3339_seconds(SystemTime::now()).to_string();
        format!("{}-{:08x}", now.replace(':', "-"), rand::random::<u32>())
    }

    /// Returns the names of all histories, oldest first.
    ///
    /// Fails with [`Error::Store`].
    pub async fn histories(&self) -> Result<Vec<String>> {
        let mut names = self.objects.folders().await?;
        // The destination may also contain unrelated folders.
        names.retain(|name| is_history(name));
        names.sort();
        Ok(names)
    }

    /// Records that a history belongs to the installation `owner`.
    ///
    /// Fails with [`Error::Store`].
    pub async fn set_owner(&self, history: &str, owner: &str) -> Result<()> {
        let name = format!("{OWNERS_FOLDER}/{owner}/{history}");
        self.objects.put(&name, Bytes::new()).await
    }

    /// Returns true if a history has the label `owner`.
    ///
    /// Fails with [`Error::Store`].
    pub async fn has_owner(&self, history: &str, owner: &str) -> Result<bool> {
        let labels = self.objects.list(&format!("{OWNERS_FOLDER}/{owner}")).await?;
        Ok(labels.iter().any(|label| label.name.rsplit('/').next() == Some(history)))
    }

    /// Returns the owners of each labelled history, sorted. A history with several labels belongs to all of
    /// them.
    ///
    /// Fails with [`Error::Store`].
    pub async fn owners(&self) -> Result<HashMap<String, Vec<String>>> {
        let mut objects = self.objects.list(OWNERS_FOLDER).await?;
        objects.sort_by(|a, b| a.name.cmp(&b.name));
        let mut owners: HashMap<String, Vec<String>> = HashMap::new();
        for object in objects {
            let mut parts = object.name.rsplit('/').map(str::to_owned);
            if let Some((history, owner)) = parts.next().zip(parts.next()) {
                owners.entry(history).or_default().push(owner);
            }
        }
        Ok(owners)
    }

    /// Records in a history that a segment is lost or damaged.
    ///
    /// Fails with [`Error::Store`].
    pub async fn mark(&self, history: &str, mark: DamageMark) -> Result<()> {
        let name = format!("{history}/{}", mark.name());
        self.objects.put(&name, Bytes::new()).await
    }

    /// Removes objects of a history, in batches.
    ///
    /// Fails with [`Error::Store`], for example if the bucket has a retention lock. The remaining batches are
    /// then not attempted.
    pub async fn delete(&self, history: &str, names: &[String]) -> Result<()> {
        for batch in names.chunks(DELETE_BATCH_OBJECTS_MAX) {
            let paths: Vec<String> = batch.iter().map(|name| format!("{history}/{name}")).collect();
            self.objects.delete(&paths).await?;
        }
        Ok(())
    }

    /// Removes all objects in the catalog of a history. Returns their number.
    ///
    /// Fails with the errors of [`Repository::delete`].
    pub async fn delete_history(&self, history: &str, catalog: &Catalog) -> Result<usize> {
        let mut other_names = catalog.other_names();
        let mut count = 0;
        // Delete the newest deltas first, so that an interruption leaves a shorter history without gaps.
        for batch in batches(&catalog.segments).iter().rev() {
            let mut names = self.object_names(history, batch).await?;
            names.append(&mut other_names);
            names.sort_by(|a, b| b.cmp(a));
            self.delete(history, &names).await?;
            count += names.len();
        }
        self.delete(history, &other_names).await?;
        Ok(count + other_names.len())
    }

    /// Returns the names of the objects of `segments`, which may include runs.
    pub(crate) async fn object_names(
        &self,
        history: &str,
        segments: &[Arc<StoredSegment>],
    ) -> Result<Vec<String>> {
        let segments = self.unfold(history, segments).await?;
        Ok(segments.iter().flat_map(|stored| stored.chunk_names()).collect())
    }
}

/// Returns true if a history with these `labels` belongs to others than `owner`. Without a label on either
/// side, nothing shows that.
pub fn is_foreign(labels: &[String], owner: Option<&str>) -> bool {
    !labels.is_empty() && owner.is_some_and(|owner| labels.iter().all(|label| label != owner))
}

/// Returns true if `name` has the format that [`Repository::new_history`] generates.
pub fn is_history(name: &str) -> bool {
    let pattern = "0000-00-00T00-00-00Z-";
    name.len() == pattern.len() + 8
        && name.bytes().zip(pattern.bytes()).all(|(byte, wanted)| match wanted {
            b'0' => byte.is_ascii_digit(),
            other => byte == other,
        })
        && name.bytes().skip(pattern.len()).all(|byte| byte.is_ascii_hexdigit())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_checked_and_their_secrets_are_not_repeated() {
        for url in ["s3://bucket/prod", "gs://b", "az://c/d/", "file:///mnt/backup"] {
            assert_eq!(Location::parse(url).unwrap().to_string(), url.trim_end_matches('/'));
        }
        assert_eq!(Location::parse("S3://b/P").unwrap().to_string(), "s3://b/P");
        for url in ["/mnt", "ftp://a/b", "s3://", "s3:///a", "file://mnt", "https://u:pw@h/b"] {
            let error = Location::parse(url).unwrap_err().to_string();
            assert!(error.contains("s3://BUCKET/PATH") && !error.contains("pw"), "{error}");
        }
        for url in ["s3://key:hunter2@bucket/a", "az://c/a?sig=hunter2"] {
            let error = Location::parse(url).unwrap_err().to_string();
            assert!(error.contains("environment") && !error.contains("hunter2"), "{error}");
        }
    }

    #[test]
    fn names_of_histories_are_recognised() {
        assert!(is_history(&Repository::new_history()));
        for other in ["", "lost+found", "2026-12-24T11-59-00Z", "2026-12-24T11-59-00Z-1234567x"] {
            assert!(!is_history(other), "{other}");
        }
    }
}
