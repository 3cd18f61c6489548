//! Writes segments of the continuous backup from the store. Everything here blocks.
//!
//! An upload delays compactions while it reads the store, and a full backup may use disk space for a
//! temporary file. If the member is about to run out of space for one of these reasons, the upload is
//! cancelled.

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

/// The maximum number of attempts to read the store's content and its hash with no compaction in between.
const HASH_ATTEMPTS_MAX: usize = 10;
/// How long a chunk's upload may delay an urgent compaction before it is cancelled.
const CHUNK_GRACE_PERIOD: Duration = Duration::from_secs(10);
/// The interval between checks for a shortage of space.
const SPACE_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The backup history that an upload writes to, and the handles that blocking code needs for the upload.
#[derive(Clone)]
pub(crate) struct UploadContext {
    pub(crate) member: Arc<MemberContext>,
    pub(crate) repository: Repository,
    pub(crate) history: String,
    pub(crate) runtime: Handle,
    pub(crate) stop: CancellationToken,
}

impl UploadContext {
    fn writer(&self, segment: Segment, spool_file: Option<File>) -> SegmentWriter {
        SegmentWriter::new(&self.repository, &self.history, segment, spool_file)
    }

    /// Adds an entry to the segment. The caller is blocking compactions, so this fails if the upload is slow
    /// and a compaction becomes urgent.
    fn add(&self, writer: &mut SegmentWriter, entry: &Entry) -> Result<()> {
        self.run_unless_cancelled(writer.add(entry), async {
            tokio::time::sleep(CHUNK_GRACE_PERIOD).await;
            while !self.is_compaction_urgent() {
                tokio::time::sleep(SPACE_POLL_INTERVAL).await;
            }
            "the backup destination is too slow, and the upload blocks a compaction that must free space now"
        })
    }

    /// Uploads the chunks that wait in a temporary file.
    fn finish_spooled(&self, writer: SegmentWriter) -> Result<u64> {
        self.run_unless_cancelled(writer.finish(), async {
            while !self.is_disk_nearly_full() {
                tokio::time::sleep(SPACE_POLL_INTERVAL).await;
            }
            "the member's disk has no room to keep the temporary file of the upload"
        })
    }

    /// Runs `upload` until it ends, or until `cancel_reason` returns a reason to cancel it.
    fn run_unless_cancelled<T>(
        &self,
        upload: impl Future<Output = kvd_backup::Result<T>>,
        cancel_reason: impl Future<Output = &'static str>,
    ) -> Result<T> {
        Ok(self.runtime.block_on(async {
            tokio::select! {
                biased;
                outcome = upload => outcome,
                reason = cancel_reason => Err(kvd_backup::Error::Store {
                    destination: "the backup".to_owned(),
                    action: "finish an upload".to_owned(),
                    problem: reason.to_owned(),
                }),
            }
        })?)
    }

    fn is_compaction_urgent(&self) -> bool {
        self.member.needs_compaction_now()
            || self.member.store.is_compacting() && self.is_disk_nearly_full()
    }

    fn is_disk_nearly_full(&self) -> bool {
        self.member.space.is_near_reserve(self.member.store.waiting_bytes())
    }
}

/// A full backup that is ready to be uploaded. Compactions wait until it is dropped.
pub(crate) struct FullBackup {
    content: Content,
    hash: HashKv,
    /// When the revisions were written, as pairs of revision and Unix time.
    times: Box<dyn Iterator<Item = (i64, i64)> + Send + Sync>,
    pub(crate) segment: Segment,
}

/// Returns the store's current content with its hash.
///
/// Fails with the errors of the store.
pub(crate) fn hashed_content(store: &Store) -> Result<(Content, HashKv)> {
    for _ in 0..HASH_ATTEMPTS_MAX {
        let compacted_revision = store.compacted_revision();
        let content = store.content()?;
        match store.hash_history(content.revision()) {
            Ok(hash) if hash.compact_revision == compacted_revision => return Ok((content, hash)),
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
    /// Starts a full backup of the store's current content. `parent` is the ID of the preceding backup
    /// segment.
    ///
    /// Fails if the store cannot be read.
    pub(crate) fn begin(
        store: &Store,
        previous_state: &BackupState,
        parent: u64,
        key_id: KeyId,
    ) -> Result<FullBackup> {
        // Read the timestamps before hashing, which is slow: the store discards exact times once a delta has
        // uploaded them.
        let earlier_times = store.times_after(0);
        let (content, hash) = hashed_content(store)?;
        let later_times =
            store.times_after(earlier_times.clone().last().map_or(0, |(revision, _)| revision));
        let last_revision = content.revision();
        let times = Box::new(
            earlier_times
                .chain(later_times)
                .take_while(move |(revision, _)| *revision <= last_revision),
        );
        let segment = Segment {
            kind: Kind::Full,
            index: content.position().index,
            revision: content.revision(),
            since: hash.compact_revision.max(0),
            seconds: newest_revision_time(times.clone().last(), previous_state),
            parent,
            id: 0,
        };
        Ok(FullBackup { content, hash, times, segment: segment.with_new_id(key_id) })
    }

    /// Uploads the backup and returns its stored size. If `spool_file` is given, the backup is spooled there
    /// first, so that compactions can resume during the upload.
    pub(crate) fn upload(
        mut self,
        upload_context: &UploadContext,
        spool_file: Option<File>,
    ) -> Result<u64> {
        let is_spooled = spool_file.is_some();
        let mut writer = upload_context.writer(self.segment, spool_file);
        write_records(&mut self.content, &mut writer, upload_context)?;
        write_all_tables(&self.content, &mut writer, upload_context)?;
        write_times(&mut self.times, &mut writer, upload_context)?;
        let hash = Hash {
            revision: self.hash.revision,
            compacted: self.hash.compact_revision,
            hash: self.hash.hash,
        };
        upload_context.add(&mut writer, &Entry::Hash(hash))?;
        drop(self.content);
        if is_spooled {
            return upload_context.finish_spooled(writer);
        }
        Ok(upload_context.runtime.block_on(writer.finish())?)
    }
}

/// Uploads the changes since `previous_state`. Returns the segment and its size in the destination.
///
/// Fails with [`kvd_mvcc::Error::Compacted`] if a compaction has removed some of these changes.
pub(crate) fn write_delta(
    store: &Store,
    previous_state: &BackupState,
    upload_context: &UploadContext,
) -> Result<(Segment, u64)> {
    let mut changes = store.changes(previous_state.revision, previous_state.index)?;
    let segment = Segment {
        kind: Kind::Delta,
        index: changes.content.position().index,
        revision: changes.content.revision(),
        since: previous_state.revision,
        seconds: newest_revision_time(changes.times.last().copied(), previous_state),
        parent: previous_state.link,
        id: 0,
    };
    let mut segment = segment.with_new_id(upload_context.repository.keys().current());
    if previous_state.full_bytes == 0 {
        segment = segment.provisional();
    }
    let mut writer = upload_context.writer(segment, None);
    write_records(&mut changes.content, &mut writer, upload_context)?;
    match changes.edits {
        // The individual edits are unknown, for example after a restart, so write the tables in full.
        None => write_all_tables(&changes.content, &mut writer, upload_context)?,
        Some(edits) => {
            for edit in edits {
                let entry = Entry::Edit {
                    index: edit.index,
                    revision: edit.revision,
                    table: edit.table as u8,
                    key: edit.key,
                    value: edit.value,
                };
                upload_context.add(&mut writer, &entry)?;
            }
        }
    }
    write_times(changes.times.iter().copied(), &mut writer, upload_context)?;
    drop(changes.content);
    Ok((segment, upload_context.runtime.block_on(writer.finish())?))
}

/// Returns the timestamp of the newest revision. Using the maximum of all timestamps instead would let one
/// fast clock distort every later segment.
fn newest_revision_time(newest: Option<(i64, i64)>, previous_state: &BackupState) -> i64 {
    match newest {
        Some((revision, seconds)) if revision > previous_state.revision => seconds,
        _ if previous_state.seconds > 0 => previous_state.seconds,
        _ => unix_seconds(),
    }
}

fn write_records(
    content: &mut Content,
    writer: &mut SegmentWriter,
    upload_context: &UploadContext,
) -> Result<()> {
    loop {
        // Check for a stop here. Stopping cancels only requests to the destination, and writing to a
        // temporary file sends none.
        if upload_context.stop.is_cancelled() {
            return Err(Error::Unknown("the backup task has stopped".to_owned()));
        }
        let page = content.next_records()?;
        if page.is_empty() {
            return Ok(());
        }
        for (key, value) in page {
            let key = Bytes::copy_from_slice(key.as_bytes());
            upload_context.add(writer, &Entry::Record { key, value })?;
        }
    }
}

fn write_all_tables(
    content: &Content,
    writer: &mut SegmentWriter,
    upload_context: &UploadContext,
) -> Result<()> {
    let index = content.position().index;
    let revision = content.revision();
    upload_context.add(writer, &Entry::AllTables { index, revision })?;
    for (table, key, value) in content.tables().entries_without_tokens() {
        let entry = Entry::Edit { index, revision, table: table as u8, key, value: Some(value) };
        upload_context.add(writer, &entry)?;
    }
    Ok(())
}

fn write_times(
    times: impl Iterator<Item = (i64, i64)>,
    writer: &mut SegmentWriter,
    upload_context: &UploadContext,
) -> Result<()> {
    for (revision, seconds) in times {
        upload_context.add(writer, &Entry::Time { revision, seconds })?;
    }
    Ok(())
}
