//! Reads the CBOR that an API server writes (RFC 8949): definite lengths, and texts as byte strings.

use std::collections::BTreeMap;

use serde_yaml_ng::Value;

use crate::decode::text;

/// The tag with which a stored object begins.
pub(super) const MAGIC: &[u8] = b"\xd9\xd9\xf7";
/// The same limit as that for JSON.
const DEPTH_MAX: usize = 128;

/// Takes one item from `input`. Returns `None` if it is malformed.
pub(super) fn read(input: &mut &[u8], depth: usize) -> Option<Value> {
    if depth > DEPTH_MAX {
        return None;
    }
    let head = *input.split_off_first()?;
    let info = head & 0x1f;
    let argument = match info {
        ..24 => u64::from(info),
        24..28 => {
            let bytes = input.split_off(..1_usize << (info - 24))?;
            bytes.iter().fold(0, |number, byte| number << 8 | u64::from(*byte))
        }
        _ => return None,
    };
    Some(match (head >> 5, info) {
        (0, _) => argument.into(),
        (1, _) => (-1 - i64::try_from(argument).ok()?).into(),
        (2 | 3, _) => text(input.split_off(..usize::try_from(argument).ok()?)?),
        (4, _) => {
            Value::Sequence((0..argument).map(|_| read(input, depth + 1)).collect::<Option<_>>()?)
        }
        (5, _) => {
            let pairs = (0..argument).map(|_| {
                let key = read(input, depth + 1)?.as_str()?.to_owned();
                Some((key, read(input, depth + 1)?))
            });
            // CBOR orders keys by their length, and kubectl by name.
            let sorted: BTreeMap<String, Value> = pairs.collect::<Option<_>>()?;
            Value::Mapping(sorted.into_iter().map(|(key, value)| (key.into(), value)).collect())
        }
        (6, _) => read(input, depth + 1)?,
        (_, 20 | 21) => (info == 21).into(),
        (_, 22) => Value::Null,
        (_, 25) => half(argument as u16).into(),
        (_, 26) => f64::from(f32::from_bits(argument as u32)).into(),
        (_, 27) => f64::from_bits(argument).into(),
        _ => return None,
    })
}

/// Converts a finite float of 16 bits.
fn half(bits: u16) -> f64 {
    let fraction = f64::from(bits & 0x3ff);
    let magnitude = match i32::from(bits >> 10 & 0x1f) {
        0 => fraction * 2_f64.powi(-24),
        exponent => (fraction + 1024.0) * 2_f64.powi(exponent - 25),
    };
    if bits >> 15 == 0 { magnitude } else { -magnitude }
}
