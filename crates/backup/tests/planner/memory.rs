//! A destination in memory, with a clock that the test sets.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, ready};
use kvd_backup::{Error, ListedObject, Objects, PageVisitor, Result};
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;

#[derive(Debug, Default)]
pub struct Memory(Mutex<Content>);

#[derive(Debug, Default)]
pub struct Content {
    pub objects: BTreeMap<String, Object>,
    /// Seconds since 1970.
    pub now: i64,
    /// Seconds until a new object is listed.
    pub listing_delay: i64,
    pub order: Order,
    /// The number of pages that were listed, and the one that fails.
    pub listed_pages: usize,
    pub failing_page: Option<usize>,
}

/// The order of a listing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Order {
    #[default]
    Name,
    /// As rclone lists.
    Time,
    Reversed,
    Shuffled,
}

#[derive(Clone, Debug)]
pub struct Object {
    pub body: Bytes,
    pub written: i64,
    pub listed_from: i64,
}

impl Memory {
    pub fn lock(&self) -> MutexGuard<'_, Content> {
        self.0.lock().unwrap()
    }

    /// Returns the objects below `folder` in the destination's order.
    pub fn listing(&self, folder: &str) -> Vec<ListedObject> {
        let content = self.lock();
        let listed = content
            .objects
            .iter()
            .filter(|(name, object)| name.starts_with(folder) && object.listed_from <= content.now);
        let mut listing = Vec::from_iter(listed.map(|(name, object)| ListedObject {
            name: name.clone(),
            size: object.body.len() as u64,
            written: object.written,
        }));
        match content.order {
            Order::Name => {}
            Order::Time => listing.sort_by_key(|object| object.written),
            Order::Reversed => listing.reverse(),
            Order::Shuffled => listing.shuffle(&mut StdRng::seed_from_u64(0)),
        }
        listing
    }

    fn send_pages(&self, objects: &[ListedObject], visit: &mut PageVisitor<'_>) -> Result<()> {
        for page in objects.chunks(1000) {
            let mut content = self.lock();
            content.listed_pages += 1;
            if content.failing_page == Some(content.listed_pages) {
                return Err(Error::Timeout {
                    destination: "memory".to_owned(),
                    action: "list".to_owned(),
                    seconds: 0,
                });
            }
            if !visit(page.to_vec()) {
                break;
            }
        }
        Ok(())
    }
}

impl Objects for Memory {
    fn put<'a>(&'a self, name: &'a str, body: Bytes) -> BoxFuture<'a, Result<()>> {
        let mut content = self.lock();
        let written = content.now;
        let listed_from = content.now + content.listing_delay;
        content.objects.insert(name.to_owned(), Object { body, written, listed_from });
        ready(Ok(())).boxed()
    }

    fn get<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<Bytes>> {
        let body = self.lock().objects.get(name).map(|object| object.body.clone());
        ready(body.ok_or_else(|| Error::Missing(name.to_owned()))).boxed()
    }

    fn list<'a>(&'a self, folder: &'a str) -> BoxFuture<'a, Result<Vec<ListedObject>>> {
        ready(Ok(self.listing(folder))).boxed()
    }

    fn scan<'a>(
        &'a self,
        folder: &'a str,
        visit: &'a mut PageVisitor<'_>,
    ) -> BoxFuture<'a, Result<()>> {
        ready(self.send_pages(&self.listing(folder), visit)).boxed()
    }

    /// Like a bucket, it stops at the first name after `end`, and so misses objects if it has no order.
    fn list_between<'a>(
        &'a self,
        folder: &'a str,
        start: &'a str,
        end: Option<&'a str>,
    ) -> BoxFuture<'a, Result<Vec<ListedObject>>> {
        let after_start = self.listing(folder).into_iter().filter(|it| *it.name > *start);
        let objects =
            Vec::from_iter(after_start.take_while(|it| end.is_none_or(|end| *it.name <= *end)));
        ready(self.send_pages(&objects, &mut |_| true).map(|()| objects)).boxed()
    }

    fn folders(&self) -> BoxFuture<'_, Result<Vec<String>>> {
        let content = self.lock();
        let folders = content.objects.keys().filter_map(|name| name.split_once('/'));
        let mut folders: Vec<String> = folders.map(|(folder, _)| folder.to_owned()).collect();
        folders.dedup();
        ready(Ok(folders)).boxed()
    }

    fn delete<'a>(&'a self, names: &'a [String]) -> BoxFuture<'a, Result<()>> {
        for name in names {
            self.lock().objects.remove(name);
        }
        ready(Ok(())).boxed()
    }
}
