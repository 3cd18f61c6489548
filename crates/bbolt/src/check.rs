//! Checks every page: it must be used exactly once, and its keys must belong there.
//!
//! Source: the rules of bbolt's `tx_check.go`.

use bytes::Bytes;

use crate::error::{Error, Result};
use crate::format::{FREELIST, IS_BUCKET, NO_FREELIST, u64_at};
use crate::reader::{DEPTH_MAX, LeafEntry, Page, Reader};

/// Maximum number of reported problems. One damaged page may cause many.
const PROBLEMS_MAX: usize = 100;

/// A set of page numbers.
struct PageSet(Vec<u64>);

impl PageSet {
    fn new(pages: u64) -> PageSet {
        PageSet(vec![0; pages.div_ceil(64) as usize])
    }

    /// Adds a page. Returns true if it was there already, or is not a page of the file.
    fn add(&mut self, page: u64) -> bool {
        match self.0.get_mut((page / 64) as usize) {
            Some(word) => {
                let bit = 1 << (page % 64);
                let was_there = *word & bit != 0;
                *word |= bit;
                was_there
            }
            None => true,
        }
    }

    fn has(&self, page: u64) -> bool {
        self.0.get((page / 64) as usize).is_some_and(|word| word & (1 << (page % 64)) != 0)
    }
}

struct Check<'a> {
    reader: &'a Reader,
    free: PageSet,
    reached: PageSet,
    problems: Vec<Error>,
}

impl Reader {
    /// Checks all pages and returns the problems. The list is empty if bbolt would accept the file.
    /// Needs two bits of memory per page.
    pub fn check(&self) -> Vec<Error> {
        let pages = self.meta.pages;
        let mut check = Check {
            reader: self,
            free: PageSet::new(pages),
            reached: PageSet::new(pages),
            problems: Vec::new(),
        };
        if let Err(error) = check.run() {
            check.problems.push(error);
        }
        check.problems
    }
}

impl Check<'_> {
    fn run(&mut self) -> Result<()> {
        self.reached.add(0);
        self.reached.add(1);
        self.freelist()?;
        let root = Page::read(self.reader, self.reader.meta.root)?;
        self.tree(root, None, None, 0);
        // etcd does not store the freelist. Then any page that is not in a tree is free.
        if self.reader.meta.freelist == NO_FREELIST {
            return Ok(());
        }
        let pages = self.reader.meta.pages;
        for page in 0..pages {
            if !self.reached.has(page) && !self.free.has(page) {
                self.problem(page, "neither used nor free");
            }
        }
        Ok(())
    }

    fn freelist(&mut self) -> Result<()> {
        let id = self.reader.meta.freelist;
        if id == NO_FREELIST {
            return Ok(());
        }
        let page = Page::read(self.reader, id)?;
        if page.header.flags != FREELIST {
            return Err(Error::corrupt(id, "not a freelist"));
        }
        self.reach(&page);
        for free in page.free()? {
            if self.free.add(free) {
                self.problem(free, "listed as free twice, or beyond the end of the file");
            }
        }
        Ok(())
    }

    fn problem(&mut self, page: u64, problem: impl Into<String>) {
        if self.problems.len() < PROBLEMS_MAX {
            self.problems.push(Error::corrupt(page, problem));
        }
    }

    /// Marks `page` as used. Returns true if it was used before.
    fn reach(&mut self, page: &Page) -> bool {
        let mut again = false;
        for id in page.id..=page.id + u64::from(page.header.overflow) {
            again |= self.reached.add(id);
            if self.free.has(id) {
                self.problem(id, "in use, but also listed as free");
            }
        }
        if again {
            self.problem(page.id, "used twice");
        }
        again
    }

    /// Reports whether the root of a bucket was used before. Such a page is not read again.
    fn is_used(&mut self, bucket: &LeafEntry) -> bool {
        let root = u64_at(&bucket.value, 0).filter(|root| self.reached.has(*root) && *root != 0);
        if let Some(root) = root {
            self.problem(root, "used twice");
        }
        root.is_some()
    }

    /// Checks a tree whose keys must be in `from ..< to`.
    fn tree(&mut self, page: Page, from: Option<Bytes>, to: Option<Bytes>, depth: usize) {
        // A root inside a bucket's entry has no page of its own.
        if page.id != 0 && self.reach(&page) {
            return;
        }
        if depth >= DEPTH_MAX || !(page.is_leaf() || page.is_branch()) {
            self.problem(page.id, "not a branch or leaf page, or nested too deeply");
            return;
        }
        if let Err(error) = self.entries(&page, from, to, depth) {
            self.problems.push(error);
        }
    }

    fn entries(
        &mut self,
        page: &Page,
        from: Option<Bytes>,
        to: Option<Bytes>,
        depth: usize,
    ) -> Result<()> {
        let count = usize::from(page.header.count);
        let mut before: Option<Bytes> = None;
        // Entries that share their content could lead to the same pages again and again.
        let mut room = page.size();
        for index in 0..count {
            let (key, child, bucket) = if page.is_leaf() {
                let entry = page.leaf(index)?;
                let left = room.checked_sub(entry.key.len() + entry.value.len());
                room = left.ok_or_else(|| Error::corrupt(page.id, "its entries overlap"))?;
                let is_bucket = entry.flags & IS_BUCKET != 0 && !self.is_used(&entry);
                let bucket = is_bucket.then(|| self.reader.bucket_root(&entry));
                (entry.key, None, bucket)
            } else {
                let (key, child) = page.branch(index)?;
                (key, Some(child), None)
            };
            let first = before.is_none() && from.as_ref().is_none_or(|from| *from <= key);
            let ordered = first || before.as_ref().is_some_and(|before| *before < key);
            if !ordered || to.as_ref().is_some_and(|to| key >= *to) || key.is_empty() {
                self.problem(page.id, format!("key {index} is out of order"));
            }
            match child {
                Some(child) if self.reached.has(child) => self.problem(child, "used twice"),
                Some(child) => {
                    let next = if index + 1 < count {
                        Some(page.branch(index + 1)?.0)
                    } else {
                        to.clone()
                    };
                    let child = Page::read(self.reader, child)?;
                    self.tree(child, Some(key.clone()), next, depth + 1);
                }
                None => {}
            }
            if let Some(root) = bucket {
                self.tree(root?, None, None, depth + 1);
            }
            before = Some(key);
        }
        Ok(())
    }
}
