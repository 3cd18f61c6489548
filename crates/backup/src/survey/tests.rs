use super::*;
use crate::keep::outdated;

const DAY: i64 = 86_400;

fn node(kind: Kind, index: u64, since: i64, after: u64, link: u64) -> Node {
    Node {
        kind,
        index,
        revision: index as i64,
        since,
        seconds: index as i64 * DAY,
        after,
        link,
    }
}

fn full(index: u64, since: i64, after: u64, link: u64) -> Node {
    node(Kind::Full, index, since, after, link)
}

fn part(index: u64, since: i64, after: u64, link: u64) -> Node {
    node(Kind::Part, index, since, after, link)
}

fn object_of(node: &Node) -> ListedObject {
    ListedObject {
        name: format!("h/{}", node.piece(0, true)),
        size: 1,
        written: node.seconds,
    }
}

fn survey(nodes: &[Node]) -> Survey {
    let listing: Vec<ListedObject> = nodes.iter().map(object_of).collect();
    Survey::of("h", &listing, None).unwrap()
}

fn links(plan: &Plan) -> Vec<u64> {
    plan.nodes.iter().map(|stored| stored.node.link).collect()
}

/// 10 ◄ 20 ◄ 30 ◄ 40, with another copy at 25.
fn history() -> Vec<Node> {
    vec![
        full(10, 5, 0, 1),
        part(20, 10, 1, 2),
        full(25, 15, 2, 3),
        part(30, 20, 2, 4),
        part(40, 30, 4, 5),
    ]
}

#[test]
fn a_plan_begins_at_the_newest_copy_before_the_revision() {
    let survey = survey(&history());
    let plan = |revision| survey.plan(revision).unwrap();
    assert_eq!(links(&plan(None)), [3, 4, 5]);
    assert_eq!(links(&plan(Some(28))), [3, 4]);
    assert_eq!(links(&plan(Some(22))), [1, 2, 4]);
    // The next part may have later changes of leases at revision 10.
    assert_eq!(links(&plan(Some(10))), [1, 2]);
    let rewound = plan(Some(7));
    assert!(rewound.is_rewound);
    assert_eq!((links(&rewound), rewound.revision), (vec![1], 7));
    assert_eq!(survey.restorable(), [(5, 40)]);
    assert!(survey.branches().is_empty());
    let error = survey.plan(Some(4)).unwrap_err().to_string();
    assert!(error.contains("5 to 40"), "{error}");
}

#[test]
fn a_missing_part_is_told_and_older_revisions_stay() {
    let nodes = history();
    let without = |link| {
        let left: Vec<Node> = nodes
            .iter()
            .filter(|node| node.link != link)
            .copied()
            .collect();
        survey(&left)
    };
    // Part 2 is below copy 3, so only its own revisions are lost. The copy has those since 15.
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
fn an_unfinished_copy_does_not_count() {
    let mut listing: Vec<ListedObject> = history().iter().map(object_of).collect();
    let unfinished = full(38, 15, 4, 9);
    listing.push(ListedObject {
        name: format!("h/{}", unfinished.piece(0, false)),
        size: 1,
        written: 0,
    });
    let survey = Survey::of("h", &listing, None).unwrap();
    assert_eq!(links(&survey.plan(None).unwrap()), [3, 4, 5]);
}

#[test]
fn a_chain_after_a_gap_begins_with_its_copy() {
    let mut nodes = history();
    // A compaction at 50 overtook the upload.
    nodes.extend([full(60, 50, 5, 6), part(70, 60, 6, 7)]);
    let survey = survey(&nodes);
    assert_eq!(links(&survey.plan(None).unwrap()), [6, 7]);
    assert_eq!(links(&survey.plan(Some(40)).unwrap()), [3, 4, 5]);
    assert!(survey.plan(Some(45)).is_err());
    assert_eq!(survey.restorable(), [(5, 40), (50, 70)]);
    assert!(survey.branches().is_empty());
}

#[test]
fn two_uploads_at_once_are_no_branch_but_two_clusters_are() {
    let mut nodes = history();
    nodes.push(part(38, 30, 4, 8));
    let twice = survey(&nodes);
    assert!(twice.branches().is_empty());
    assert_eq!(links(&twice.plan(None).unwrap()), [3, 4, 5]);
    nodes.push(part(39, 38, 8, 9));
    let forked = survey(&nodes);
    assert_eq!(forked.branches().len(), 1);
    assert_eq!(forked.branches()[0].link, 9);
    let listing: Vec<ListedObject> = nodes.iter().map(object_of).collect();
    let other = Survey::of("h", &listing, Some(9)).unwrap();
    assert_eq!(links(&other.plan(Some(39)).unwrap()), [3, 4, 8, 9]);
    assert!(Survey::of("h", &listing, Some(77)).is_err());
}

#[test]
fn what_is_kept_restores_every_moment_since_the_oldest() {
    let survey = survey(&history());
    let outdated = |days: i64| outdated(&survey, 40 * DAY, days * DAY);
    assert!(outdated(30).is_empty());
    assert!(outdated(15).is_empty());
    let gone = outdated(14);
    assert_eq!(gone.len(), 2);
    let left: Vec<ListedObject> = history()
        .iter()
        .map(object_of)
        .filter(|object| !gone.iter().any(|name| object.name.ends_with(name)))
        .collect();
    let left = Survey::of("h", &left, None).unwrap();
    assert_eq!(left.restorable(), [(15, 40)]);
    assert_eq!(links(&left.plan(Some(26)).unwrap()), [3, 4]);
}

#[test]
fn a_clock_that_jumped_makes_nothing_old() {
    let ahead = outdated(&survey(&history()), 1000 * DAY, 30 * DAY);
    assert!(ahead.is_empty(), "the clock of a member");
    let mut listing: Vec<ListedObject> = history().iter().map(object_of).collect();
    for object in &mut listing {
        object.written = 1000 * DAY;
    }
    let survey = Survey::of("h", &listing, None).unwrap();
    assert!(outdated(&survey, 1000 * DAY, 30 * DAY).is_empty());
}

#[test]
fn a_time_is_found_although_a_clock_was_ahead_for_a_while() {
    let mut nodes = history();
    // Since the jump at 30, times stand still.
    for node in &mut nodes[3..] {
        node.seconds = 1000 * DAY;
    }
    let mut listing: Vec<ListedObject> = nodes.iter().map(object_of).collect();
    listing[3].written = 30 * DAY;
    listing[4].written = 40 * DAY;
    let survey = Survey::of("h", &listing, None).unwrap();
    let after = |day: i64| survey.first_after(day * DAY).unwrap();
    assert_eq!(after(27).map(|stored| stored.node.link), Some(4));
    assert_eq!(after(35).map(|stored| stored.node.link), Some(5));
    assert_eq!(after(41), None);
}

#[test]
fn a_time_in_a_missing_part_is_looked_up_in_a_newer_copy_or_refused() {
    let nodes = history();
    let at = |nodes: &[Node], day: i64| {
        let survey = survey(nodes);
        let first = survey.first_after(day * DAY);
        first.map(|first| first.map(|stored| stored.node.link))
    };
    assert_eq!(at(&nodes, 5).unwrap(), Some(1));
    assert_eq!(at(&nodes, 12).unwrap(), Some(2));
    assert_eq!(at(&nodes, 27).unwrap(), Some(4));
    assert_eq!(at(&nodes, 40).unwrap(), None);
    let without: Vec<Node> = nodes
        .iter()
        .filter(|node| node.link != 2)
        .copied()
        .collect();
    assert_eq!(at(&without, 12).unwrap(), Some(3));
    let without: Vec<Node> = nodes
        .iter()
        .filter(|node| node.link != 4)
        .copied()
        .collect();
    let error = at(&without, 27).unwrap_err().to_string();
    assert!(error.contains("1970-01-28"), "{error}");
}
