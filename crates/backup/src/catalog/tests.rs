use super::*;
use crate::retention::expired;

const DAY: i64 = 86_400;

fn segment(kind: Kind, index: u64, since: i64, after: u64, link: u64) -> Segment {
    Segment {
        kind,
        index,
        revision: index as i64,
        since,
        seconds: index as i64 * DAY,
        after,
        link,
    }
}

fn full(index: u64, since: i64, after: u64, link: u64) -> Segment {
    segment(Kind::Full, index, since, after, link)
}

fn delta(index: u64, since: i64, after: u64, link: u64) -> Segment {
    segment(Kind::Delta, index, since, after, link)
}

fn object_of(segment: &Segment) -> ListedObject {
    ListedObject {
        name: format!("h/{}", segment.chunk(0, true)),
        size: 1,
        written: segment.seconds,
    }
}

fn catalog(segments: &[Segment]) -> Catalog {
    let listing: Vec<ListedObject> = segments.iter().map(object_of).collect();
    Catalog::of("h", &listing, None).unwrap()
}

fn links(plan: &Plan) -> Vec<u64> {
    plan.segments
        .iter()
        .map(|stored| stored.segment.link)
        .collect()
}

/// 10 ◄ 20 ◄ 30 ◄ 40, with another full backup at 25.
fn history() -> Vec<Segment> {
    vec![
        full(10, 5, 0, 1),
        delta(20, 10, 1, 2),
        full(25, 15, 2, 3),
        delta(30, 20, 2, 4),
        delta(40, 30, 4, 5),
    ]
}

#[test]
fn a_plan_begins_at_the_newest_full_backup_before_the_revision() {
    let catalog = catalog(&history());
    let plan = |revision| catalog.plan(revision).unwrap();
    assert_eq!(links(&plan(None)), [3, 4, 5]);
    assert_eq!(links(&plan(Some(28))), [3, 4]);
    assert_eq!(links(&plan(Some(22))), [1, 2, 4]);
    // The next delta may have later changes of leases at revision 10.
    assert_eq!(links(&plan(Some(10))), [1, 2]);
    let rewound = plan(Some(7));
    assert!(rewound.is_rewound);
    assert_eq!((links(&rewound), rewound.revision), (vec![1], 7));
    assert_eq!(catalog.restorable(), [(5, 40)]);
    assert!(catalog.branches().is_empty());
    let error = catalog.plan(Some(4)).unwrap_err().to_string();
    assert!(error.contains("5 to 40"), "{error}");
}

#[test]
fn a_missing_delta_is_told_and_older_revisions_stay() {
    let segments = history();
    let without = |link| {
        let left: Vec<Segment> = segments
            .iter()
            .filter(|segment| segment.link != link)
            .copied()
            .collect();
        catalog(&left)
    };
    // Delta 2 is below copy 3, so only its own revisions are lost. The full backup has those since 15.
    let lost = without(2);
    assert_eq!(links(&lost.plan(None).unwrap()), [3, 4, 5]);
    assert!(lost.plan(Some(18)).unwrap().is_rewound);
    assert!(lost.plan(Some(12)).is_err());
    assert_eq!(lost.restorable(), [(5, 10), (15, 40)]);
    let lost = without(4);
    let error = lost.plan(None).unwrap_err().to_string();
    assert!(
        error.contains("revision 40") && error.contains("5 to 25"),
        "{error}"
    );
    assert_eq!(links(&lost.plan(Some(25)).unwrap()), [3]);
}

#[test]
fn an_unfinished_full_backup_does_not_count() {
    let mut listing: Vec<ListedObject> = history().iter().map(object_of).collect();
    let unfinished = full(38, 15, 4, 9);
    listing.push(ListedObject {
        name: format!("h/{}", unfinished.chunk(0, false)),
        size: 1,
        written: 0,
    });
    let catalog = Catalog::of("h", &listing, None).unwrap();
    assert_eq!(links(&catalog.plan(None).unwrap()), [3, 4, 5]);
}

#[test]
fn a_chain_after_a_gap_begins_with_its_full_backup() {
    let mut segments = history();
    // A compaction at 50 overtook the upload.
    segments.extend([full(60, 50, 5, 6), delta(70, 60, 6, 7)]);
    let catalog = catalog(&segments);
    assert_eq!(links(&catalog.plan(None).unwrap()), [6, 7]);
    assert_eq!(links(&catalog.plan(Some(40)).unwrap()), [3, 4, 5]);
    assert!(catalog.plan(Some(45)).is_err());
    assert_eq!(catalog.restorable(), [(5, 40), (50, 70)]);
    assert!(catalog.branches().is_empty());
}

#[test]
fn two_uploads_at_once_are_no_branch_but_two_clusters_are() {
    let mut segments = history();
    segments.push(delta(38, 30, 4, 8));
    let twice = catalog(&segments);
    assert!(twice.branches().is_empty());
    assert_eq!(links(&twice.plan(None).unwrap()), [3, 4, 5]);
    segments.push(delta(39, 38, 8, 9));
    let forked = catalog(&segments);
    assert_eq!(forked.branches().len(), 1);
    assert_eq!(forked.branches()[0].link, 9);
    let listing: Vec<ListedObject> = segments.iter().map(object_of).collect();
    let other = Catalog::of("h", &listing, Some(9)).unwrap();
    assert_eq!(links(&other.plan(Some(39)).unwrap()), [3, 4, 8, 9]);
    assert!(Catalog::of("h", &listing, Some(77)).is_err());
}

#[test]
fn what_is_kept_restores_every_moment_since_the_oldest() {
    let catalog = catalog(&history());
    let expired = |days: i64| expired(&catalog, 40 * DAY, days * DAY);
    assert!(expired(30).is_empty());
    assert!(expired(15).is_empty());
    let gone = expired(14);
    assert_eq!(gone.len(), 2);
    let left: Vec<ListedObject> = history()
        .iter()
        .map(object_of)
        .filter(|object| !gone.iter().any(|name| object.name.ends_with(name)))
        .collect();
    let left = Catalog::of("h", &left, None).unwrap();
    assert_eq!(left.restorable(), [(15, 40)]);
    assert_eq!(links(&left.plan(Some(26)).unwrap()), [3, 4]);
}

#[test]
fn a_clock_that_jumped_makes_nothing_old() {
    let ahead = expired(&catalog(&history()), 1000 * DAY, 30 * DAY);
    assert!(ahead.is_empty(), "the clock of a member");
    let mut listing: Vec<ListedObject> = history().iter().map(object_of).collect();
    for object in &mut listing {
        object.written = 1000 * DAY;
    }
    let catalog = Catalog::of("h", &listing, None).unwrap();
    assert!(expired(&catalog, 1000 * DAY, 30 * DAY).is_empty());
}

#[test]
fn a_time_is_found_although_a_clock_was_ahead_for_a_while() {
    let mut segments = history();
    // Since the jump at 30, times stand still.
    for segment in &mut segments[3..] {
        segment.seconds = 1000 * DAY;
    }
    let mut listing: Vec<ListedObject> = segments.iter().map(object_of).collect();
    listing[3].written = 30 * DAY;
    listing[4].written = 40 * DAY;
    let catalog = Catalog::of("h", &listing, None).unwrap();
    let after = |day: i64| catalog.first_after(day * DAY).unwrap();
    assert_eq!(after(27).map(|stored| stored.segment.link), Some(4));
    assert_eq!(after(35).map(|stored| stored.segment.link), Some(5));
    assert_eq!(after(41), None);
}

#[test]
fn a_time_in_a_missing_delta_is_looked_up_in_a_newer_full_backup_or_refused() {
    let segments = history();
    let at = |segments: &[Segment], day: i64| {
        let catalog = catalog(segments);
        let first = catalog.first_after(day * DAY);
        first.map(|first| first.map(|stored| stored.segment.link))
    };
    assert_eq!(at(&segments, 5).unwrap(), Some(1));
    assert_eq!(at(&segments, 12).unwrap(), Some(2));
    assert_eq!(at(&segments, 27).unwrap(), Some(4));
    assert_eq!(at(&segments, 40).unwrap(), None);
    let without: Vec<Segment> = segments
        .iter()
        .filter(|segment| segment.link != 2)
        .copied()
        .collect();
    assert_eq!(at(&without, 12).unwrap(), Some(3));
    let without: Vec<Segment> = segments
        .iter()
        .filter(|segment| segment.link != 4)
        .copied()
        .collect();
    let error = at(&without, 27).unwrap_err().to_string();
    assert!(error.contains("1970-01-28"), "{error}");
}
