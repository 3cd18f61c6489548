//! A destination in memory, with a clock that the test sets.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, ready};
use kvd_backup::{Error, ListedObject, Objects, Result};

#[derive(Debug, Default)]
pub struct Memory(Mutex<Content>);

#[derive(Debug, Default)]
pub struct Content {
    pub objects: BTreeMap<String, Object>,
    /// Seconds since 1970.
    pub now: i64,
    /// Seconds until a new object is listed.
    pub listing_delay: i64,
}

#[derive(Debug)]
pub struct Object {
    pub body: Bytes,
    pub written: i64,
    pub listed_from: i64,
}

impl Memory {
    pub fn lock(&self) -> MutexGuard<'_, Content> {
        self.0.lock().unwrap()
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
        let content = self.lock();
        let listed = content
            .objects
            .iter()
            .filter(|(name, object)| name.starts_with(folder) && object.listed_from <= content.now);
        let listed = listed.map(|(name, object)| ListedObject {
            name: name.clone(),
            size: object.body.len() as u64,
            written: object.written,
        });
        ready(Ok(listed.collect())).boxed()
    }

    fn folders(&self) -> BoxFuture<'_, Result<Vec<String>>> {
        let content = self.lock();
        let folders = content.objects.keys().filter_map(|name| name.split_once('/'));
        let mut folders: Vec<String> = folders.map(|(folder, _)| folder.to_owned()).collect();
        folders.dedup();
        ready(Ok(folders)).boxed()
    }

    fn delete<'a>(&'a self, names: &'a [String]) -> BoxFuture<'a, Result<()>> {
        self.lock().objects.retain(|name, _| !names.contains(name));
        ready(Ok(())).boxed()
    }
}
