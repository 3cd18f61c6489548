//! A cluster takes no upload of its clone for its own.

use std::sync::Arc;

use kvd_backup::{Auditor, Catalog, Head, Keyring, Kind, Repository, Segment, SegmentWriter};

use crate::cluster::{Cluster, Upload};
use crate::memory::Memory;

#[tokio::test]
async fn the_full_backup_of_a_clone_does_not_replace_a_lost_head() {
    let repository = Repository::new(Arc::new(Memory::default()), Keyring::default());
    let mut clone = Cluster::new(0);
    (0..5).for_each(|_| clone.apply(None, 0, 0));
    clone.head.id = 2;
    upload(&repository, &clone, Kind::Full).await;
    let catalog = Catalog::read(&repository, "h").await.unwrap();
    for (id, is_displaced) in [(1, true), (2, false)] {
        let mut auditor = Auditor::new(&repository, "h");
        let audit = auditor.audit(&catalog, Head { id, index: 3 }).await.unwrap();
        assert_eq!(audit.is_displaced, is_displaced);
        assert_eq!(audit.problem.is_some(), is_displaced);
    }
}

#[tokio::test]
async fn the_last_uploads_of_members_that_stop_together_are_no_clone() {
    let memory = Arc::new(Memory::default());
    let repository = Repository::new(memory.clone(), Keyring::default());
    let mut cluster = Cluster::new(0);
    cluster.head = upload(&repository, &cluster, Kind::Full).await;
    cluster.apply(None, 0, 0);
    let recorded = upload(&repository, &cluster, Kind::Delta).await;
    cluster.apply(None, 0, 0);
    // A branch that ends no later than the cluster's upload counts as a rollback.
    memory.lock().now += 1;
    let unrecorded = upload(&repository, &cluster, Kind::Delta).await;
    let catalog = Catalog::read(&repository, "h").await.unwrap();
    let head = Head { id: recorded.id, index: recorded.index };
    // Only a clone can upload a revision that the cluster lacks.
    for (revision, clones) in [(unrecorded.revision, 0), (recorded.revision, 1)] {
        let mut auditor = Auditor::new(&repository, "h");
        auditor.set_cluster_revision(revision);
        let audit = auditor.audit(&catalog, head).await.unwrap();
        assert_eq!((audit.branches, audit.problem), (clones, None));
        // A restore sees a fork only once this cluster's next upload differs from the other one.
        assert!(!audit.has_forked);
        assert!(audit.needs_delta || clones == 0);
    }
}

async fn upload(repository: &Repository, cluster: &Cluster, kind: Kind) -> Segment {
    let Upload { segment, entries } = cluster.read(kind, repository.keys().current());
    let mut writer = SegmentWriter::new(repository, "h", segment, None);
    for entry in &entries {
        writer.add(entry).await.unwrap();
    }
    writer.finish().await.unwrap();
    segment
}
