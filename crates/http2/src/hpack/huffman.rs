//! Decodes Huffman-coded header strings (RFC 7541, appendix B).
//!
//! The code is canonical: codes of the same length are consecutive in the order of their symbols, and each
//! length continues where the previous one ended. The code lengths alone therefore define it.

use std::sync::LazyLock;

/// The symbols, grouped by the length of their code in bits. The last 30-bit code, EOS, is omitted because it
/// must not appear in a string.
const SYMBOLS_BY_LENGTH: [(u32, &[u8]); 21] = [
    (5, b"012aceiost"),
    (6, b" %-./3456789=A_bdfghlmnpru"),
    (7, b":BCDEFGHIJKLMNOPQRSTUVWYjkqvwxyz"),
    (8, b"&*,;XZ"),
    (10, b"!\"()?"),
    (11, b"'+|"),
    (12, b"#>"),
    (13, b"\0$@[]~"),
    (14, b"^}"),
    (15, b"<`{"),
    (19, b"\\\xc3\xd0"),
    (20, b"\x80\x82\x83\xa2\xb8\xc2\xe0\xe2"),
    (21, b"\x99\xa1\xa7\xac\xb0\xb1\xb3\xd1\xd8\xd9\xe3\xe5\xe6"),
    (22, b"\x81\x84\x85\x86\x88\x92\x9a\x9c\xa0\xa3\xa4\xa9\xaa\xad\xb2\xb5\xb9\xba\xbb\xbd\xbe\xc4\xc6\xe4\xe8\xe9"),
    (23, b"\x01\x87\x89\x8a\x8b\x8c\x8d\x8f\x93\x95\x96\x97\x98\x9b\x9d\x9e\xa5\xa6\xa8\xae\xaf\xb4\xb6\xb7\xbc\xbf\xc5\xe7\xef"),
    (24, b"\t\x8e\x90\x91\x94\x9f\xab\xce\xd7\xe1\xec\xed"),
    (25, b"\xc7\xcf\xea\xeb"),
    (26, b"\xc0\xc1\xc8\xc9\xca\xcd\xd2\xd5\xda\xdb\xee\xf0\xf2\xf3\xff"),
    (27, b"\xcb\xcc\xd3\xd4\xd6\xdd\xde\xdf\xf1\xf4\xf5\xf6\xf7\xf8\xfa\xfb\xfc\xfd\xfe"),
    (28, b"\x02\x03\x04\x05\x06\x07\x08\x0b\x0c\x0e\x0f\x10\x11\x12\x13\x14\x15\x17\x18\x19\x1a\x1b\x1c\x1d\x1e\x1f\x7f\xdc\xf9"),
    (30, b"\n\r\x16"),
];

/// Codes of up to this many bits are decoded with one table lookup. They cover nearly all header text.
const LOOKUP_BITS: u32 = 8;

/// The symbols whose codes have `length` bits. Their codes count up from `first`.
struct SameLengthCodes {
    length: u32,
    first: u64,
    symbols: &'static [u8],
}

struct DecodingTable {
    /// Maps the next 8 bits of input to a symbol and its code length. The length is 0 if the code is longer.
    short: [(u8, u32); 1 << LOOKUP_BITS],
    long: Vec<SameLengthCodes>,
}

static TABLE: LazyLock<DecodingTable> = LazyLock::new(|| {
    let mut table = DecodingTable { short: [(0, 0); 1 << LOOKUP_BITS], long: Vec::new() };
    let mut next = 0_u64;
    let mut previous_length = 0;
    for (length, symbols) in SYMBOLS_BY_LENGTH {
        next <<= length - previous_length;
        previous_length = length;
        if length > LOOKUP_BITS {
            table.long.push(SameLengthCodes { length, first: next, symbols });
        } else {
            let entries_per_code = 1 << (LOOKUP_BITS - length);
            let entries = table.short.iter_mut().skip(next as usize * entries_per_code);
            let repeated = symbols.iter().flat_map(|it| std::iter::repeat_n(*it, entries_per_code));
            for (entry, symbol) in entries.zip(repeated) {
                *entry = (symbol, length);
            }
        }
        next += symbols.len() as u64;
    }
    table
});

/// Decodes a string. Returns `None` if it is malformed.
pub(super) fn decode(mut encoded: &[u8]) -> Option<Vec<u8>> {
    let table = &*TABLE;
    let mut text = Vec::with_capacity(encoded.len() * 8 / 5 + 1);
    // `bits` buffers the input. Its lowest `bit_count` bits have been read but not decoded.
    let mut bits = 0_u64;
    let mut bit_count = 0_u32;
    loop {
        while bit_count <= 56
            && let Some((byte, rest)) = encoded.split_first()
        {
            bits = bits << 8 | u64::from(*byte);
            bit_count += 8;
            encoded = rest;
        }
        let next = match bit_count.checked_sub(LOOKUP_BITS) {
            Some(rest) => bits >> rest,
            // Fewer than 8 bits remain, so pad them with ones.
            None => !(!bits << (LOOKUP_BITS - bit_count)),
        };
        let (symbol, length) = table.short[(next & 0xff) as usize];
        if length > 0 && length <= bit_count {
            text.push(symbol);
            bit_count -= length;
            continue;
        }
        if bit_count < LOOKUP_BITS {
            let ones = (1 << bit_count) - 1;
            return (bits & ones == ones).then_some(text);
        }
        let decoded = table.long.iter().find_map(|codes| {
            let rest = bit_count.checked_sub(codes.length)?;
            let next = bits >> rest & ((1 << codes.length) - 1);
            let index = next.checked_sub(codes.first)?;
            Some((*codes.symbols.get(index as usize)?, rest))
        });
        let (symbol, rest) = decoded?;
        text.push(symbol);
        bit_count = rest;
    }
}
