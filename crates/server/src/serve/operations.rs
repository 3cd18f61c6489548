//! Counts the operations of a transaction before it is decoded.
//!
//! An operation that takes two bytes on the wire takes about a hundred times that in memory.

use kvd_api::error::WireError;
use kvd_member::limits;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};

/// Protobuf field number of `RequestOp.request_txn`.
const REQUEST_TXN: u32 = 4;
/// How deeply nested transactions are counted. The decoder rejects deeper ones anyway.
const DEPTH_MAX: usize = 64;

/// Returns the number of comparisons and operations in an encoded `TxnRequest`, nested ones included.
///
/// Differs from etcd, where only the size of a request limits their sum.
///
/// Fails with [`WireError::TooManyOps`] if one list exceeds `ops_max`, or the total exceeds
/// [`limits::TXN_OPS_FACTOR`] times that.
pub(super) fn count(message: &[u8], ops_max: usize) -> Result<usize, WireError> {
    let most = ops_max.saturating_mul(limits::TXN_OPS_FACTOR);
    let mut left = most;
    take(message, ops_max, DEPTH_MAX, &mut left).ok_or(WireError::TooManyOps)?;
    Ok(most - left)
}

/// Counts the operations and comparisons in the encoded `txn`, and subtracts them from `left`, the number
/// still allowed. Returns `None` if a limit is exceeded.
fn take(txn: &[u8], ops_max: usize, depth: usize, left: &mut usize) -> Option<()> {
    let mut lists = [ops_max; 3];
    for (number, content) in fields(txn).filter(|(number, _)| (1..=3).contains(number)) {
        let list = &mut lists[number as usize - 1];
        (*list, *left) = (list.checked_sub(1)?, left.checked_sub(1)?);
        if number > 1 && depth > 0 {
            for (_, nested) in fields(content).filter(|(number, _)| *number == REQUEST_TXN) {
                take(nested, ops_max, depth - 1, left)?;
            }
        }
    }
    Some(())
}

/// Iterates over a message's length-delimited fields. Stops at malformed input, which the decoder reports
/// later.
fn fields(mut message: &[u8]) -> impl Iterator<Item = (u32, &[u8])> {
    std::iter::from_fn(move || {
        while !message.is_empty() {
            let (number, kind) = decode_key(&mut message).ok()?;
            if kind != WireType::LengthDelimited {
                skip_field(kind, number, &mut message, DecodeContext::default()).ok()?;
                continue;
            }
            let length = usize::try_from(decode_varint(&mut message).ok()?).ok()?;
            return Some((number, message.split_off(..length)?));
        }
        None
    })
}

#[cfg(test)]
mod tests {
    use kvd_api::pb::etcdserverpb::request_op::Request;
    use kvd_api::pb::etcdserverpb::{RequestOp, TxnRequest};
    use prost::Message;

    use super::*;

    /// Makes transactions that are nested `depth` deep, with `width` operations each.
    fn tree(width: usize, depth: usize) -> TxnRequest {
        let request = (depth > 1).then(|| Request::RequestTxn(tree(width, depth - 1)));
        TxnRequest { success: vec![RequestOp { request }; width], ..TxnRequest::default() }
    }

    #[test]
    fn each_list_and_the_sum_of_all_have_a_limit() {
        let count = |width, depth| count(&tree(width, depth).encode_to_vec(), 8);
        assert_eq!(count(8, 1), Ok(8));
        assert_eq!(count(9, 1), Err(WireError::TooManyOps));
        assert_eq!(count(4, 5), Ok(1364));
        assert_eq!(count(4, 6), Err(WireError::TooManyOps));
    }
}
