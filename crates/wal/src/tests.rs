//! Golden scripts for the log: `testscripts/*`. To update them after a change, run
//! `UPDATE_GOLDENFILES=1 cargo test -p kvd-wal scripts` and read the diff.

use std::collections::BTreeMap;
use std::error::Error;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc;

use bytes::Bytes;
use goldenscript::{Argument, ArgumentConsumer, Command};

use crate::disk::SimDisk;
use crate::record::{FRAME_HEADER_BYTES, FrameHeader};
use crate::segment::{Identity, SEGMENT_HEADER_BYTES, SegmentHeader, segment_number};
use crate::*;

const DIR: &str = "/wal";

type Outcome = std::result::Result<String, Box<dyn Error>>;

struct Runner {
    disk: SimDisk,
    wal: Option<Wal>,
}

macro_rules! scripts {
    ($($name:ident)*) => {
        mod scripts {
            $(
                #[test]
                fn $name() {
                    let mut runner = super::Runner { disk: super::SimDisk::new(), wal: None };
                    let path = concat!("src/testscripts/", stringify!($name));
                    goldenscript::run(&mut runner, path).expect("the script's output");
                }
            )*
        }
    };
}

scripts! { append segments torn_tail damage purge refusals commit }

impl goldenscript::Runner for Runner {
    type Command = Command;

    fn run(&mut self, command: &Command, _: &goldenscript::Context) -> Outcome {
        let mut args = command.consume_args();
        let output = match command.name.as_str() {
            "open" => self.open(&mut args)?,
            "append" => self.append(&mut args)?,
            "vote" => {
                let term = args.take_key("term").map_or(Ok(0), str::parse)?;
                let node = args.take_key("node").map_or(Ok(0), str::parse)?;
                let committed = args.take_key("won").map_or(Ok(false), str::parse)?;
                let (done, outcome) = mpsc::channel();
                let done = Box::new(move |result| done.send(result).expect("a listener"));
                self.wal()?.save_vote(Vote { term, node, committed }, done)?;
                outcome.recv()??;
                String::new()
            }
            "commit" => {
                let id = id(args.next_pos().ok_or("which id")?)?;
                self.wal()?.save_committed(id);
                String::new()
            }
            "truncate" => {
                let id = id(args.next_pos().ok_or("which id")?)?;
                self.wal()?.truncate_after(id)?;
                self.wait_for_writer()?
            }
            "purge" => {
                let id = id(args.next_pos().ok_or("which id")?)?;
                self.wal()?.purge(id.ok_or("an id")?)?;
                self.wait_for_writer()?
            }
            "read" => self.read(&mut args)?,
            "state" => self.state()?,
            "close" => {
                self.wal.take().ok_or("not open")?.close()?;
                String::new()
            }
            // Opens the current content of the files, as after a kill.
            "kill" => {
                let files = self.disk.files();
                self.wal = None;
                self.disk = SimDisk::with_files(files);
                String::new()
            }
            "dump" => self.dump()?,
            "flip" => self.edit(&mut args, |content, at| content[at] ^= 1)?,
            "tear" => self.edit(&mut args, |content, at| content[at..].fill(0))?,
            "remove" => {
                let mut files = self.disk.files();
                let number: u64 = args.next_pos().ok_or("which segment")?.parse()?;
                files.remove(&path(number)).ok_or("no such segment")?;
                self.disk = SimDisk::with_files(files);
                String::new()
            }
            other => return Err(format!("unknown command {other}").into()),
        };
        args.reject_next()?;
        Ok(output)
    }
}

fn path(number: u64) -> PathBuf {
    Path::new(DIR).join(super::segment::segment_name(number))
}

/// Parses a log ID written as `term.index`, or `none`.
fn id(text: &str) -> std::result::Result<Option<LogId>, Box<dyn Error>> {
    if text == "none" {
        return Ok(None);
    }
    let (term, index) = text.split_once('.').ok_or("not term.index")?;
    Ok(Some(LogId { term: term.parse()?, index: index.parse()? }))
}

fn show(id: Option<LogId>) -> String {
    id.map_or("none".into(), |id| format!("{}.{}", id.term, id.index))
}

impl Runner {
    fn wal(&self) -> std::result::Result<&Wal, Box<dyn Error>> {
        self.wal.as_ref().ok_or_else(|| "not open".into())
    }

    fn open(&mut self, args: &mut ArgumentConsumer<'_>) -> Outcome {
        let cluster = args.take_key("cluster").map_or(Ok(1), str::parse)?;
        let member = args.take_key("member").map_or(Ok(2), str::parse)?;
        let mut options = Options::new(DIR, cluster, member);
        options.segment_bytes = args.take_key("segment").map_or(Ok(1024), str::parse)?;
        options.cache_entries_max = args.take_key("cache").map_or(Ok(100), str::parse)?;
        options.disk = Arc::new(self.disk.clone());
        self.wal = Some(Wal::open(options)?);
        self.state()
    }

    /// Runs a script command such as `append 1.5 1.6=text size=100`, as one batch.
    fn append(&mut self, args: &mut ArgumentConsumer<'_>) -> Outcome {
        let size: usize = args.take_key("size").map_or(Ok(0), str::parse)?;
        let mut entries = Vec::new();
        for arg in args {
            let (position, text) = match arg {
                Argument::KeyValue(position, text) => (position, text.as_str()),
                Argument::Positional(position) => (position, ""),
                _ => return Err(format!("not an entry: {arg}").into()),
            };
            let mut data = text.as_bytes().to_vec();
            data.resize(data.len().max(size), b'.');
            let id = id(position)?.ok_or("an id")?;
            entries.push(Entry { id, kind: 0, data: data.into() });
        }
        let (done, outcome) = mpsc::channel();
        let done = Box::new(move |result| done.send(result).expect("a listener"));
        self.wal()?.append(entries, done)?;
        outcome.recv()??;
        Ok(String::new())
    }

    /// Waits until the queued changes are durable, so that the frames do not depend on timing.
    fn wait_for_writer(&self) -> Outcome {
        let (done, outcome) = mpsc::channel();
        let done = Box::new(move |result| done.send(result).expect("a listener"));
        self.wal()?.append(Vec::new(), done)?;
        outcome.recv()??;
        Ok(String::new())
    }

    fn read(&mut self, args: &mut ArgumentConsumer<'_>) -> Outcome {
        let bytes = args.take_key("bytes").map_or(Ok(usize::MAX), str::parse)?;
        let first = args.next_pos().ok_or("from where")?.parse()?;
        let end = args.next_pos().ok_or("to where")?.parse()?;
        let mut output = String::new();
        for entry in self.wal()?.read(first..end, bytes)? {
            let data = String::from_utf8_lossy(&entry.data).into_owned();
            let text = if data.len() > 20 { format!("{} bytes", data.len()) } else { data };
            writeln!(output, "{} {text}", show(Some(entry.id)))?;
        }
        Ok(output)
    }

    fn state(&self) -> Outcome {
        let wal = self.wal()?;
        let (purged, last) = wal.bounds();
        let vote = wal.vote().map_or("none".into(), |vote| {
            let won = if vote.committed { " won" } else { "" };
            format!("term {} for {}{won}", vote.term, vote.node)
        });
        let committed = show(wal.committed());
        let purged = show(purged);
        let last = show(last);
        Ok(format!("vote={vote} committed={committed} purged={purged} last={last}"))
    }

    fn edit(&mut self, args: &mut ArgumentConsumer<'_>, edit: fn(&mut [u8], usize)) -> Outcome {
        let number = args.next_pos().ok_or("which segment")?.parse()?;
        let at = args.next_pos().ok_or("which byte")?.parse()?;
        let mut files: BTreeMap<PathBuf, Vec<u8>> = self.disk.files();
        let content = files.get_mut(&path(number)).ok_or("no such segment")?;
        edit(content, at);
        self.disk = SimDisk::with_files(files);
        Ok(String::new())
    }

    /// Prints the valid frames of every segment.
    fn dump(&self) -> Outcome {
        let mut output = String::new();
        for (path, content) in self.disk.files() {
            let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
            let Some(number) = segment_number(name) else {
                continue;
            };
            let identity = |at: usize| u64::from_le_bytes(content[at..at + 8].try_into().unwrap());
            let ours = Identity { cluster_id: identity(16), member_id: identity(24) };
            let header = SegmentHeader::decode(&content, &path, ours)?;
            writeln!(output, "segment {number}, from frame {}", header.sequence)?;
            let mut at = SEGMENT_HEADER_BYTES as usize;
            while let Some(frame) = FrameHeader::decode(&content[at..], header.seed()) {
                let start = at + FRAME_HEADER_BYTES;
                let end = start + frame.length as usize;
                let payload = content.get(start..end).unwrap_or_default();
                if !frame.matches(payload, header.seed()) {
                    writeln!(output, "  {at}: frame {} does not pass", frame.sequence)?;
                    break;
                }
                write!(output, "  {at}: frame {}:", frame.sequence)?;
                let mut rest = Bytes::copy_from_slice(
                    &payload[extent::length(payload, header.seed(), frame.sequence)..],
                );
                while let Some(record) = Record::decode(&mut rest) {
                    write!(output, " {}", describe(&record))?;
                }
                writeln!(output)?;
                at = end;
            }
        }
        Ok(output)
    }
}

fn describe(record: &Record) -> String {
    match record {
        Record::Entry(entry) => format!("entry({} {}B)", show(Some(entry.id)), entry.data.len()),
        Record::Vote(vote) => format!("vote({} for {})", vote.term, vote.node),
        Record::Committed(id) => format!("committed({})", show(Some(*id))),
        Record::Truncate(id) => format!("truncate({})", show(*id)),
        Record::Purge(id) => format!("purge({})", show(Some(*id))),
        Record::Repeat(frame) => format!("repeat({frame})"),
    }
}
