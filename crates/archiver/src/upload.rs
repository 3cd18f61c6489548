//! Writes segments of the continuous backup from the store. Everything here blocks.
//!
//! An upload holds compactions back while it reads the store, and a full backup may occupy a temporary file.
//! The upload fails rather than let either of them stop the cluster's writes.

use std::fs::File;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kvd_api::pb::kvdcommandpb::BackupState;
use kvd_backup::{Entry, Hash, KeyId, Kind, Repository, Segment, SegmentWriter};
use kvd_base::clock::unix_seconds;
use kvd_member::replica::context::MemberContext;
use kvd_mvcc::{Content, HashKv, Store};
use kvd_state::error::{Error, Result};
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

/// Number of tries to read a content and its hash without a compaction in between.
const ATTEMPTS: usize = 10;
/// Time that a chunk may take even though a compaction is urgent.
const CHUNK_PATIENCE: Duration = Duration::from_secs(10);
/// Time between two checks for a shortage of space.
const SPACE_POLL: Duration = Duration::from_millis(100);

/// A history to write to and read from.
#[derive(Clone)]
pub(crate) struct Sink {
    pub(crate) member: Arc<MemberContext>,
    pub(crate) repository: Repository,
    pub(crate) history: String,
    pub(crate) runtime: Handle,
    pub(crate) stop: CancellationToken,
}

impl Sink {
    fn writer(&self, segment: Segment, file: Option<File>) -> SegmentWriter {
        SegmentWriter::new(&self.repository, &self.history, segment, file)
    }

    /// Adds an entry while the caller holds compactions back.
    fn add(&self, writer: &mut SegmentWriter, entry: &Entry) -> Result<()> {
        self.run_unless(writer.add(entry), async {
            tokio::time::sleep(CHUNK_PATIENCE).await;
            while !self.is_compaction_urgent() {
                tokio::time::sleep(SPACE_POLL).await;
            }
            "the backup destination is too slow, and the upload blocks a compaction that must free space now"
        })
    }

    /// Uploads the chunks that wait in a temporary file.
    fn finish_spooled(&self, writer: SegmentWriter) -> Result<u64> {
        self.run_unless(writer.finish(), async {
            while !self.is_disk_short() {
                tokio::time::sleep(SPACE_POLL).await;
            }
            "the member's disk has no room to keep the temporary file of the upload"
        })
    }

    /// Runs `upload` until it ends, or until `objection` returns a reason to cancel it.
    fn run_unless<T>(
        &self,
        upload: impl Future<Output = kvd_backup::Result<T>>,
        objection: impl Future<Output = &'static str>,
    ) -> Result<T> {
        Ok(self.runtime.block_on(async {
            tokio::select! {
                biased;
                outcome = upload => outcome,
                reason = objection => Err(kvd_backup::Error::Store {
                    destination: "the backup".to_owned(),
                    action: "finish an upload".to_owned(),
                    problem: reason.to_owned(),
                }),
            }
        })?)
    }

    fn is_compaction_urgent(&self) -> bool {
        self.member.needs_compaction_now()
            || self.member.store.is_compacting() && self.is_disk_short()
    }

    fn is_disk_short(&self) -> bool {
        self.member.space.is_near_reserve(self.member.store.waiting_bytes())
    }
}

/// A full backup that is ready to be uploaded. It holds compactions back.
pub(crate) struct FullBackup {
    content: Content,
    hash: HashKv,
    times: Box<dyn Iterator<Item = (i64, i64)> + Send + Sync>,
    pub(crate) segment: Segment,
}

/// Returns the store's current content with its hash.
///
/// Fails with the errors of the store.
pub(crate) fn hashed_content(store: &Store) -> Result<(Content, HashKv)> {
    for _ in 0..ATTEMPTS {
        let compacted = store.compacted_revision();
        let content = store.content()?;
        match store.hash_history(content.revision()) {
            Ok(hash) if hash.compact_revision == compacted => return Ok((content, hash)),
            Ok(_) | Err(kvd_mvcc::Error::Compacted { .. }) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Err(Error::Unknown(
        "cannot take a full backup: compactions are too frequent to read the whole store \
         between them"
            .to_owned(),
    ))
}

impl FullBackup {
    /// Reads the current state. `parent` is the ID of the segment before it.
    ///
    /// Fails with the errors of the store.
    pub(crate) fn begin(
        store: &Store,
        before: &BackupState,
        parent: u64,
        key: KeyId,
    ) -> Result<FullBackup> {
        // The store forgets exact times as soon as a delta has them, and hashing takes long.
        let earlier = store.times_after(0);
        let (content, hash) = hashed_content(store)?;
        let later = store.times_after(earlier.clone().last().map_or(0, |(revision, _)| revision));
        let last = content.revision();
        let times =
            Box::new(earlier.chain(later).take_while(move |(revision, _)| *revision <= last));
        let segment = Segment {
            kind: Kind::Full,
            index: content.position().index,
            revision: content.revision(),
            since: hash.compact_revision.max(0),
            seconds: last_time(times.clone().last(), before),
            parent,
            id: 0,
        };
        Ok(FullBackup { content, hash, times, segment: segment.with_new_id(key) })
    }

    /// Writes it. Returns its size in the destination. It waits in `file` for the upload, so that compactions
    /// go on in this time.
    pub(crate) fn upload(mut self, sink: &Sink, file: Option<File>) -> Result<u64> {
        let is_spooled = file.is_some();
        let mut writer = sink.writer(self.segment, file);
        records(&mut self.content, &mut writer, sink)?;
        all_tables(&self.content, &mut writer, sink)?;
        times(&mut self.times, &mut writer, sink)?;
        let hash = Hash {
            revision: self.hash.revision,
            compacted: self.hash.compact_revision,
            hash: self.hash.hash,
        };
        sink.add(&mut writer, &Entry::Hash(hash))?;
        drop(self.content);
        if is_spooled {
            return sink.finish_spooled(writer);
        }
        Ok(sink.runtime.block_on(writer.finish())?)
    }
}

/// Writes the changes since `before`. Returns the segment, and its size in the store.
///
/// Fails with [`kvd_mvcc::Error::Compacted`] if a compaction has removed some of them.
pub(crate) fn delta(store: &Store, before: &BackupState, sink: &Sink) -> Result<(Segment, u64)> {
    let mut changes = store.changes(before.revision, before.index)?;
    let segment = Segment {
        kind: Kind::Delta,
        index: changes.content.position().index,
        revision: changes.content.revision(),
        since: before.revision,
        seconds: last_time(changes.times.last().copied(), before),
        parent: before.link,
        id: 0,
    };
    let segment = segment.with_new_id(sink.repository.keys().current());
    let mut writer = sink.writer(segment, None);
    records(&mut changes.content, &mut writer, sink)?;
    match changes.edits {
        None => all_tables(&changes.content, &mut writer, sink)?,
        Some(edits) => {
            for edit in edits {
                let entry = Entry::Edit {
                    index: edit.index,
                    revision: edit.revision,
                    table: edit.table as u8,
                    key: edit.key,
                    value: edit.value,
                };
                sink.add(&mut writer, &entry)?;
            }
        }
    }
    times(changes.times.iter().copied(), &mut writer, sink)?;
    drop(changes.content);
    Ok((segment, sink.runtime.block_on(writer.finish())?))
}

/// Returns the time of the newest revision, as its member's clock had it. The latest of all times would let
/// one clock that was ahead spoil the later ones.
fn last_time(newest: Option<(i64, i64)>, before: &BackupState) -> i64 {
    match newest {
        Some((revision, seconds)) if revision > before.revision => seconds,
        _ if before.seconds > 0 => before.seconds,
        _ => unix_seconds(),
    }
}

fn records(content: &mut Content, writer: &mut SegmentWriter, sink: &Sink) -> Result<()> {
    loop {
        // A writer with a file makes no request that would notice the stop.
        if sink.stop.is_cancelled() {
            return Err(Error::Unknown("the backup task has stopped".to_owned()));
        }
        let page = content.next_records()?;
        if page.is_empty() {
            return Ok(());
        }
        for (key, value) in page {
            let key = Bytes::copy_from_slice(key.as_bytes());
            sink.add(writer, &Entry::Record { key, value })?;
        }
    }
}

fn all_tables(content: &Content, writer: &mut SegmentWriter, sink: &Sink) -> Result<()> {
    let index = content.position().index;
    let revision = content.revision();
    sink.add(writer, &Entry::AllTables { index, revision })?;
    for (table, key, value) in content.tables().entries() {
        let entry = Entry::Edit { index, revision, table: table as u8, key, value: Some(value) };
        sink.add(writer, &entry)?;
    }
    Ok(())
}

fn times(
    times: impl Iterator<Item = (i64, i64)>,
    writer: &mut SegmentWriter,
    sink: &Sink,
) -> Result<()> {
    for (revision, seconds) in times {
        sink.add(writer, &Entry::Time { revision, seconds })?;
    }
    Ok(())
}
