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

/// The bookmarks of a complete listing, and the greatest name in that listing.
struct Bookmarks {
    pages: Vec<Bookmark>,
    last_name: String,
}

/// Lists folders. The names that it returns are relative to the bucket.
#[derive(Default)]
pub(super) struct Lister {
    /// The bookmarks from the last complete listing of each folder that has several pages.
    bookmarks: Mutex<HashMap<Path, Bookmarks>>,
}

impl Lister {
    /// Lists all objects below `folder`.
    pub(super) async fn list(
        &self,
        client: &dyn Client,
        request: &Request,
        folder: &Path,
    ) -> Result<Vec<ListedObject>> {
        let (objects, pages) = read_pages(client, request, folder, None).await?;
        if pages.is_empty() {
            self.bookmarks().remove(folder);
        } else {
            let last_name = objects.iter().map(|it| &it.name).max().cloned().unwrap_or_default();
            self.bookmarks().insert(folder.clone(), Bookmarks { pages, last_name });
        }
        Ok(objects)
    }

    /// Lists the objects below `folder` that sort after `start`. Of the earlier objects in the same subfolder
    /// as `start`, it returns either all or none.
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
            // rclone sorts by time, so it returns earlier names from other subfolders despite `start-after`.
            if object.location < *start && object.location.parent() == start.parent() {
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
        // An error may mean that the token has expired. Any other error recurs in the complete listing.
        if let Some((token, last_name)) = self.find_token(folder, start)
            && let Ok((mut objects, _)) = read_pages(client, request, folder, Some(token)).await
        {
            // A token is opaque: it might lead past the start, or replay the old listing and hide a loss.
            let start: &str = start.as_ref();
            let includes_start = objects.iter().any(|it| it.name == start);
            let has_new_object = objects.iter().any(|it| it.name > last_name);
            if includes_start && has_new_object {
                objects.retain(|it| it.name.as_str() > start);
                return Ok(objects);
            }
        }
        self.list(client, request, folder).await
    }

    /// Returns the token of the page on which `name` belongs, and the greatest name in that page's listing.
    /// Returns `None` for the first page.
    fn find_token(&self, folder: &Path, name: &Path) -> Option<(String, String)> {
        let bookmarks = self.bookmarks();
        let Bookmarks { pages, last_name } = bookmarks.get(folder)?;
        let page = pages.iter().rfind(|it| it.first_name <= *name)?;
        Some((page.token.clone(), last_name.clone()))
    }

    fn bookmarks(&self) -> MutexGuard<'_, HashMap<Path, Bookmarks>> {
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
