//! Lists a folder of a bucket, either whole or between two names.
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

use crate::destination::objects::{ListedObject, PageVisitor, is_between};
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
    /// Passes all objects below `folder` to `visit`.
    pub(super) async fn scan(
        &self,
        client: &dyn Client,
        request: &Request,
        folder: &Path,
        visit: &mut PageVisitor<'_>,
    ) -> Result<()> {
        match read_pages(client, request, folder, None, visit).await? {
            Some(bookmarks) if bookmarks.pages.is_empty() => self.bookmarks().remove(folder),
            Some(bookmarks) => self.bookmarks().insert(folder.clone(), bookmarks),
            None => None,
        };
        Ok(())
    }

    /// Lists the objects below `folder` that sort after `start`, and stops at `end`.
    pub(super) async fn list_between(
        &self,
        client: &dyn Client,
        request: &Request,
        folder: &Path,
        start: &Path,
        end: Option<&str>,
    ) -> Result<Vec<ListedObject>> {
        let mut listing = client.list_with_offset(Some(folder), start);
        let mut selection = Selection::new(start, end);
        while let Some(object) = listing.try_next().await? {
            request.progress.advance();
            // rclone sorts by time, so it returns earlier names from other subfolders despite `start-after`.
            if object.location < *start && object.location.parent() == start.parent() {
                return self.list_from_bookmark(client, request, folder, start, end).await;
            }
            if !selection.add(vec![to_listed_object(object)]) {
                break;
            }
        }
        Ok(selection.objects)
    }

    async fn list_from_bookmark(
        &self,
        client: &dyn Client,
        request: &Request,
        folder: &Path,
        start: &Path,
        end: Option<&str>,
    ) -> Result<Vec<ListedObject>> {
        let mut selection = Selection::new(start, end);
        // An error may mean that the token has expired. Any other error recurs in the complete listing.
        if let Some((token, last_name)) = self.find_token(folder, start)
            && read_pages(client, request, folder, Some(token), &mut |it| selection.add(it))
                .await
                .is_ok()
        {
            // A token is opaque: it might lead past the start, or replay the old listing and hide a loss. A
            // caller that names an end knows which objects to expect.
            let has_new_object = selection.objects.iter().any(|it| it.name > last_name);
            if end.is_some() || selection.has_seen_start && has_new_object {
                return Ok(selection.objects);
            }
        }
        selection = Selection::new(start, end);
        self.scan(client, request, folder, &mut |page| selection.add(page)).await?;
        Ok(selection.objects)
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

/// The objects of a listing that lie between two names.
struct Selection<'a> {
    start: &'a str,
    end: Option<&'a str>,
    objects: Vec<ListedObject>,
    has_seen_start: bool,
}

impl<'a> Selection<'a> {
    fn new(start: &'a Path, end: Option<&'a str>) -> Selection<'a> {
        Selection { start: start.as_ref(), end, objects: Vec::new(), has_seen_start: false }
    }

    /// Returns false once the listing has reached the end.
    fn add(&mut self, page: Vec<ListedObject>) -> bool {
        self.has_seen_start |= page.iter().any(|it| it.name == self.start);
        let has_reached_end = self.end.is_some_and(|end| page.iter().any(|it| *it.name >= *end));
        self.objects
            .extend(page.into_iter().filter(|it| is_between(&it.name, self.start, self.end)));
        !has_reached_end
    }
}

/// Passes the page that `token` requests, or the first page, and all that follow to `visit`. Returns `None`
/// if `visit` has ended the listing.
async fn read_pages(
    client: &dyn Client,
    request: &Request,
    folder: &Path,
    mut token: Option<String>,
    visit: &mut PageVisitor<'_>,
) -> Result<Option<Bookmarks>> {
    let prefix = (!folder.as_ref().is_empty()).then(|| format!("{folder}/"));
    let mut bookmarks = Bookmarks { pages: Vec::new(), last_name: String::new() };
    loop {
        let options = PaginatedListOptions { page_token: token.clone(), ..Default::default() };
        let page = client.list_paginated(prefix.as_deref(), options).await?;
        if let Some(first_object) = page.result.objects.first() {
            request.progress.advance();
            let first_name = first_object.location.clone();
            bookmarks.pages.extend(token.map(|token| Bookmark { token, first_name }));
        }
        let objects = Vec::from_iter(page.result.objects.into_iter().map(to_listed_object));
        let last_name = objects.iter().map(|it| &it.name).max().cloned().unwrap_or_default();
        bookmarks.last_name = last_name.max(bookmarks.last_name);
        if !visit(objects) {
            return Ok(None);
        }
        // Azure ends a listing with an empty token.
        token = page.page_token.filter(|token| !token.is_empty());
        if token.is_none() {
            return Ok(Some(bookmarks));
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
