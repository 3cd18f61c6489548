//! The destination of a snapshot: a file, or a pipe or device.
//!
//! A file is written as a [`PartFile`] and renamed when it is complete and on disk, so a failure never
//! damages an older file. Pipes and devices cannot be replaced, so they are written in place.

use std::fs::{self as blocking, Metadata};
use std::io;
use std::os::fd::AsFd as _;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use kvd_base::go::error::os_error;
use kvd_base::part_file::PartFile;
use rustix::io::Errno;
use tokio::fs::{File, OpenOptions};
use tokio::io::{AsyncWrite, AsyncWriteExt as _};
use tokio::net::unix::pipe;
use tokio::time::sleep;

/// Time between two checks for a reader of a pipe.
const PIPE_READER_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The destination of a snapshot.
pub(super) enum Destination {
    /// A regular file.
    File(PathBuf),
    /// A named pipe, whose reader may open it later.
    Pipe(PathBuf),
    /// Standard output, under a name such as `/dev/stdout`.
    Output,
    /// A device, such as `/dev/null`.
    Device(PathBuf),
}

impl Destination {
    /// Returns the destination that a path names.
    ///
    /// Fails if the path is a folder, a disk or a socket.
    pub(super) fn from_path(path: &Path) -> Result<Destination, String> {
        let refused = |why: &str| Err(format!("{} is {why}: specify a file", path.display()));
        // If the path cannot be examined, opening it will report the reason.
        let Ok(metadata) = blocking::metadata(path) else {
            return Ok(Destination::File(path.to_owned()));
        };
        let kind = metadata.file_type();
        if kind.is_fifo() {
            Ok(Destination::Pipe(path.to_owned()))
        } else if is_stdout(&metadata) {
            Ok(Destination::Output)
        } else if kind.is_dir() {
            refused("a folder")
        } else if kind.is_block_device() {
            refused("a disk")
        } else if kind.is_socket() {
            refused("a socket")
        } else if kind.is_char_device() {
            Ok(Destination::Device(path.to_owned()))
        } else {
            Ok(Destination::File(path.to_owned()))
        }
    }

    /// Reports whether the destination is a stream rather than a regular file. Messages then go to standard
    /// error.
    pub(super) fn is_stream(&self) -> bool {
        !matches!(self, Destination::File(_))
    }

    /// Opens the destination. Waits for the reader of a pipe.
    pub(super) async fn open(&self) -> Result<Sink, String> {
        let mut options = OpenOptions::new();
        options.write(true);
        let (path, opened) = match self {
            Destination::File(path) => (path.as_path(), Sink::for_file(path)),
            Destination::Device(path) => {
                (path.as_path(), options.open(path).await.map(Sink::from_stream))
            }
            Destination::Pipe(path) => {
                (path.as_path(), open_pipe(path).await.map(Sink::from_stream))
            }
            Destination::Output => {
                let output = io::stdout()
                    .as_fd()
                    .try_clone_to_owned()
                    .map(|output| File::from_std(output.into()));
                (Path::new("standard output"), output.map(Sink::from_stream))
            }
        };
        opened.map_err(|error| {
            let path = path.display();
            let why = os_error(&error);
            format!("could not open {path} (open {path}: {why})")
        })
    }
}

fn is_stdout(metadata: &Metadata) -> bool {
    io::stdout()
        .as_fd()
        .try_clone_to_owned()
        .and_then(|output| blocking::File::from(output).metadata())
        .is_ok_and(|output| (output.dev(), output.ino()) == (metadata.dev(), metadata.ino()))
}

/// Waits until a pipe has a reader, and opens it.
async fn open_pipe(path: &Path) -> io::Result<pipe::Sender> {
    loop {
        match pipe::OpenOptions::new().open_sender(path) {
            Err(error) if error.raw_os_error() == Some(Errno::NXIO.raw_os_error()) => {
                sleep(PIPE_READER_POLL_INTERVAL).await;
            }
            opened => return opened,
        }
    }
}

/// An open destination.
pub(super) enum Sink {
    File(File, PartFile),
    Stream(Box<dyn AsyncWrite + Unpin>),
}

impl Sink {
    fn for_file(path: &Path) -> io::Result<Sink> {
        let part = PartFile::create(path)?;
        Ok(Sink::File(File::from_std(part.file.try_clone()?), part))
    }

    fn from_stream(stream: impl AsyncWrite + Unpin + 'static) -> Sink {
        Sink::Stream(Box::new(stream))
    }

    pub(super) async fn write(&mut self, chunk: &[u8]) -> io::Result<()> {
        match self {
            Sink::File(file, _) => file.write_all(chunk).await,
            Sink::Stream(stream) => stream.write_all(chunk).await,
        }
    }

    /// Waits until everything is written, and for a file until it is on disk under its final name.
    pub(super) async fn finish(self) -> io::Result<()> {
        match self {
            Sink::File(mut file, part) => {
                // Only `flush` reports the failure of the last write.
                file.flush().await?;
                file.sync_all().await?;
                part.persist()
            }
            Sink::Stream(mut stream) => stream.flush().await,
        }
    }
}
