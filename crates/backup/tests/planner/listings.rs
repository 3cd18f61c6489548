//! Plans and cleanups of small histories. A segment's log index is also its revision and its day.

use kvd_backup::{Catalog, KeyId, Keyring, Kind, ListedObject, Plan, Planner, Retention, Segment};

const DAY: i64 = 86_400;

fn segment(kind: Kind, index: u64, since: i64, parent: u64, id: u64) -> Segment {
    let revision = index as i64;
    Segment { kind, index, revision, since, seconds: revision * DAY, parent, id }
}

fn full(index: u64, since: i64, parent: u64, id: u64) -> Segment {
    segment(Kind::Full, index, since, parent, id)
}

fn delta(index: u64, since: i64, parent: u64, id: u64) -> Segment {
    segment(Kind::Delta, index, since, parent, id)
}

fn object(segment: &Segment) -> ListedObject {
    ListedObject { name: format!("h/{segment}.000000.last"), size: 1, written: segment.seconds }
}

fn catalog(segments: &[Segment]) -> Catalog {
    Catalog::of("h", segments.iter().map(object).collect())
}

fn planner(segments: &[Segment]) -> Planner {
    Planner::new(&catalog(segments), None)
}

fn ids(plan: kvd_backup::Result<Plan>) -> Vec<u64> {
    plan.unwrap().segments.iter().map(|stored| stored.segment.id).collect()
}

fn ranges(planner: &Planner) -> Vec<(i64, i64)> {
    planner.ranges().iter().map(|range| (range.first, range.last)).collect()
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

fn without(mut segments: Vec<Segment>, ids: &[u64]) -> Vec<Segment> {
    segments.retain(|segment| !ids.contains(&segment.id));
    segments
}

/// Returns the IDs of the segments that expire on a day.
fn expired(segments: &[Segment], head: u64, day: i64, keep: i64, idle_seconds: i64) -> Vec<u64> {
    let retention =
        Retention { keep: Some(keep * DAY), clock: day * DAY, idle_seconds: idle_seconds * DAY };
    let expired = retention.expired(&catalog(segments), head, &Keyring::default(), &[]);
    expired.segments.iter().map(|stored| stored.segment.id).collect()
}

#[test]
fn a_plan_begins_at_the_newest_full_backup_before_the_revision() {
    let planner = planner(&history());
    assert_eq!(ids(planner.plan(None)), [3, 4, 5]);
    assert_eq!(ids(planner.plan(Some(28))), [3, 4]);
    assert_eq!(ids(planner.plan(Some(22))), [1, 2, 4]);
    // The next delta may have later changes of leases at revision 10.
    assert_eq!(ids(planner.plan(Some(10))), [1, 2]);
    assert_eq!(ids(planner.plan(Some(7))), [1]);
    assert_eq!(ranges(&planner), [(10, 40)]);
    assert!(planner.branches().is_empty());
    let error = planner.plan(Some(4)).unwrap_err().to_string();
    assert!(error.contains("5 to 40"), "{error}");
    assert_eq!(ids(planner.without([3]).plan(None)), [1, 2, 4, 5]);
}

#[test]
fn a_lost_delta_is_a_gap_and_older_revisions_stay() {
    let lost = planner(&without(history(), &[2]));
    assert_eq!(ids(lost.plan(None)), [3, 4, 5]);
    assert_eq!(ids(lost.plan(Some(18))), [3]);
    assert!(lost.plan(Some(12)).is_err());
    assert_eq!(ranges(&lost), [(10, 10), (25, 40)]);
    assert_eq!(lost.record_ranges(), [(5, 10), (15, 40)]);
    let lost = planner(&without(history(), &[4]));
    let error = lost.plan(None).unwrap_err().to_string();
    assert!(error.contains("revision 40") && error.contains("5 to 25"), "{error}");
    assert_eq!(ids(lost.plan(Some(25))), [3]);
    assert_eq!(lost.lost().len(), 1);
}

#[test]
fn a_full_backup_that_began_while_a_delta_was_in_flight_has_a_chain() {
    for (index, may_lack_edits) in [(22, false), (25, true)] {
        let mut segments = history()[..3].to_vec();
        segments.extend([delta(index, 20, 2, 4), delta(40, index as i64, 4, 5)]);
        assert_eq!(ids(planner(&segments).plan(None)), [3, 5]);
        assert_eq!(expired(&segments, 5, 40, 10, 0), [1, 2]);
        assert_eq!(ranges(&planner(&without(segments.clone(), &[1, 2]))), [(25, 40)]);
        // Earlier versions have removed that delta, too.
        let plan = planner(&without(segments, &[1, 2, 4])).plan(None);
        assert_eq!(plan.as_ref().unwrap().may_lack_edits, may_lack_edits);
        assert_eq!(ids(plan), [3, 5]);
    }
}

#[test]
fn an_emptied_object_counts_as_lost() {
    let mut listing: Vec<ListedObject> = history().iter().map(object).collect();
    listing[2].size = 0;
    let planner = Planner::new(&Catalog::of("h", listing), None);
    assert_eq!(ids(planner.plan(None)), [1, 2, 4, 5]);
    assert_eq!(planner.lost().len(), 1);
}

#[test]
fn an_unfinished_full_backup_does_not_count_and_is_removed() {
    let mut listing: Vec<ListedObject> = history().iter().map(object).collect();
    let name = format!("{}.000000", full(38, 15, 4, 9));
    listing.push(ListedObject { name: format!("h/{name}"), size: 1, written: 40 * DAY });
    let catalog = Catalog::of("h", listing);
    assert_eq!(ids(Planner::new(&catalog, None).plan(None)), [3, 4, 5]);
    let expired = |idle_seconds| {
        Retention { keep: None, clock: 50 * DAY, idle_seconds }.expired(
            &catalog,
            5,
            &Keyring::default(),
            &[],
        )
    };
    assert!(expired(60).is_empty());
    assert_eq!(Vec::from_iter(expired(DAY).segments.iter().map(|it| it.segment.id)), [9]);
}

#[test]
fn a_chain_after_a_gap_begins_with_its_full_backup() {
    let mut segments = history();
    // A compaction at 50 overtook the upload.
    segments.extend([full(60, 50, 5, 6), delta(70, 60, 6, 7)]);
    let planner = planner(&segments);
    assert_eq!(ids(planner.plan(None)), [6, 7]);
    assert_eq!(ids(planner.plan(Some(40))), [3, 4, 5]);
    assert!(planner.plan(Some(45)).is_err());
    assert_eq!(planner.record_ranges(), [(5, 40), (50, 70)]);
    assert!(planner.branches().is_empty());
}

#[test]
fn only_deltas_that_never_had_their_full_backup_are_left_out() {
    let early = delta(70, 60, 6, 0).with_new_id(KeyId::NONE).provisional();
    assert_eq!(early.key(), Some(KeyId::NONE));
    let base = full(60, 50, 5, 6);
    let segments = [history(), vec![early]].concat();
    assert_eq!(ids(planner(&segments).before_open_gap().unwrap().plan(None)), [3, 4, 5]);

    let mut listing = Vec::from_iter(segments.iter().map(object));
    listing.push(ListedObject { name: format!("h/{base}.000000"), ..object(&base) });
    let half_way = Planner::new(&Catalog::of("h", listing), None);
    assert_eq!(ids(half_way.before_open_gap().unwrap().plan(None)), [3, 4, 5]);

    let complete = planner(&[history(), vec![base, early]].concat());
    assert!(complete.before_open_gap().is_none());
    assert!(complete.without([6]).before_open_gap().is_none(), "hides a damaged full backup");
    let lost = planner(&[history(), vec![early, delta(80, 70, early.id, 8)]].concat());
    assert!(lost.before_open_gap().is_none(), "hides a lost full backup");
    assert!(planner(&without(segments, &[4])).before_open_gap().is_none(), "hides a lost delta");
}

#[test]
fn an_interrupted_full_backup_after_a_gap_is_not_lost() {
    let lost = |later: Vec<Segment>| planner(&[history(), later].concat()).lost().len();
    let early = delta(70, 60, 6, 0).with_new_id(KeyId::NONE).provisional();
    let second = delta(80, 70, early.id, 0).with_new_id(KeyId::NONE).provisional();
    assert_eq!(lost(vec![early]), 0);
    assert_eq!(lost(vec![early, full(75, 50, early.id, 7), delta(80, 70, early.id, 8)]), 0);
    assert_eq!(lost(vec![early, delta(80, 70, early.id, 8)]), 1, "hides a lost full backup");
    assert_eq!(lost(vec![full(60, 50, 5, 6), second]), 1, "hides a lost delta");
}

#[test]
fn two_uploads_at_once_are_no_branch_but_two_clusters_are() {
    let mut segments = history();
    segments.push(delta(38, 30, 4, 8));
    assert!(planner(&segments).branches().is_empty());
    assert_eq!(ids(planner(&segments).plan(None)), [3, 4, 5]);
    // The clone has full backups of its own, and is further.
    segments.extend([
        full(33, 15, 4, 10),
        full(39, 15, 8, 11),
        delta(50, 38, 8, 9),
        delta(45, 40, 5, 6),
    ]);
    assert_eq!(planner(&segments).branches().len(), 1);
    let branch = |id| Planner::new(&catalog(&segments), Some(id));
    assert_eq!(ids(branch(9).plan(None)), [11, 9]);
    for id in [5, 6] {
        assert_eq!(ids(branch(id).plan(None)), [3, 4, 5, 6]);
        assert!(branch(id).branches().iter().all(|other| !other.is_candidate));
    }
    // The clone leaves what the other cluster needs, and its own way back to the fork.
    assert_eq!(expired(&segments, 9, 50, 8, 0), [1, 2, 10]);
}

#[test]
fn a_quiet_branch_stays_one_after_the_cleanup_of_a_busy_clone() {
    let mut segments = vec![full(10, 5, 0, 1), delta(11, 10, 1, 2), delta(12, 11, 2, 3)];
    segments.extend([delta(15, 10, 1, 4), delta(20, 15, 4, 5), full(21, 5, 5, 6)]);
    segments.extend([delta(30, 20, 5, 7), delta(40, 30, 7, 8)]);
    let mut listing: Vec<ListedObject> = segments.iter().map(object).collect();
    listing[2].written = 39 * DAY;
    let retention = Retention { keep: Some(8 * DAY), clock: 40 * DAY, idle_seconds: 0 };
    let expired =
        retention.expired(&Catalog::of("h", listing.clone()), 8, &Keyring::default(), &[]);
    listing.retain(|object| {
        !expired.segments.iter().any(|it| object.name.contains(&it.segment.to_string()))
    });
    let planner = Planner::new(&Catalog::of("h", listing), None);
    assert_eq!(planner.branches().len(), 1);
}

#[test]
fn only_what_the_window_does_without_expires() {
    assert!(expired(&history(), 5, 40, 30, 0).is_empty());
    assert!(expired(&history(), 5, 40, 15, 0).is_empty());
    assert_eq!(expired(&history(), 5, 40, 14, 0), [1, 2]);
}

#[test]
fn time_passes_without_uploads_but_not_by_a_clock_that_jumped() {
    assert!(expired(&history(), 5, 1000, 30, 0).is_empty());
    assert_eq!(expired(&history(), 5, 60, 30, 20), [1, 2]);
    let ahead = |segment| ListedObject { written: 1000 * DAY, ..object(segment) };
    let catalog = Catalog::of("h", history().iter().map(ahead).collect());
    let retention = Retention { keep: Some(30 * DAY), clock: 1000 * DAY, idle_seconds: 0 };
    assert!(retention.expired(&catalog, 5, &Keyring::default(), &[]).is_empty());
}

#[test]
fn a_new_segment_names_its_key_and_an_old_one_none() {
    let key = Keyring::parse(&"a".repeat(64)).unwrap().current();
    for key in [key, KeyId::NONE] {
        assert_eq!(history()[1].with_new_id(key).key(), Some(key));
    }
    assert_eq!(history()[1].key(), None);
}
