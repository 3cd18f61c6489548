//! Keeps the next segment ready, on its own thread, so that the writer does not have to wait.
//!
//! A *spare* is a file that is ready to become the next segment. A new spare is preallocated and then slowly
//! filled with zeros, because syncing blocks that have been written before needs no commit of the file
//! system's journal. A purged segment is reused as a spare by renaming it. The writer takes a spare if one is
//! ready, and never waits for one.

use std::collections::VecDeque;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::disk::{Disk, RealDisk};
use crate::error::{Error, Result};
use crate::options::Options;
use crate::segment::{Segment, Spare, is_spare, reserve_spare, segment_number, spare_name};

/// Zeros are written and synced in steps of this size, because the writer's syncs queue behind them.
const ZERO_FILL_STEP_BYTES: u64 = 256 << 10;
/// After each step of zero-filling, the thread pauses this many times as long as the step took.
const PAUSE_FACTOR: u32 = 5;

/// A deleted segment's disk space is freed in steps of this size.
const FREE_STEP_BYTES: u64 = 1 << 20;
const FREE_STEP_PAUSE: Duration = Duration::from_millis(10);

/// Maximum number of spares. Further purged segments are removed.
const SPARES_MAX: usize = 2;

/// Removes the spare files of a log in `dir`, unless a process has the log open. The next start
/// would remove them, too.
///
/// Fails on an I/O error.
pub fn remove_spares(dir: &Path) -> Result<()> {
    let disk = RealDisk::default();
    let names = match disk.list(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        names => names.map_err(|error| Error::io("list the directory", dir, error))?,
    };
    let mut spares = names.iter().filter(|name| is_spare(name)).peekable();
    if spares.peek().is_none() {
        return Ok(());
    }
    // If another process holds the lock, leave it to `Wal::open` to report that.
    let Ok(_lock) = disk.lock(&dir.join("LOCK")) else {
        return Ok(());
    };
    for name in spares {
        let path = dir.join(name);
        let remove_result = disk.remove(&path);
        remove_result.map_err(|error| Error::io("remove a spare segment", &path, error))?;
    }
    Ok(())
}

/// The disk space, in bytes, that a log can release when the disk is nearly full.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReclaimableSpace {
    /// The bytes in preallocated spare files. When space is tight, the next write to the log triggers their
    /// removal.
    pub spares: u64,
    /// The bytes in all segments but the newest. These segments are removed once the store has their entries
    /// on disk.
    pub old_segments: u64,
}

impl ReclaimableSpace {
    /// Measures the log in `dir`, which may be open.
    ///
    /// Fails if the directory cannot be listed.
    pub fn of(dir: &Path) -> io::Result<ReclaimableSpace> {
        let mut names = RealDisk::default().list(dir)?;
        names.sort();
        let mut surplus = ReclaimableSpace::default();
        let mut newest_segment_bytes = 0;
        for name in names {
            // The log may have removed the file since the listing.
            let bytes = dir.join(&name).metadata().map_or(0, |file| file.blocks() * 512);
            if is_spare(&name) {
                surplus.spares += bytes;
            } else if segment_number(&name).is_some() {
                surplus.old_segments += std::mem::replace(&mut newest_segment_bytes, bytes);
            }
        }
        Ok(surplus)
    }
}

enum Request {
    /// Creates a spare if there is none.
    Prepare,
    /// Recycles or deletes these purged segments, oldest first.
    Retire(Vec<Arc<Segment>>),
    /// Removes the spares, because the disk is getting full.
    Remove,
}

/// The handle of the thread that manages spare segments. Dropping it stops and joins the thread.
#[derive(Debug)]
pub(crate) struct Spares {
    request_sender: Option<mpsc::Sender<Request>>,
    pool: Arc<SparePool>,
    thread: Option<JoinHandle<()>>,
}

#[derive(Debug)]
struct SparePool {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    segment_bytes: u64,
    ready_spares: Mutex<Vec<Spare>>,
    space_is_tight: Arc<AtomicBool>,
    is_stopping: AtomicBool,
}

impl Spares {
    pub(crate) fn spawn(options: &Options) -> Result<Spares> {
        let dir = &options.dir;
        let pool = Arc::new(SparePool {
            disk: options.disk.clone(),
            dir: dir.clone(),
            segment_bytes: options.segment_bytes,
            ready_spares: Mutex::new(Vec::new()),
            space_is_tight: options.space_is_tight.clone(),
            is_stopping: AtomicBool::new(false),
        });
        let (request_sender, inbox) = mpsc::channel();
        let worker = Worker {
            pool: pool.clone(),
            inbox,
            next_request: None,
            next_spare_number: 1,
            purged_segments: VecDeque::new(),
        };
        let thread = std::thread::Builder::new()
            .name("wal-spares".into())
            .spawn(move || worker.run())
            .map_err(|error| Error::io("start a thread for", dir, error))?;
        Ok(Spares { request_sender: Some(request_sender), pool, thread: Some(thread) })
    }

    /// Requests a spare, unless one is ready.
    pub(crate) fn prepare(&self) {
        self.send(Request::Prepare);
    }

    /// Requests the removal of all spares if the disk is getting full.
    pub(crate) fn release_if_space_is_tight(&self) {
        if self.pool.space_is_tight.load(Ordering::Relaxed)
            && !self.pool.ready_spares.lock().is_empty()
        {
            self.send(Request::Remove);
        }
    }

    /// Hands over purged segments, oldest first. Their purge must be durable.
    pub(crate) fn retire(&self, segments: Vec<Arc<Segment>>) {
        if !segments.is_empty() {
            self.send(Request::Retire(segments));
        }
    }

    /// Returns a ready spare, if any.
    pub(crate) fn take(&self) -> Option<Spare> {
        self.pool.ready_spares.lock().pop()
    }

    fn send(&self, request: Request) {
        // Sending fails only if the thread has panicked. The writer then creates its own segments.
        if let Some(request_sender) = &self.request_sender {
            let _ = request_sender.send(request);
        }
    }
}

impl Drop for Spares {
    fn drop(&mut self) {
        self.pool.is_stopping.store(true, Ordering::Relaxed);
        self.request_sender = None;
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

struct Worker {
    pool: Arc<SparePool>,
    inbox: mpsc::Receiver<Request>,
    /// A request that was received while this thread was pausing between steps of its work. It is handled
    /// next.
    next_request: Option<Request>,
    next_spare_number: u64,
    /// Purged segments that are waiting to be recycled or deleted, oldest first.
    purged_segments: VecDeque<Arc<Segment>>,
}

impl Worker {
    fn run(mut self) {
        while let Some(request) = self.next_request.take().or_else(|| self.inbox.recv().ok()) {
            let result = match request {
                Request::Prepare => self.prepare(),
                Request::Retire(segments) => {
                    self.purged_segments.extend(segments);
                    self.retire()
                }
                Request::Remove => self.remove(),
            };
            // This is not fatal. Without a spare, the writer creates the segment itself, and reports the
            // error if it persists.
            if let Err(error) = result {
                tracing::warn!(
                    %error,
                    "cannot prepare the next log segment in advance: kvd will try again when it \
                     needs the segment"
                );
            }
        }
    }

    fn is_stopping(&self) -> bool {
        self.pool.is_stopping.load(Ordering::Relaxed)
    }

    fn space_is_tight(&self) -> bool {
        self.pool.space_is_tight.load(Ordering::Relaxed)
    }

    /// Removes the ready spares.
    fn remove(&self) -> Result<()> {
        while let Some(spare) = self.pool.ready_spares.lock().pop() {
            self.pool
                .disk
                .remove(&spare.path)
                .map_err(|error| Error::io("remove a spare segment", &spare.path, error))?;
        }
        Ok(())
    }

    fn next_spare_path(&mut self) -> PathBuf {
        let path = self.pool.dir.join(spare_name(self.next_spare_number));
        self.next_spare_number += 1;
        path
    }

    fn prepare(&mut self) -> Result<()> {
        if !self.pool.ready_spares.lock().is_empty() || self.is_stopping() || self.space_is_tight()
        {
            return Ok(());
        }
        let path = self.next_spare_path();
        let spare = reserve_spare(self.pool.disk.as_ref(), path, self.pool.segment_bytes)?;
        if let Err(error) = self.fill_with_zeros(&spare) {
            // Remove the file to release its space. If that fails, the next startup removes it.
            let _ = self.pool.disk.remove(&spare.path);
            return Err(error);
        }
        self.pool.ready_spares.lock().push(spare);
        Ok(())
    }

    /// Fills a spare file with zeros. This may stop early, because the zeros are only an optimisation that
    /// speeds up later syncs.
    fn fill_with_zeros(&mut self, spare: &Spare) -> Result<()> {
        let bytes = self.pool.segment_bytes;
        let zeros = vec![0; ZERO_FILL_STEP_BYTES.min(bytes) as usize];
        for offset in (0..bytes).step_by(ZERO_FILL_STEP_BYTES as usize) {
            let step_start = Instant::now();
            let end = bytes.min(offset + ZERO_FILL_STEP_BYTES);
            spare
                .file
                .write_at(&zeros[..(end - offset) as usize], offset)
                .map_err(|error| Error::io("zero a segment", &spare.path, error))?;
            spare
                .file
                .sync_data()
                .map_err(|error| Error::io("sync a segment", &spare.path, error))?;
            if end < bytes {
                let pause = step_start.elapsed() * PAUSE_FACTOR;
                self.next_request = self.inbox.recv_timeout(pause).ok();
            }
            if self.should_stop_early() {
                break;
            }
        }
        Ok(())
    }

    /// Returns true if another request is waiting, the log is being closed or space is tight.
    fn should_stop_early(&self) -> bool {
        self.next_request.is_some() || self.is_stopping() || self.space_is_tight()
    }

    /// Frees the blocks of a removed segment in steps. A file system may pass freed blocks on to the disk
    /// (`discard`), and the writer's syncs then wait behind them. Closing the file frees the rest.
    fn free_gradually(&mut self, segment: &Segment) -> io::Result<()> {
        let mut bytes = segment.file.size()?;
        while bytes > FREE_STEP_BYTES && segment.file.is_unlinked() && !self.should_stop_early() {
            bytes -= FREE_STEP_BYTES;
            segment.file.truncate(bytes)?;
            self.next_request = self.inbox.recv_timeout(FREE_STEP_PAUSE).ok();
        }
        Ok(())
    }

    /// Renames or removes purged segments, strictly in order. After a failure the same segment is
    /// tried again before any later one, because a power cut could otherwise leave a hole between
    /// segments.
    fn retire(&mut self) -> Result<()> {
        while let Some(segment) = self.purged_segments.front() {
            segment.file.drop_cache();
            let segment_path = segment.path.clone();
            let spare = if self.may_recycle() {
                let path = self.next_spare_path();
                let rename_result = self.pool.disk.rename(&segment_path, &path);
                rename_result
                    .map_err(|error| Error::io("recycle a segment", &segment_path, error))?;
                Some(path)
            } else {
                self.pool
                    .disk
                    .remove(&segment_path)
                    .map_err(|error| Error::io("remove a segment", &segment_path, error))?;
                None
            };
            let segment = self.purged_segments.pop_front();
            let dir = &self.pool.dir;
            self.pool
                .disk
                .sync_dir(dir)
                .map_err(|error| Error::io("sync the directory", dir, error))?;
            match (segment, spare) {
                (Some(segment), Some(path)) => {
                    self.pool.ready_spares.lock().push(Spare { path, file: segment.file.clone() })
                }
                // Shrink the file only if no reader is using it.
                (Some(segment), None) if Arc::strong_count(&segment) == 1 => self
                    .free_gradually(&segment)
                    .map_err(|error| Error::io("free a segment", &segment_path, error))?,
                _ => {}
            }
        }
        Ok(())
    }

    fn has_full_length(&self, segment: &Segment) -> bool {
        let size = segment.file.size();
        size.is_ok_and(|size| size >= self.pool.segment_bytes)
    }

    /// Returns true if the oldest retired segment can become a spare: another spare is wanted, no
    /// reader holds the segment, and it has the full length.
    fn may_recycle(&self) -> bool {
        self.pool.ready_spares.lock().len() < SPARES_MAX
            && !self.is_stopping()
            && !self.space_is_tight()
            && self.purged_segments.front().is_some_and(|segment| {
                Arc::strong_count(segment) == 1 && self.has_full_length(segment)
            })
    }
}
