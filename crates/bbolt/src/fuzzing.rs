//! Database files with any content, for `fuzz/` and this module's tests. Reading them must never panic nor
//! take long, and a file that passes the check must be readable.

use std::io::Write;

use crate::format::{Meta, PAGE_HEADER};
use crate::{Reader, SnapshotFile};

/// Size of the pages of [`pages`], the smallest one.
const PAGE_BYTES: usize = 1024;

/// Reads a file with these bytes.
pub fn file(data: &[u8]) {
    let mut file = tempfile::NamedTempFile::new().expect("a file for the data");
    file.write_all(data).expect("the data is written");
    let snapshot = SnapshotFile::open(file.path()).expect("the file is there");
    let _damaged = snapshot.verify_hash();
    let _damaged = snapshot.status();
    let Ok(reader) = snapshot.database() else {
        return;
    };
    let is_sound = reader.check().is_empty();
    let content = read(&reader);
    assert!(!is_sound || content.is_ok(), "the check missed {content:?}");
}

fn read(reader: &Reader) -> crate::Result<()> {
    for name in reader.buckets()? {
        let Some(mut cursor) = reader.bucket(&name)? else {
            continue;
        };
        while cursor.next_pair()?.is_some() {}
    }
    Ok(())
}

/// Reads a file with these pages behind a valid start, so that the fuzzer need not find out checksums. The
/// first two bytes are the numbers of the root and of the freelist.
pub fn pages(data: &[u8]) {
    if let Some((start, pages)) = data.split_first_chunk() {
        file(&with_start(*start, pages));
    }
}

fn with_start([root, freelist]: [u8; 2], data: &[u8]) -> Vec<u8> {
    let count = 2 + data.len().div_ceil(PAGE_BYTES) as u64;
    let meta = Meta {
        page_bytes: PAGE_BYTES as u32,
        root: root.into(),
        freelist: match freelist {
            0 => crate::format::NO_FREELIST,
            freelist => freelist.into(),
        },
        pages: count,
        txid: 1,
    };
    let mut content = vec![0; PAGE_HEADER];
    content.extend(meta.encode());
    content.resize(2 * PAGE_BYTES, 0);
    content.extend(data);
    content.resize(count as usize * PAGE_BYTES, 0);
    for (page, number) in content.chunks_mut(PAGE_BYTES).zip(0_u64..).skip(2) {
        page[..8].copy_from_slice(&number.to_le_bytes());
    }
    content
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use crate::format::{BRANCH, IS_BUCKET, LEAF, LEAF_ELEMENT, PageHeader};
    use crate::{Planner, Writer};

    fn header(flags: u16, count: u16) -> Vec<u8> {
        let header = PageHeader { id: 0, flags, count, overflow: 0 };
        header.encode().to_vec()
    }

    /// A page of a tree whose entries have random places and lengths.
    fn page() -> impl Strategy<Value = Vec<u8>> {
        let number = prop_oneof![0..6_u32, 0..200_u32, any::<u32>()];
        let flags = prop_oneof![Just(LEAF), Just(BRANCH), any::<u16>()];
        let entries = vec((number.clone(), number.clone(), number.clone(), number), 0..20);
        (flags, entries, vec(any::<u8>(), 0..60)).prop_map(|(flags, entries, rest)| {
            let mut page = header(flags, entries.len() as u16);
            for (a, b, c, d) in entries {
                page.extend([a, b, c, d].map(u32::to_le_bytes).concat());
            }
            page.extend(rest);
            page.resize(PAGE_BYTES, 0);
            page
        })
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(200))]

        #[test]
        fn no_pages_panic(start in vec(0..6_u8, 2), more in vec(page(), 0..5)) {
            pages(&[start, more.concat()].concat());
        }

        #[test]
        fn no_change_of_a_valid_file_panics(
            changes in vec((0..20_000_usize, any::<u8>()), 1..8),
        ) {
            let mut planner = Planner::default();
            for bucket in [b"key", b"new"] {
                planner.bucket(bucket).unwrap();
                for number in 0..100_u64 {
                    planner.put(&number.to_be_bytes(), 40).unwrap();
                }
            }
            let mut writer = Writer::new(planner.finish().unwrap());
            for bucket in [b"key", b"new"] {
                writer.bucket(bucket).unwrap();
                for number in 0..100_u64 {
                    writer.put(&number.to_be_bytes(), vec![7; 40].into()).unwrap();
                }
            }
            let mut content = writer.finish().unwrap();
            for (at, value) in changes {
                let at = at % content.len();
                content[at] = value;
            }
            file(&content);
        }
    }

    /// A page in whose entries lie pages, in whose entries lie pages. Each level has four entries with
    /// the same content, so there are 4^10 ways to the last one.
    #[test]
    fn entries_that_share_their_content_are_not_followed() {
        const ENTRIES: usize = 4;
        let mut page = Vec::new();
        for level in 0..10 {
            page.extend(header(LEAF, ENTRIES as u16));
            let rest = PAGE_BYTES - page.len();
            for entry in 0..ENTRIES {
                let at = (ENTRIES - entry) * LEAF_ELEMENT;
                // One byte of key, then a bucket without a page of its own.
                let value = rest - ENTRIES * LEAF_ELEMENT - 1;
                page.extend([IS_BUCKET, at as u32, 1, value as u32].map(u32::to_le_bytes).concat());
            }
            page.extend([level; 1]);
            page.extend([0; 16]);
        }
        let mut written = tempfile::tempfile().unwrap();
        written.write_all(&with_start([2, 0], &page)).unwrap();
        let problems = Reader::open(written).unwrap().check();
        let overlap = |problem: &crate::Error| problem.to_string().ends_with("its entries overlap");
        assert!(problems.iter().any(overlap), "{problems:?}");
        assert!(problems.len() < 30, "{problems:?}");
    }
}
