//! Lists a folder of a bucket, either whole or after a given name.
//!
//! Some S3-compatible servers ignore `start-after`, but every server supports paging. So a complete listing
//! leaves a bookmark for each page. If the server later ignores the start of a listing, the [`Lister`] skips
//! to the page that contained that name. If that fails too, it lists the whole folder.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use futures_util::TryStreamExt;
use object_store::list::{PaginatedListOptions, PaginatedListStore};
use object_store::path::Path;
use object_store::{ObjectMeta, ObjectStore, Result};

use crate::destination::objects::ListedObject;
use crate::destination::timeout::Request;

/// The client of a bucket in any of the clouds.
pub(super) trait Client: ObjectStore + PaginatedListStore {}

impl<T: ObjectStore + PaginatedListStore> Client for T {}

/// The continuation token that requests a page, and the first name that the page contained.
struct Bookmark {
    token: String,
    first_name: Path,
}

/// Lists folders. The names that it returns are relative to the bucket.
#[derive(Default)]
pub(super) struct Lister {
    /// The bookmarks from the last complete listing of each folder that has several pages.
    bookmarks: Mutex<HashMap<Path, Vec<Bookmark>>>,
}

impl Lister {
    /// Lists all objects below `folder`.
    pub(super) async fn list(
        &self,
        client: &dyn Client,
        request: &Request,
        folder: &Path,
    ) -> Result<Vec<ListedObject>> {
        let (objects, bookmarks) = read_pages(client, request, folder, None).await?;
        if bookmarks.is_empty() {
            self.bookmarks().remove(folder);
        } else {
            self.bookmarks().insert(folder.clone(), bookmarks);
        }
        Ok(objects)
    }

    /// Lists the objects below `folder`, and omits either all or none of those that sort before `start`.
    pub(super) async fn list_after(
        &self,
        client: &dyn Client,
        request: &Request,
        folder: &Path,
        start: &Path,
    ) -> Result<Vec<ListedObject>> {
        let mut listing = client.list_with_offset(Some(folder), start);
        let mut objects = Vec::new();
        while let Some(object) = listing.try_next().await? {
            request.progress.advance();
            if object.location < *start {
                return self.list_from_bookmark(client, request, folder, start).await;
            }
            objects.push(to_listed_object(object));
        }
        Ok(objects)
    }

    async fn list_from_bookmark(
        &self,
        client: &dyn Client,
        request: &Request,
        folder: &Path,
        start: &Path,
    ) -> Result<Vec<ListedObject>> {
        if let Some(token) = self.find_token(folder, start) {
            let start: &str = start.as_ref();
            match read_pages(client, request, folder, Some(token)).await {
                // A token is opaque, so check that it has not led past the start.
                Ok((mut objects, _)) if objects.iter().any(|it| it.name == start) => {
                    objects.retain(|it| it.name.as_str() > start);
                    return Ok(objects);
                }
                // The token may have expired. Any other error recurs in the complete listing.
                Ok(_) | Err(_) => {}
            }
        }
        self.list(client, request, folder).await
    }

    /// Returns the token of the page on which `name` belongs, or `None` for the first page.
    fn find_token(&self, folder: &Path, name: &Path) -> Option<String> {
        let bookmarks = self.bookmarks();
        let bookmark = bookmarks.get(folder)?.iter().rfind(|it| it.first_name <= *name)?;
        Some(bookmark.token.clone())
    }

    fn bookmarks(&self) -> MutexGuard<'_, HashMap<Path, Vec<Bookmark>>> {
        self.bookmarks.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Reads the page that `token` requests, or the first page, and all that follow.
async fn read_pages(
    client: &dyn Client,
    request: &Request,
    folder: &Path,
    mut token: Option<String>,
) -> Result<(Vec<ListedObject>, Vec<Bookmark>)> {
    let prefix = (!folder.as_ref().is_empty()).then(|| format!("{folder}/"));
    let mut objects = Vec::new();
    let mut bookmarks = Vec::new();
    loop {
        let options = PaginatedListOptions { page_token: token.clone(), ..Default::default() };
        let page = client.list_paginated(prefix.as_deref(), options).await?;
        if let Some(first_object) = page.result.objects.first() {
            request.progress.advance();
            let first_name = first_object.location.clone();
            bookmarks.extend(token.map(|token| Bookmark { token, first_name }));
        }
        objects.extend(page.result.objects.into_iter().map(to_listed_object));
        // Azure ends a listing with an empty token.
        token = page.page_token.filter(|token| !token.is_empty());
        if token.is_none() {
            return Ok((objects, bookmarks));
        }
    }
}

fn to_listed_object(object: ObjectMeta) -> ListedObject {
    ListedObject {
        name: object.location.into(),
        size: object.size,
        written: object.last_modified.timestamp(),
    }
}
