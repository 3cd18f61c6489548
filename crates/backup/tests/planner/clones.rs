//! A cluster takes no upload of its clone for its own.

use std::sync::Arc;

use kvd_backup::{Auditor, Catalog, Head, Keyring, Kind, Repository, SegmentWriter};

use crate::cluster::{Cluster, Upload};
use crate::memory::Memory;

#[tokio::test]
async fn the_full_backup_of_a_clone_does_not_replace_a_lost_head() {
    let repository = Repository::new(Arc::new(Memory::default()), Keyring::default());
    let mut clone = Cluster::new(0);
    (0..5).for_each(|_| clone.apply(None, 0, 0));
    clone.head.id = 2;
    let Upload { segment, entries } = clone.read(Kind::Full, repository.keys().current());
    let mut writer = SegmentWriter::new(&repository, "h", segment, None);
    for entry in &entries {
        writer.add(entry).await.unwrap();
    }
    writer.finish().await.unwrap();
    let catalog = Catalog::read(&repository, "h").await.unwrap();
    for (id, is_displaced) in [(1, true), (2, false)] {
        let mut auditor = Auditor::new(&repository, "h");
        let audit = auditor.audit(&catalog, Head { id, index: 3 }).await.unwrap();
        assert_eq!(audit.is_displaced, is_displaced);
        assert_eq!(audit.problem.is_some(), is_displaced);
    }
}
