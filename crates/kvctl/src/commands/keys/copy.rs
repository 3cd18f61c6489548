//! cp and mv: copy or move a key, or all keys of a folder.
//!
//! Up to [`BATCH_KEYS_MAX`] keys are handled in one transaction, so other clients see all of the change or
//! none. A larger folder takes several transactions, and `mv` deletes the old keys at the end.

use kvd_base::amounts::counted;
use kvd_client::pb::response_op::Response;
use kvd_client::{
    Client, Compare, DeleteOptions, GetOptions, KeyValue, Op, PutOptions, Txn, prefix_end,
};

use super::pages::KeyPager;
use crate::args::{CopyArgs, Globals};
use crate::commands::output::{excerpt, print_key_summary, trailing_slash_hint};
use crate::commands::past::plan::command_line;
use crate::commands::past::receipt::Receipt;
use crate::commands::past::write_gate::WriteGate;
use crate::commands::progress;
use crate::commands::{Session, bytes};
use crate::failure::{Failure, Outcome, is_unanswered};
use crate::print::Streams;

/// Maximum number of keys per transaction. Each key needs one comparison, servers allow 128 by default, and
/// two are reserved for checking the source and destination prefixes.
pub(crate) const BATCH_KEYS_MAX: usize = 126;
/// A batch is complete once its values total this many bytes.
pub(crate) const BATCH_BYTES_MAX: usize = 512 << 10;
const RESUME_ADVICE: &str = "To finish, run it again with --overwrite.\n";

/// Copies or moves keys.
pub(crate) async fn copy(
    globals: &Globals,
    args: &CopyArgs,
    is_move: bool,
    to: &mut Streams<'_>,
) -> Outcome {
    let name = if is_move { "mv" } else { "cp" };
    let [from, into] = &args.words[..] else {
        let message = format!("{name} requires two keys, or two folders (names that end with /)");
        return Err(Failure::bad_args(message));
    };
    let (from, into) =
        resolve_source_and_destination(bytes(from), bytes(into)).map_err(Failure::bad_args)?;
    let session = Session::open(globals, to).await?;
    let client = &session.client;
    let (pairs, revision) =
        progress::with_spinner("reading the keys", read_source_pairs(client, &from)).await?;
    if pairs.is_empty() {
        let missing = Failure::error(format!("{} does not exist", excerpt(&from)));
        return Err(missing.with_details(trailing_slash_hint(client, &from).await));
    }
    let batches = split_into_batches(&pairs);
    let mut unleased = Vec::new();
    let words = if is_move { vec![from.clone(), into.clone()] } else { vec![into.clone()] };
    let span = if is_folder(&from) { "" } else { " --exact" };
    let receipt = Receipt::new(globals);
    let gate = WriteGate::open({
        let receipt = receipt.clone();
        let words = words.clone();
        async move || receipt.print(&words, span, true)
    })
    .await?;
    let job = CopyJob {
        from: &from,
        into: &into,
        revision,
        is_move,
        overwrite: args.overwrite,
        gate,
        receipt: &receipt,
    };
    let writing = async {
        job.copy_batches(client, &batches, &mut unleased).await?;
        if is_move && batches.len() > 1 {
            job.delete_sources(client, &batches, &globals.connection_flags).await?;
        }
        Outcome::Ok(())
    };
    let outcome = progress::with_spinner("writing the keys", writing).await;
    let summary = print_key_summary(to, &unleased, "had a lease, and will no longer expire");
    receipt.print(&words, span, outcome.as_ref().is_err_and(|failure| failure.is_write));
    outcome.map_err(|failure| receipt.adapt_advice(failure)).and(summary)?;
    let keys = counted(pairs.len() as u64, "key");
    let done = if is_move { "moved" } else { "copied" };
    let how = match batches.len() {
        1 => String::new(),
        batches => format!(" in {batches} transactions"),
    };
    Ok(writeln!(to.out, "{done} {keys}{how}")?)
}

/// Returns the source and the destination. A key that is copied into a folder keeps its last path segment.
fn resolve_source_and_destination(
    from: Vec<u8>,
    mut into: Vec<u8>,
) -> Result<(Vec<u8>, Vec<u8>), String> {
    if is_folder(&from) && !is_folder(&into) {
        return Err("the source is a folder, so the destination must also end with /".to_owned());
    }
    if !is_folder(&from) && is_folder(&into) {
        let end = from.rsplit(|byte| *byte == b'/').next();
        into.extend(end.unwrap_or_default());
    }
    if from == into || is_folder(&from) && (into.starts_with(&from) || from.starts_with(&into)) {
        return Err("the source and the destination overlap".to_owned());
    }
    Ok((from, into))
}

fn is_folder(name: &[u8]) -> bool {
    name.ends_with(b"/")
}

/// Reads the key `from`, or all keys under it if it ends with `/`. Also returns the revision of the read.
async fn read_source_pairs(client: &Client, from: &[u8]) -> Result<(Vec<KeyValue>, i64), Failure> {
    if !is_folder(from) {
        let response = client.get(from, GetOptions::new()).await?;
        let revision = response.header.map_or(0, |header| header.revision);
        return Ok((response.kvs, revision));
    }
    let mut pages = KeyPager::new(client, from, 0);
    Ok((pages.collect(|_| true).await?, pages.revision))
}

/// Splits the pairs into one batch per transaction.
fn split_into_batches(pairs: &[KeyValue]) -> Vec<&[KeyValue]> {
    let mut batches = Vec::new();
    let mut first = 0;
    let mut bytes = 0;
    for (position, pair) in pairs.iter().enumerate() {
        bytes += pair.value.len();
        let is_last = position + 1 == pairs.len();
        if is_last || position + 1 - first == BATCH_KEYS_MAX || bytes >= BATCH_BYTES_MAX {
            batches.push(&pairs[first..=position]);
            (first, bytes) = (position + 1, 0);
        }
    }
    batches
}

/// The keys to copy or move.
struct CopyJob<'j> {
    from: &'j [u8],
    into: &'j [u8],
    /// The revision at which the keys were read.
    revision: i64,
    is_move: bool,
    overwrite: bool,
    gate: WriteGate,
    receipt: &'j Receipt,
}

impl CopyJob<'_> {
    /// Copies the batches, or moves the only one. Adds to `unleased` each destination key that lost its lease
    /// by being overwritten.
    async fn copy_batches(
        &self,
        client: &Client,
        batches: &[&[KeyValue]],
        unleased: &mut Vec<Vec<u8>>,
    ) -> Outcome {
        let is_single_batch = batches.len() == 1;
        for (number, batch) in batches.iter().enumerate() {
            let _write = self.gate.enter().await;
            let txn = self.build_copy_txn(batch, is_single_batch, number == 0);
            let response = client.txn(txn).await.map_err(|error| {
                let failure = Failure::of_write(error);
                if is_single_batch || (number == 0 && !failure.is_unanswered) {
                    return failure;
                }
                if number == 0 {
                    // Only this batch's answer would have shown that the destination was free.
                    return failure.append_details(
                        "The command stopped half-way: some keys may have been copied, and no source key was \
                         deleted. Check the destination's keys before you run it again.\n",
                    );
                }
                failure.append_details(&format!(
                    "The command stopped half-way: {} keys were copied, and no source key was deleted. \
                     {RESUME_ADVICE}",
                    describe_progress(batches, number)
                ))
            })?;
            for (pair, response) in batch.iter().zip(response.responses) {
                if let (0, Some(Response::ResponsePut(put))) = (pair.lease, response.response) {
                    unleased
                        .extend(put.prev_kv.filter(|kv| kv.lease != 0).map(|kv| kv.key.to_vec()));
                }
            }
            if !response.succeeded {
                let done = match number {
                    0 => "nothing was written".to_owned(),
                    _ => format!("{number} of {} batches were copied", batches.len()),
                };
                let message = format!(
                    "{} already exists, or another client changed a key: {done}",
                    excerpt(self.into)
                );
                let hint = "Use --overwrite to replace existing keys.\n";
                return Err(Failure::error(message).with_details(hint));
            }
            let has_leases = !unleased.is_empty() || batch.iter().any(|pair| pair.lease != 0);
            self.receipt.record(response.header, has_leases);
        }
        Ok(())
    }

    /// Deletes the sources after all batches are copied. `flags` are added to the suggested commands.
    async fn delete_sources(
        &self,
        client: &Client,
        batches: &[&[KeyValue]],
        flags: &str,
    ) -> Outcome {
        // An unanswered deletion may be applied after an undo has removed the copies.
        let way_back = format!(
            "There is no safe undo, because a deletion of source keys got no answer. All keys were copied.\n\
             To finish the move, if source keys are left: {}\n\
             To move back afterwards, including the keys that the destination had before: {}",
            command_line("mv", &[self.from, self.into], &format!(" --overwrite{flags}")),
            command_line("mv", &[self.into, self.from], flags)
        );
        for (number, batch) in batches.iter().enumerate() {
            let _write = self.gate.enter().await;
            self.receipt.set_substitute(Some(way_back.clone()));
            let result = client.txn(CopyJob::build_delete_txn(batch)).await;
            if let Ok(response) = &result
                && response.succeeded
            {
                self.receipt.record(response.header, false);
            }
            if !result.as_ref().is_err_and(is_unanswered) {
                self.receipt.set_substitute(None);
            }
            let response = result.map_err(|error| {
                Failure::of_write(error).append_details(&format!(
                    "The command stopped half-way: all keys were copied, and {} source keys were deleted. \
                     {RESUME_ADVICE}",
                    describe_progress(batches, number)
                ))
            })?;
            if !response.succeeded {
                let message = "another client changed a key: all keys were copied, but some \
                    source keys were not deleted";
                return Err(Failure::error(message));
            }
        }
        Ok(())
    }

    /// Returns the transaction that copies one batch. For a move with only one batch, it also deletes the old
    /// keys.
    fn build_copy_txn(&self, batch: &[KeyValue], is_single_batch: bool, is_first: bool) -> Txn {
        let mut conditions = keys_unchanged_conditions(batch);
        if !self.overwrite && is_first {
            let mut is_free = Compare::create_revision(self.into).equal(0);
            if is_folder(self.into) {
                is_free = is_free.range_end(prefix_end(self.into));
            }
            conditions.push(is_free);
        }
        let puts = batch.iter().map(|pair| {
            let key = [self.into, &pair.key[self.from.len()..]].concat();
            Op::put(key, &pair.value, PutOptions::new().lease(pair.lease).prev_kv())
        });
        let mut operations: Vec<Op> = puts.collect();
        if self.is_move && is_single_batch {
            let mut all = DeleteOptions::new();
            if is_folder(self.from) {
                all = all.prefix();
                // Abort if any key under the source prefix was written after our read, because the prefix
                // delete would remove it without a copy.
                let is_old = Compare::mod_revision(self.from).less(self.revision + 1);
                conditions.push(is_old.range_end(prefix_end(self.from)));
            }
            operations.push(Op::delete(self.from, all));
        }
        Txn::new().when(conditions).and_then(operations)
    }

    /// Returns the transaction that deletes the source keys of a batch.
    fn build_delete_txn(batch: &[KeyValue]) -> Txn {
        let deletions = batch.iter().map(|pair| Op::delete(&pair.key, DeleteOptions::new()));
        Txn::new().when(keys_unchanged_conditions(batch)).and_then(deletions)
    }
}

/// Returns a text such as `at least 126 of 300`, for the keys in the first `confirmed` batches.
fn describe_progress(batches: &[&[KeyValue]], confirmed: usize) -> String {
    let sizes = batches.iter().map(|batch| batch.len());
    format!("at least {} of {}", sizes.clone().take(confirmed).sum::<usize>(), sizes.sum::<usize>())
}

fn keys_unchanged_conditions(batch: &[KeyValue]) -> Vec<Compare> {
    batch.iter().map(|pair| Compare::mod_revision(&pair.key).equal(pair.mod_revision)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_two_keys_or_two_folders() {
        let named = |from: &str, into: &str| {
            let names = resolve_source_and_destination(from.into(), into.into());
            names.map(|(_, into)| String::from_utf8_lossy(&into).into_owned())
        };
        assert_eq!(named("app/a", "app/b").as_deref(), Ok("app/b"));
        assert_eq!(named("app/a", "old/").as_deref(), Ok("old/a"));
        assert_eq!(named("app/", "old/").as_deref(), Ok("old/"));
        for (from, into) in [("app/", "old"), ("app/", "app/old/"), ("a", "a"), ("a/b/", "a/")] {
            assert!(named(from, into).is_err(), "{from} {into}");
        }
    }
}
