//! Segments of version 0.1.0, which name no key, after their key was removed.

use std::sync::Arc;

use kvd_backup::{Auditor, Catalog, Head, Keyring, Kind, Repository, SegmentWriter};

use crate::cluster::{Cluster, Upload};
use crate::memory::Memory;

#[tokio::test]
async fn segments_of_a_removed_key_are_neither_restorable_nor_damaged() {
    let memory = Arc::new(Memory::default());
    let mut cluster = Cluster::new(0);
    let repository =
        |digit: &str| Repository::new(memory.clone(), Keyring::parse(&digit.repeat(64)).unwrap());
    // That version made no full backup for a new key.
    for id in 1..=12 {
        cluster.apply(None, 0, 0);
        let repository = repository(if id < 6 { "a" } else { "b" });
        let kind = if id % 9 == 1 { Kind::Full } else { Kind::Delta };
        let Upload { mut segment, entries } = cluster.read(kind, repository.keys().current());
        segment.id = id;
        let mut writer = SegmentWriter::new(&repository, "h", segment, None);
        for entry in &entries {
            writer.add(entry).await.unwrap();
        }
        writer.finish().await.unwrap();
        cluster.head = segment;
    }
    let head = Head { id: 12, index: 12 };
    let catalog = Catalog::read(&repository("a"), "h").await.unwrap();
    for (digit, revisions) in [("a", (2, 6)), ("b", (11, 13))] {
        let mut auditor = Auditor::new(&repository(digit), "h");
        let ranges = auditor.audit(&catalog, head).await.unwrap().ranges;
        assert_eq!(
            Vec::from_iter(ranges.iter().map(|range| (range.first, range.last))),
            [revisions]
        );
        let findings = auditor.scrub(&catalog, head, 0, |_| true).await.unwrap();
        assert!(findings.is_empty(), "{findings:?}");
    }
}
