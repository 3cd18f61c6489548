//! The changes of keys in a continuous backup, without a server.

use kvd_backup::{Choice, Entry, History, Keyring, Location, Pages, Repository};
use kvd_client::{Event, EventType, KeyValue};
use prost::Message;

use super::notify;
use super::times::Times;
use crate::args::HistoryArgs;
use crate::commands::progress;
use crate::failure::Failure;
use crate::print::Streams;

/// The mark at the end of a deletion's encoded revision.
const TOMBSTONE: u8 = b't';
/// Length of an encoded revision without the mark.
const REVISION_LEN: usize = 17;

/// The changes of a key or folder, as a server would return them.
pub(super) struct Changes {
    pub(super) events: Vec<Event>,
    pub(super) compacted: Option<i64>,
    pub(super) times: Times,
}

/// Reads all records of the backup at `url`. `is_wanted` selects keys.
pub(super) async fn changes(
    url: &str,
    args: &HistoryArgs,
    is_wanted: impl Fn(&[u8]) -> bool,
    to: &mut Streams<'_>,
) -> Result<Changes, Failure> {
    let failed = |error: kvd_backup::Error| Failure::error(error.to_string());
    let keys = Keyring::read(&args.backup_key_file).map_err(failed)?;
    let destination = Location::parse(url).and_then(|destination| destination.open());
    let repository = Repository::new(
        destination.map_err(failed)?,
        keys.allow_unencrypted(args.allow_unencrypted),
    );
    let choice = Choice {
        history: args.backup_history.as_deref(),
        branch: args.backup_branch.as_deref(),
        flag_prefix: "backup-",
    };
    let listing = History::open(&repository, choice);
    let history = progress::during("listing the backup", listing)
        .await
        .map_err(failed)?;
    let ranges = history.planner.record_ranges();
    for pair in ranges.windows(2) {
        let (from, until) = (pair[0].1 + 1, pair[1].0 - 1);
        notify(
            to,
            &format!("The backup lacks revisions {from} to {until}."),
        )?;
    }
    let segments = history.planner.all_records();
    let mut pages = Pages::new(&repository, &history.name, segments);
    let (mut events, mut times, mut last) = (Vec::new(), Vec::new(), Vec::new());
    let _sign = progress::busy("reading the backup".to_owned());
    while let Some(entries) = pages.next().await.map_err(failed)? {
        for entry in entries {
            match entry {
                // Segments may overlap.
                Entry::Record { key, value } if key[..] > last[..] => {
                    last = key.to_vec();
                    let kv = KeyValue::decode(value)
                        .map_err(|error| Failure::error(format!("a record is damaged: {error}")))?;
                    if is_wanted(&kv.key) {
                        events.push(event(&key, kv));
                    }
                }
                Entry::Time { revision, seconds } => times.push((revision, seconds)),
                _ => {}
            }
        }
    }
    Ok(Changes {
        events,
        compacted: ranges
            .first()
            .map(|(first, _)| *first)
            .filter(|first| *first > 1),
        times: Times::new(times),
    })
}

/// Makes an event from a record. That of a deletion has only its key.
fn event(revision: &[u8], kv: KeyValue) -> Event {
    if revision.len() <= REVISION_LEN || revision[REVISION_LEN] != TOMBSTONE {
        return Event {
            kv: Some(kv),
            ..Event::default()
        };
    }
    let main = revision.first_chunk().map(|main| i64::from_be_bytes(*main));
    let mut event = Event {
        kv: Some(KeyValue {
            mod_revision: main.unwrap_or_default(),
            ..kv
        }),
        ..Event::default()
    };
    event.set_type(EventType::Delete);
    event
}
