//! import: writes what `export` has printed.
//!
//! Keys that are there with the same value are skipped, so an interrupted import can run again. Keys
//! with another value are replaced only if the user agrees.

use std::collections::{HashMap, HashSet};
use std::ffi::OsString;
use std::fs::File;
use std::io::{BufRead, BufReader, Cursor};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kvd_client::pb::response_op::Response;
use kvd_client::{Client, Compare, GetOptions, GetResponse, Op, PutOptions, Txn, WireError};
use serde::Deserialize;
use tokio::task::JoinSet;

use super::{Session, agrees, counted, in_a_line};
use crate::args::{Globals, ImportArgs};
use crate::commands::progress;
use crate::failure::{Failure, Outcome};
use crate::print::Streams;

/// Number of requests at the same time.
const AT_ONCE: usize = 64;

/// A key, a value, or anything else that may be no text.
#[derive(Deserialize)]
#[serde(untagged, expecting = "a text or {\"base64\": …} is wanted")]
enum Text {
    Plain(String),
    Coded { base64: String },
}

impl Text {
    fn bytes(self) -> Result<Vec<u8>, String> {
        match self {
            Text::Plain(text) => Ok(text.into_bytes()),
            Text::Coded { base64 } => STANDARD.decode(base64).map_err(|err| err.to_string()),
        }
    }
}

#[derive(Deserialize)]
struct Line {
    key: Text,
    value: Text,
    lease: Option<String>,
    ttl: Option<i64>,
}

/// A pair to write.
#[derive(Clone)]
struct Pair {
    key: Vec<u8>,
    value: Vec<u8>,
    lease: i64,
}

/// The outcome for one pair.
enum Written {
    New,
    Same,
    /// The key has another value, which was left.
    Other(Pair),
}

/// The outcome for all pairs.
#[derive(Default)]
struct Tally {
    new: u64,
    same: u64,
    /// Pairs whose keys have another value.
    others: Vec<Pair>,
}

impl Tally {
    fn add(&mut self, written: Written) {
        match written {
            Written::New => self.new += 1,
            Written::Same => self.same += 1,
            Written::Other(pair) => self.others.push(pair),
        }
    }
}

/// Requests under way.
type Running = JoinSet<kvd_client::Result<Written>>;

pub(in super::super) async fn import(
    globals: &Globals,
    args: &ImportArgs,
    to: &mut Streams<'_>,
) -> Outcome {
    let input = as_utf8(input(&args.words)?)?;
    let session = Session::open(globals, to).await?;
    let client = &session.client;
    let Tally { new, same, others } = write_new(client, input).await?;
    let replaced = others.len();
    if !others.is_empty() {
        let keys = counted(others.len() as u64, "key");
        let examples = others
            .iter()
            .take(3)
            .map(|pair| in_a_line(&pair.key))
            .collect::<Vec<_>>()
            .join(", ");
        let question = format!("{keys} with another value, such as {examples}. Replace?");
        if !args.overwrite && !agrees(&globals.with_profile(&question), to)? {
            writeln!(to.err, "{new} written, {same} already there")?;
            let message = format!("{keys} with another value were left: --overwrite replaces them");
            return Err(Failure::error(message));
        }
    }
    for pair in others {
        let options = PutOptions::new().lease(pair.lease);
        client.put(&pair.key, &pair.value, options).await?;
    }
    writeln!(
        to.err,
        "{new} written, {replaced} replaced, {same} already there"
    )?;
    Ok(())
}

/// Opens the file that the words name, or standard input.
fn input(words: &[OsString]) -> Result<Box<dyn BufRead>, Failure> {
    match words {
        [] => Ok(Box::new(std::io::stdin().lock())),
        [file] if file == "-" => Ok(Box::new(std::io::stdin().lock())),
        [file] => match File::open(file) {
            Ok(file) => Ok(Box::new(BufReader::new(file))),
            Err(error) => Err(Failure::error(format!(
                "{}: {error}",
                file.to_string_lossy()
            ))),
        },
        _ => Err(Failure::bad_args(
            "import needs one file, or standard input",
        )),
    }
}

/// Converts UTF-16, in which PowerShell saves the output of `export`. Other input is read line by line.
fn as_utf8(mut input: Box<dyn BufRead>) -> std::io::Result<Box<dyn BufRead>> {
    // UTF-8 never has these bytes.
    if !matches!(input.fill_buf()?, [0xfe | 0xff, ..]) {
        return Ok(input);
    }
    let mut bytes = Vec::new();
    input.read_to_end(&mut bytes)?;
    Ok(Box::new(Cursor::new(kvd_api::text_file::decode(bytes)?)))
}

/// Writes the pairs whose keys do not exist.
async fn write_new(client: &Client, input: Box<dyn BufRead>) -> Result<Tally, Failure> {
    let (mut leases, mut seen) = (HashMap::new(), HashSet::new());
    let (mut running, mut tally) = (Running::new(), Tally::default());
    let bar = progress::of_keys();
    for (number, line) in input.lines().enumerate() {
        let line = line.map_err(|error| invalid(number, &error.to_string()))?;
        // A byte order mark, as some editors write it, and empty lines are no data.
        let line = line.trim_start_matches('\u{feff}').trim();
        if line.is_empty() {
            continue;
        }
        let pair = pair(client, line, &mut leases)
            .await
            .map_err(|error| invalid(number, &error))?;
        // Two writes of a key must not overtake each other.
        let most = if seen.insert(pair.key.clone()) {
            AT_ONCE - 1
        } else {
            0
        };
        settle(&mut running, most, &mut tally).await?;
        running.spawn(write(client.clone(), pair));
        bar.inc(1);
    }
    settle(&mut running, 0, &mut tally).await?;
    Ok(tally)
}

/// Waits until at most this many requests are under way.
async fn settle(running: &mut Running, most: usize, tally: &mut Tally) -> Outcome {
    while running.len() > most {
        let written = running
            .join_next()
            .await
            .map(|done| done.map_err(|error| Failure::error(format!("a request ended: {error}"))));
        if let Some(written) = written.transpose()? {
            tally.add(written?);
        }
    }
    Ok(())
}

fn invalid(line: usize, why: &str) -> Failure {
    Failure::invalid_input(format!("line {}: {why}", line + 1))
}

/// Reads a line, and grants its lease if it is the first key with it.
async fn pair(
    client: &Client,
    line: &str,
    leases: &mut HashMap<String, i64>,
) -> Result<Pair, String> {
    let line: Line = serde_json::from_str(line).map_err(|error| error.to_string())?;
    let lease = match (line.lease, line.ttl) {
        (Some(name), Some(ttl)) => match leases.get(&name) {
            Some(lease) => *lease,
            None => {
                let id = i64::from_str_radix(&name, 16)
                    .map_err(|error| format!("lease {name:?}: {error}"))?;
                match client.lease_grant(ttl, id).await {
                    Ok(_) => {}
                    Err(error) if error.wire() == Some(WireError::LeaseAlreadyExists) => {}
                    Err(error) => return Err(error.to_string()),
                }
                leases.insert(name, id);
                id
            }
        },
        _ => 0,
    };
    Ok(Pair {
        key: line.key.bytes()?,
        value: line.value.bytes()?,
        lease,
    })
}

/// Writes a pair if its key does not exist.
async fn write(client: Client, pair: Pair) -> kvd_client::Result<Written> {
    let put = Op::put(&pair.key, &pair.value, PutOptions::new().lease(pair.lease));
    let txn = Txn::new()
        .when([Compare::create_revision(&pair.key).equal(0)])
        .and_then([put])
        .or_else([Op::get(&pair.key, GetOptions::new())]);
    let answer = client.txn(txn).await?;
    if answer.succeeded {
        return Ok(Written::New);
    }
    let there = match answer
        .responses
        .into_iter()
        .next()
        .and_then(|answer| answer.response)
    {
        Some(Response::ResponseRange(range)) => GetResponse::try_from(range)?.kvs.pop(),
        _ => None,
    };
    Ok(match there {
        Some(kv) if kv.value == pair.value => Written::Same,
        _ => Written::Other(pair),
    })
}
