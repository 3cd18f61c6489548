//! Damage to the log of a member that has peers. The log opens, keeps its vote, and either has all its
//! entries or doubts that it has.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};

use bytes::Bytes;
use kvd_wal::disk::{Disk, SimDisk};
use kvd_wal::{Done, Entry, Error, LogId, Options, Vote, Wal};

type Files = BTreeMap<PathBuf, Vec<u8>>;

const VOTE: Vote = Vote { term: 3, node: 7, committed: true };
const LAST: u64 = 9;
/// The last entry that the state machine has.
const STORED: u64 = 4;

fn entry(index: u64) -> Entry {
    let data = Bytes::from(format!("the content of entry {index}"));
    Entry { id: id(index), kind: 1, data }
}

fn id(index: u64) -> LogId {
    LogId { term: 2 + index / 7, index }
}

fn options(disk: &SimDisk) -> Options {
    let mut options = Options::new("/wal", 1, 2);
    options.disk = Arc::new(disk.clone());
    options.segment_bytes = 500;
    options.vote_copy = Some("/vote-copy".into());
    options.stored = Some(id(STORED));
    options.is_only_copy = false;
    options
}

fn durably(change: impl FnOnce(Done) -> kvd_wal::Result<()>) {
    let (done, outcome) = mpsc::channel();
    change(Box::new(move |result| done.send(result).expect("a listener"))).expect("an open log");
    outcome.recv().expect("a callback").expect("durable");
}

/// Returns an open log with the entries up to [`LAST`] in several segments.
fn written() -> (SimDisk, Wal) {
    let disk = SimDisk::new();
    let mut options = options(&disk);
    options.stored = None;
    let wal = Wal::open(options).expect("a fresh log");
    for index in 0..=LAST {
        if index % 7 == 0 {
            durably(|done| wal.save_vote(Vote { term: id(index).term, ..VOTE }, done));
        }
        durably(|done| wal.append(vec![entry(index)], done));
    }
    assert!(wal.segment_count() > 1);
    (disk, wal)
}

fn files(disk: &SimDisk) -> Files {
    let mut files = disk.files();
    files.retain(|path, _| path.extension().is_none_or(|it| it == "wal"));
    files
}

/// Returns the files after a kill.
fn killed() -> Files {
    files(&written().0)
}

/// Returns the file and the offset of an entry's content.
fn place(files: &Files, index: u64) -> (PathBuf, usize) {
    let data = entry(index).data;
    let find = |bytes: &[u8]| bytes.windows(data.len()).position(|it| it == data);
    let mut places = files.iter().filter_map(|(path, bytes)| Some((path.clone(), find(bytes)?)));
    places.next().expect("the entry")
}

fn edited(files: &Files, path: &Path, edit: impl FnOnce(&mut Vec<u8>)) -> Files {
    let mut files = files.clone();
    edit(files.get_mut(path).expect("the file"));
    files
}

fn flipped(files: &Files, index: u64) -> Files {
    let (path, at) = place(files, index);
    edited(files, &path, |bytes| bytes[at] ^= 1)
}

/// Returns the files after each kind of damage at many places, with a description.
fn damages(files: &Files) -> Vec<(String, Files)> {
    let mut all = Vec::new();
    let donor = files.values().nth(1).expect("a segment")[64..164].to_vec();
    for (path, bytes) in files {
        let mut add = |what: &str, at: usize, edit: &dyn Fn(&mut Vec<u8>)| {
            all.push((format!("{}: {what} {at}", path.display()), edited(files, path, edit)));
        };
        for at in (0..bytes.len()).filter(|at| !(200..4096).contains(at) || bytes.len() < 4096) {
            add("flip", at, &|bytes| bytes[at] ^= 1 << (at % 8));
            if at % 11 == 0 {
                let block = at..bytes.len().min(at + donor.len());
                add("truncate", at, &|bytes| bytes.truncate(at));
                add("zeros", at, &|bytes| bytes[block.clone()].fill(0));
                add("misplace", at, &|bytes| {
                    bytes[block.clone()].copy_from_slice(&donor[..block.len()])
                });
            }
        }
        let mut rest = files.clone();
        rest.remove(path);
        all.push((format!("{}: deleted", path.display()), rest));
    }
    let mut outside = files.clone();
    outside.retain(|path, _| !path.starts_with("/wal"));
    all.push(("the directory is deleted".into(), outside));
    all
}

/// Opens the log and checks the promise. Returns the open log.
fn check(disk: &SimDisk, what: &str) -> Wal {
    let wal = Wal::open(options(disk)).unwrap_or_else(|error| panic!("{what}: {error}"));
    let entries = wal.read(0..u64::MAX, usize::MAX).expect("readable");
    assert!(entries.iter().all(|it| *it == entry(it.id.index)), "{what}");
    let vote = wal.vote().map(|vote| (vote.term, vote.node));
    assert_eq!(vote, Some((VOTE.term, VOTE.node)), "{what}");
    let claimed = wal.doubt().map(|doubt| doubt.bound).or(wal.bounds().1);
    assert!(claimed >= Some(id(LAST)), "{what}: it claims only {claimed:?}");
    wal
}

#[test]
fn after_any_damage_the_log_has_its_entries_or_doubts_it() {
    let mut harmless = 0;
    let mut doubts = 0;
    for (what, files) in damages(&killed()) {
        let disk = SimDisk::with_files(files);
        let wal = check(&disk, &what);
        let doubt = wal.doubt();
        *if doubt.is_some() { &mut doubts } else { &mut harmless } += 1;
        assert!(wal.scrub(&mut |_| true).unwrap_or_else(|error| panic!("{what}: {error}")));
        let again = check(&SimDisk::with_files(disk.files()), &what);
        assert_eq!((again.findings(), again.doubt()), (&[][..], doubt), "{what}");
    }
    assert!(harmless > 300 && doubts > 300, "{harmless}, {doubts}");
}

#[test]
fn a_power_cut_during_the_repair_keeps_the_doubt() {
    let whole = killed();
    for index in [1, STORED + 2, LAST] {
        let disk = SimDisk::with_files(flipped(&whole, index));
        drop(check(&disk, "the repair"));
        for (events, seed) in
            (0..=disk.event_count()).flat_map(|events| (0..4).map(move |seed| (events, seed)))
        {
            let what = format!("entry {index}, cut after {events} events, seed {seed}");
            let wal = check(&disk.crash_image(events, seed), &what);
            assert_eq!(wal.doubt().is_some(), index > STORED, "{what}");
        }
    }
}

#[test]
fn damage_to_stored_entries_does_no_harm_even_to_the_only_copy() {
    for index in 0..=STORED {
        let mut options = options(&SimDisk::with_files(flipped(&killed(), index)));
        options.is_only_copy = true;
        let wal = Wal::open(options).expect("repaired");
        assert_eq!((wal.doubt(), wal.findings().len()), (None, 1));
        let entries = wal.read(0..u64::MAX, usize::MAX).expect("readable");
        assert_eq!(entries, Vec::from_iter((STORED + 1..=LAST).map(entry)));
    }
}

#[test]
fn the_only_copy_cuts_a_torn_tail_and_refuses_other_losses_without_a_change() {
    let open = |files: Files| {
        let disk = SimDisk::with_files(files);
        let mut options = options(&disk);
        options.is_only_copy = true;
        (Wal::open(options), disk)
    };
    let whole = killed();
    let zeroed = |index| {
        let (path, at) = place(&whole, index);
        edited(&whole, &path, |bytes| bytes[at..].fill(0))
    };
    let wal = open(zeroed(LAST)).0.expect("cut");
    assert_eq!((wal.bounds().1, wal.findings().len()), (Some(id(LAST - 1)), 1));
    for files in [flipped(&whole, LAST), flipped(&whole, STORED + 1), zeroed(LAST - 1)] {
        let (refused, disk) = open(files.clone());
        let refusal = refused.expect_err("refused").to_string();
        assert!(refusal.contains("--force-new-cluster"), "{refusal}");
        assert_eq!(disk.files(), files);
    }
}

#[test]
fn the_doubt_ends_when_the_log_reaches_its_bound() {
    let disk = SimDisk::with_files(flipped(&killed(), LAST - 1));
    let wal = check(&disk, "flipped");
    assert_eq!(wal.doubt().map(|doubt| doubt.bound), Some(id(LAST)));
    durably(|done| wal.append(vec![entry(LAST - 1)], done));
    assert!(wal.doubt().is_some());
    durably(|done| wal.append(vec![entry(LAST)], done));
    assert_eq!(wal.doubt(), None);
    assert_eq!(check(&disk.crash_image(disk.event_count(), 0), "after a power cut").doubt(), None);
}

#[test]
fn a_log_that_was_closed_knows_its_end_without_its_directory() {
    let (disk, wal) = written();
    wal.close().expect("closed");
    let mut outside = files(&disk);
    outside.retain(|path, _| !path.starts_with("/wal"));
    let mut options = options(&SimDisk::with_files(outside));
    options.stored = Some(id(LAST));
    let wal = Wal::open(options).expect("repaired");
    assert_eq!((wal.doubt(), wal.vote()), (None, Some(VOTE)));
}

#[test]
fn a_log_of_an_older_version_is_in_doubt_only_if_a_frame_was_begun() {
    let mut old = killed();
    old.retain(|path, _| path.extension().is_some());
    let (path, at) = place(&old, LAST);
    let old = edited(&old, &path, |bytes| bytes[at + entry(LAST).data.len()..].fill(0));
    let wal = check(&SimDisk::with_files(old.clone()), "whole");
    assert_eq!((wal.findings(), wal.doubt()), (&[][..], None));
    let wal = check(&SimDisk::with_files(flipped(&old, LAST)), "flipped");
    assert!(wal.doubt().is_some_and(|doubt| doubt.has_lost_vote()));
}

#[test]
fn a_store_of_another_member_may_be_ahead_of_the_vote() {
    let mut options = options(&SimDisk::with_files(killed()));
    options.stored = Some(LogId { term: 8, index: 50 });
    let wal = Wal::open(options).expect("opens");
    assert_eq!((wal.doubt(), wal.vote().map(|it| it.term)), (None, Some(8)));
}

#[test]
fn a_log_that_lost_a_vote_is_refused() {
    let mut segments = killed();
    segments.retain(|path, _| path.extension().is_some());
    let mut options = options(&SimDisk::with_files(segments));
    (options.stored, options.is_only_copy) = (Some(LogId { term: 8, index: 50 }), true);
    let refusal = Wal::open(options).expect_err("refused").to_string();
    assert!(refusal.contains("only votes up to term 3"), "{refusal}");
}

#[test]
fn a_scrub_finds_damage_in_every_file() {
    let whole = killed();
    let mut places = Vec::from_iter((0..=LAST).map(|index| place(&whole, index)));
    places.extend(whole.keys().map(|path| (path.clone(), 20)));
    for (path, at) in places {
        let (disk, wal) = written();
        let mut bytes = 0;
        assert!(
            wal.scrub(&mut |read| {
                bytes += read;
                true
            })
            .expect("whole")
        );
        assert!(bytes > 700, "{bytes}");
        assert!(!wal.scrub(&mut |_| false).expect("ended early"));
        let file = disk.open(&path).expect("the file");
        file.write_at(&[0xee], at as u64).expect("written");
        let finds =
            || matches!(wal.scrub(&mut |_| true), Err(Error::Corrupt { file, .. }) if file == path);
        assert!(finds(), "{}, byte {at}", path.display());
        disk.remove(&path).expect("removed");
        assert!(finds(), "{} is deleted", path.display());
    }
}

#[test]
fn a_crash_during_the_first_starts_leaves_no_damage() {
    fn start(disk: &SimDisk, crashes: u32) {
        let mut options = options(disk);
        options.stored = None;
        let wal = Wal::open(options).expect("opens");
        let findings = wal.findings();
        assert!(findings.iter().all(|it| !it.is_damage), "{findings:?}");
        if crashes == 0 {
            return;
        }
        for event in 0..=disk.event_count() {
            start(&disk.kill_image(event), crashes - 1);
            start(&disk.crash_image(event, 0), 0);
        }
    }
    start(&SimDisk::new(), 2);
}

#[test]
fn the_memberships_outlive_the_log_until_an_older_version_writes_the_vote() {
    let (disk, wal) = written();
    wal.save_memberships("voters".into()).expect("queued");
    durably(|done| wal.append(vec![entry(LAST + 1)], done));
    let mut outside = files(&disk.crash_image(disk.event_count(), 0));
    outside.retain(|path, _| !path.starts_with("/wal"));
    let reopened = SimDisk::with_files(outside.clone());
    assert_eq!(check(&reopened, "without a log").memberships(), "voters");
    // An older version writes the next record, and leaves the rest of the file.
    let copy = Path::new("/vote-copy");
    let record = &files(&reopened)[copy][..115];
    let outdated = edited(&outside, copy, |bytes| bytes[..115].copy_from_slice(record));
    assert_eq!(check(&SimDisk::with_files(outdated), "outdated").memberships(), "");
}

#[test]
fn a_torn_write_is_doubted_only_up_to_its_own_entries() {
    let (disk, wal) = written();
    let marks = Path::new("/wal/vote");
    let unsynced = files(&disk)[marks].clone();
    durably(|done| wal.append(vec![entry(LAST + 1)], done));
    let (path, at) = place(&files(&disk), LAST + 1);
    let synced = edited(&files(&disk), &path, |bytes| bytes[at..].fill(0));
    let torn = edited(&synced, marks, |bytes| *bytes = unsynced);
    for (what, files, bound) in [
        ("torn", torn.clone(), LAST + 1),
        ("it was synced", synced, u64::MAX),
        ("truncated", edited(&torn, &path, |bytes| bytes.truncate(at)), u64::MAX),
        ("damaged extent", edited(&torn, &path, |bytes| bytes[at - 48] ^= 1), u64::MAX),
        ("damaged header", edited(&torn, &path, |bytes| bytes[at - 70] ^= 1), u64::MAX),
        ("without the mark", edited(&torn, marks, Vec::clear), u64::MAX),
    ] {
        let doubt = check(&SimDisk::with_files(files), what).doubt();
        assert_eq!(doubt.map(|it| it.bound.index), Some(bound), "{what}");
    }
}

#[test]
fn a_power_cut_between_the_pages_of_the_vote_file_loses_no_vote() {
    let (disk, wal) = written();
    let last = LAST + 20;
    for index in LAST + 1..=last {
        let id = LogId { index, ..id(LAST) };
        durably(|done| wal.append(vec![Entry { id, ..entry(index) }], done));
    }
    wal.purge(LogId { index: last - 1, ..id(LAST) }).expect("an open log");
    let before = files(&disk);
    durably(|done| wal.save_vote(Vote { term: 9, ..VOTE }, done));
    let [marks, copy] = ["/wal/vote", "/vote-copy"].map(Path::new);
    let mut torn_marks = files(&disk)[marks].clone();
    torn_marks[..4096].copy_from_slice(&before[marks][..4096]);
    durably(|done| wal.append(vec![entry(last + 1)], done));
    let mut torn = files(&disk);
    let (path, at) = place(&torn, last + 1);
    let (oldest, _) = place(&torn, last);
    torn.retain(|it, _| *it >= oldest);
    torn.insert(marks.into(), torn_marks);
    torn.insert(copy.into(), before[copy].clone());
    let torn = edited(&torn, &path, |bytes| bytes[at..].fill(0));
    let reopened = Wal::open(options(&SimDisk::with_files(torn))).expect("a log");
    let doubt = reopened.doubt().expect("a torn write");
    assert!(!doubt.has_lost_vote(), "{doubt}");
}
