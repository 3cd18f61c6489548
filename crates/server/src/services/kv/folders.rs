//! Reads keys as a hierarchy: counts them by folder, and lists one level.
//!
//! Both are linearizable, and require permission to read the whole range. Listing a level skips each folder
//! after its first key, so it costs one index lookup per result. The listing runs twice: once to measure the
//! response, and once to collect it.

use bytes::Bytes;
use futures_util::stream;
use kvd_api::folders::{FolderQuery, Folders, SEPARATOR_BYTES_MAX, prefix_end, prefix_range};
use kvd_api::pb::etcdserverpb::RangeRequest;
use kvd_api::pb::kvdpb::{CountFoldersRequest, ListLevelRequest};
use kvd_api::pb::mvccpb::KeyValue;
use kvd_api::wire::RangeResponse;
use kvd_member::admission::budget::Purpose;
use kvd_member::limits;
use kvd_member::replica::off_thread::{read_off_thread, run_long_read};
use kvd_mvcc::{Pin, RangeOptions};
use kvd_state::apply::v2;
use kvd_state::auth::PermittedRead;
use prost::Message;

use super::{as_txn, hide_v2, prepare_read};
use crate::error::{Error, Result};
use crate::services::call::Call;
use crate::services::responses::long::{Payload, Pieces};
use crate::services::responses::reads;

/// Maximum number of folders in a CountFolders response.
const FOLDERS_MAX: u32 = 10_000;

pub(crate) async fn count(call: Call, request: CountFoldersRequest) -> Result<Payload<Folders>> {
    let (range, reading) = begin_read(&call, &request.prefix, &request.from).await?;
    let counts_v2 =
        range.key == "\0" && range.range_end == v2::PREFIX && request.containing.is_empty();
    let query = FolderQuery {
        key: range.key,
        range_end: range.range_end,
        revision: request.revision,
        skip: request.prefix.len(),
        depth: request.depth as usize,
        containing: request.containing,
        folders_max: request.limit.unwrap_or(FOLDERS_MAX).clamp(1, FOLDERS_MAX) as usize,
    };
    let folders = read_off_thread(&call.member.store, call.client(), move |store| {
        let mut folders = store.folders(&query)?;
        if counts_v2 {
            // The prefix ends in its only slash, so all its keys are in one folder.
            let hidden = store.folders(&FolderQuery {
                key: Bytes::from_static(v2::PREFIX),
                range_end: prefix_end(v2::PREFIX),
                depth: 1,
                ..query.clone()
            })?;
            folders.v2_bytes = hidden.folders.iter().map(|folder| folder.history_bytes).sum();
        }
        Ok(folders)
    })
    .await?;
    reading.finish(&call.member.auth)?;
    let length = folders.encoded_len() as u64;
    let answer = reads::keep(&call, folders)?;
    call.prepay(length).await?;
    Ok(answer)
}

/// Lists the keys and folders directly below a prefix, like one level of a directory tree.
pub(crate) async fn list_level(
    call: Call,
    request: ListLevelRequest,
) -> Result<Payload<RangeResponse>> {
    if !(1..=SEPARATOR_BYTES_MAX).contains(&request.separator.len()) {
        return Err(Error::Invalid(format!(
            "the separator has {} bytes: give 1 to {SEPARATOR_BYTES_MAX} bytes, such as /",
            request.separator.len()
        )));
    }
    let member = &call.member;
    let client = call.client();
    let (range, reading) = begin_read(&call, &request.prefix, &request.from).await?;
    let level = Level { pin: member.store.pin(request.revision)?, range, request };
    reading.finish(&member.auth)?;
    let mut response = RangeResponse {
        header: Some(member.header(level.pin.revision())),
        ..RangeResponse::default()
    };
    let (length, pairs, level) =
        run_long_read(client, limits::INLINE_RANGE_BYTES as u64, move || {
            let mut length = 0;
            let mut pairs = 0;
            level.walk(|pair| {
                length += pair.encoded_len() as u64;
                pairs += 1;
            })?;
            Ok((length, pairs, level))
        })
        .await?;
    call.prepay(length).await?;
    let memory = (length + pairs * limits::LONG_RESPONSE_KEY_BYTES) * limits::JSON_RESPONSE_FACTOR;
    let kind = Purpose::WholeList.or_page(memory);
    let reservation = member.budget.reserve_if_possible(client, kind, memory).await?;
    let encoded = run_long_read(client, length, move || {
        response.more = level.walk(|pair| response.kvs.push(pair.encode_to_vec().into()))?;
        Ok(Bytes::from(response.encode_to_vec()))
    })
    .await?;
    let length = encoded.len() as u64;
    let pieces = encoded.chunks(limits::PIECE_BYTES);
    let pieces = Vec::from_iter(pieces.map(|piece| Ok(encoded.slice_ref(piece))));
    let pieces = Pieces::new(length, stream::iter(pieces), Some(reservation))?;
    Ok(Payload::Long(pieces))
}

/// Prepares a linearizable read of the keys with `prefix`, starting at the key `from`, and checks the
/// caller's permission. Returns their range.
async fn begin_read(
    call: &Call,
    prefix: &Bytes,
    from: &Bytes,
) -> Result<(RangeRequest, PermittedRead)> {
    let member = &call.member;
    let (key, range_end) = prefix_range(prefix, from);
    let mut range = RangeRequest { key, range_end, ..RangeRequest::default() };
    prepare_read(call, false, || as_txn(&range)).await?;
    let reading = member.auth.reading(call.current_caller()?, |view, caller| {
        view.read(caller, &range.key, &range.range_end)
    })?;
    hide_v2(&member.config, &mut range);
    Ok((range, reading))
}

/// A listing of the keys and folders directly below a prefix, like one directory, at the revision of `pin`.
struct Level {
    pin: Pin,
    range: RangeRequest,
    request: ListLevelRequest,
}

impl Level {
    /// Passes the keys and folders to `visit` in order. Returns true if the limit has cut some off.
    fn walk(&self, mut visit: impl FnMut(&KeyValue)) -> Result<bool> {
        let Level { pin, range, request } = self;
        let separator = &request.separator;
        let skip = request.prefix.len();
        let mut from = range.key.clone();
        let mut count = 0;
        while let Some(pair) = first_pair(pin, &from, &range.range_end)? {
            if request.limit > 0 && count == request.limit {
                return Ok(true);
            }
            count += 1;
            let mut candidates = pair.key.windows(separator.len()).skip(skip);
            let Some(position) = candidates.position(|candidate| candidate == separator) else {
                visit(&pair);
                from = [&pair.key[..], b"\0"].concat().into();
                continue;
            };
            let folder = KeyValue {
                key: pair.key.slice(..skip + position + separator.len()),
                ..KeyValue::default()
            };
            visit(&folder);
            from = prefix_end(&folder.key);
            if from == "\0" {
                // No key can follow this folder.
                break;
            }
        }
        Ok(false)
    }
}

fn first_pair(pin: &Pin, from: &[u8], end: &[u8]) -> Result<Option<KeyValue>> {
    let options =
        RangeOptions { limit: 1, count_max: 1, keys_only: true, ..RangeOptions::default() };
    let pair = pin.range(from, end, &options)?.kvs.pop().map(KeyValue::decode);
    pair.transpose()
        .map_err(|error| Error::Internal(format!("cannot decode a stored key-value pair: {error}")))
}
