//! Damages files as bad disks and file systems do.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use kvd_mvcc::{Builder, EngineKind, Options};
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;

/// Size of a page of the disk.
pub const PAGE: usize = 4096;

/// A kind of damage to one file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// One bit anywhere in a page.
    Bit,
    /// One bit in the first bytes of a page, where engines keep lengths and pointers.
    HeaderBit,
    /// A page reads as zeros.
    ZeroedPage,
    /// A page has the content of another.
    MisplacedPage,
    /// The file ends early.
    Truncated,
    /// The file is gone.
    Deleted,
}

const KINDS: [Kind; 6] = [
    Kind::Bit,
    Kind::HeaderBit,
    Kind::ZeroedPage,
    Kind::MisplacedPage,
    Kind::Truncated,
    Kind::Deleted,
];

/// Returns the files below `dir` that are not empty, in order.
pub fn files(dir: &Path) -> Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            paths.extend(files(&path)?);
        } else if path.metadata().is_ok_and(|metadata| metadata.len() > 0) {
            paths.push(path);
        }
    }
    paths.sort();
    Ok(paths)
}

/// Damages a random page in use of a random file below `dir`. Prefers long files. Returns a description.
pub fn strike(dir: &Path, random: &mut StdRng) -> Result<String> {
    let weight = |path: &PathBuf| match path.metadata() {
        Ok(metadata) if metadata.len() > 16 * PAGE as u64 => 10,
        _ => 1,
    };
    let path = files(dir)?.choose_weighted(random, weight)?.clone();
    let bytes = fs::read(&path)?;
    let pages = bytes.chunks(PAGE).enumerate();
    let used: Vec<_> = pages.filter(|(_, page)| **page != [0; PAGE]).collect();
    let (number, page) = *used.choose(random).unwrap_or(&(0, &[0]));
    let start = number * PAGE;
    let kind = *KINDS.choose(random).context("a kind")?;
    let span = match kind {
        Kind::HeaderBit => page.len().min(64),
        _ => page.len(),
    };
    let at = random.random_range(0..span);
    let file = File::options().write(true).open(&path)?;
    match kind {
        Kind::Bit | Kind::HeaderBit => {
            let byte = page[at] ^ (1 << random.random_range(0..8));
            file.write_all_at(&[byte], (start + at) as u64)?;
        }
        Kind::ZeroedPage => file.write_all_at(&vec![0; page.len()], start as u64)?,
        Kind::MisplacedPage => {
            let other = used.choose(random).map_or(page, |(_, other)| other);
            file.write_all_at(other, start as u64)?;
        }
        Kind::Truncated => file.set_len((start + at) as u64)?,
        Kind::Deleted => fs::remove_file(&path)?,
    }
    let name = path.strip_prefix(dir)?.display();
    Ok(format!("{kind:?} in {name} at {}", start + at))
}

/// Flips a bit in each copy of `needle` in the files below `dir`.
///
/// Fails if no file contains `needle`.
pub fn flip(dir: &Path, needle: &[u8]) -> Result<()> {
    overwrite(dir, needle, |at| (at, vec![needle[0] ^ 0x10]))
}

/// Fills each page with zeros that has `needle`, in the files below `dir`.
///
/// Fails if no file contains `needle`.
pub fn zero_pages(dir: &Path, needle: &[u8]) -> Result<()> {
    overwrite(dir, needle, |at| (at / PAGE * PAGE, vec![0; PAGE]))
}

fn overwrite(dir: &Path, needle: &[u8], change: impl Fn(usize) -> (usize, Vec<u8>)) -> Result<()> {
    let mut copies = 0;
    for path in files(dir)? {
        let bytes = fs::read(&path)?;
        let file = File::options().write(true).open(&path)?;
        let firsts = bytes.iter().enumerate().filter(|(_, byte)| **byte == needle[0]);
        for (at, _) in firsts.filter(|(at, _)| bytes[*at..].starts_with(needle)) {
            let (start, content) = change(at);
            file.write_all_at(&content, start as u64)?;
            copies += 1;
        }
    }
    ensure!(copies > 0, "no file has {}", needle.escape_ascii());
    Ok(())
}

/// Changes the newest value in the redb store of a stopped member as a wrong apply would: its own checks
/// pass.
pub fn falsify(data_dir: &Path) -> Result<()> {
    forge(&data_dir.join("member").join("store"), |record| {
        *record.last_mut().context("a value")? ^= 1;
        Ok(())
    })
}

/// Changes the newest record of the redb store in `store`, so that the store passes its own checks.
pub fn forge(store: &Path, change: impl FnOnce(&mut [u8]) -> Result<()>) -> Result<()> {
    let (original, _) = kvd_mvcc::open(store, Options::default())?;
    let mut content = original.content()?;
    let mut records = Vec::new();
    while let page @ [_, ..] = &content.next_records()?[..] {
        records.extend(page.iter().map(|(key, pair)| (*key, pair.to_vec())));
    }
    original.close();
    change(&mut records.last_mut().context("a record")?.1)?;
    fs::remove_dir_all(store)?;
    let mut builder = Builder::new(store, EngineKind::Redb, 1 << 20)?;
    for (key, pair) in records {
        builder.record(key, &pair)?;
    }
    Ok(builder.finish(&Vec::from_iter(content.tables().entries()), content.position().clone())?)
}
