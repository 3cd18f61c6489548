//! Builds a new store from the intact records of a store whose structure is damaged. This is a last resort.
//!
//! Without the manifest, compacted records look live. That is harmless as long as a later record of the same
//! key exists, so all tombstones are kept. But a rewrite may have removed a tombstone before the put that it
//! deleted, and that key then reappears.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use bytes::Bytes;

use super::damage::name;
use super::file::{Folder, SegmentFile};
use super::remains::{Piece, first_revision, is_intact, split};
use super::segment::{extent_of, has_bit};
use crate::backend::image::Image;
use crate::backend::schema::Table;
use crate::error::{Error, Result};
use crate::integrity::engine_check::{self, Stored};
use crate::jobs::{self, FINISHED, SCHEDULED};
use crate::options::{Access, EngineKind, Options};
use crate::revision::Revision;
use crate::storage::directory::Directory;
use crate::transfer::build::Builder;

const OUTDATED: &str = "keys may have an earlier value, or reappear after being deleted";

/// Copies whatever is intact in the store in `dir` to a new store in `target`. Returns a description of each
/// part that was lost.
///
/// Fails with [`Error::Corrupt`] if no record is intact, with [`Error::Locked`] if the store is in use, or on
/// an I/O error.
pub fn rebuild(dir: &Path, target: &Path) -> Result<Vec<String>> {
    let directory = Directory::open_remains(dir)?;
    let files = directory.generation_dir();
    let folder = Folder::open(&files, Access::Read)?;
    let mut left_out = Vec::new();
    let Stored { durable, mut tables, manifest } = read_engine(&files)?;
    let manifest = BTreeMap::from_iter(manifest);
    let mut ids = folder.ids()?;
    for id in manifest.keys().filter(|id| !ids.contains(id)) {
        left_out.push(format!("the missing segment {id}: its {OUTDATED}"));
    }
    if durable.is_some() {
        ids.retain(|id| manifest.contains_key(id));
    }
    let mut firsts = BTreeSet::new();
    for id in ids {
        match first_revision(&*folder.open_file(id)?)? {
            Some(first) => _ = firsts.insert((first, id)),
            None => left_out.push(format!("the unreadable segment {id}: its {OUTDATED}")),
        }
    }
    let mut copier = Copier {
        builder: Builder::new(target, EngineKind::Redb, Options::default().engine_cache_bytes)?,
        newest: None,
        left_out,
    };
    for (first, id) in firsts {
        copier.copy(&*folder.open_file(id)?, first, manifest.get(&id))?;
    }
    let newest = copier.newest.ok_or_else(|| {
        Error::corrupt(files.display().to_string(), "no record is intact: restore a backup")
    })?;
    if durable.is_none() {
        copier.left_out.push("the damaged part of the engine's files, and the history: leases, users, roles and quotas may be \
             missing, authentication may be off, deleted keys may reappear, and the last transaction may be \
             incomplete".to_owned());
        let compacted = newest.main.max(jobs::stored_revision(&tables, SCHEDULED)?.unwrap_or(0));
        for name in [SCHEDULED, FINISHED] {
            tables.change(Table::Meta, name, Some(&jobs::encode_revision(compacted)));
        }
    }
    copier
        .builder
        .finish(&Vec::from_iter(tables.entries()), durable.unwrap_or_default().position)?;
    Ok(copier.left_out)
}

/// Returns whatever is intact in the engine. The result includes a position only if the engine is undamaged.
fn read_engine(files: &Path) -> Result<Stored> {
    let read = Image::read(files).and_then(|image| {
        let options = Options { engine: image.engine(), ..Options::default() };
        match engine_check::read_engine(&*image.open(&options)?) {
            // Open it again, because an engine refuses all calls once it has reported damage.
            Err(Error::Corrupt { .. }) => Ok(engine_check::read_remains(&*image.open(&options)?)),
            whole => whole,
        }
    });
    match read {
        Err(Error::Corrupt { .. }) => Ok(Stored::default()),
        read => read,
    }
}

/// Copies the intact records of segment files into a new store. The files must be given in revision order.
struct Copier {
    builder: Builder,
    /// The revision of the last copied record. Older ones are skipped, because an interrupted rewrite leaves
    /// overlapping files.
    newest: Option<Revision>,
    left_out: Vec<String>,
}

impl Copier {
    /// Copies the intact records of one file. `entry` is the file's manifest entry, if that survived.
    fn copy(&mut self, file: &SegmentFile, first: Revision, entry: Option<&Bytes>) -> Result<()> {
        let (end, mut dead) = entry.and_then(|it| extent_of(it)).unwrap_or((file.length()?, &[]));
        let bytes = Bytes::from(file.read_remains(end)?);
        for (position, piece) in split(&bytes, first).into_iter().enumerate() {
            let (summary, pair) = match piece {
                Piece::Record(summary, pair) => (summary, pair),
                // This gap is the footer, not damage: a footer begins with the first record's slot, which
                // ends with its CRC.
                Piece::Gap(gap)
                    if position > 0
                        && bytes[..4] != [0; 4]
                        && bytes[gap.clone()].get(12..16) == bytes.get(..4) =>
                {
                    return Ok(());
                }
                Piece::Gap(gap) => {
                    self.left_out
                        .push(format!("the bytes {gap:?} of {}: {OUTDATED}", file.path.display()));
                    // After a gap, record numbers are unknown, so the manifest's dead bits no longer apply.
                    dead = &[];
                    continue;
                }
            };
            let revision = summary.key.revision();
            let is_garbage = has_bit(dead, position) && !summary.key.is_tombstone();
            if !is_intact(&(summary, pair.clone())) {
                let key = summary.key.decode_pair(pair).unwrap_or_default().key;
                self.left_out.push(format!("{}: {OUTDATED}", name(&key, summary)));
            } else if !is_garbage && Some(revision) > self.newest {
                self.builder.record(summary.key, &pair)?;
                self.newest = Some(revision);
            }
        }
        Ok(())
    }
}
