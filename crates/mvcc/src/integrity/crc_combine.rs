//! Extends a CRC-32C by bytes of which only the length and their own CRC are known.
//!
//! A CRC is the remainder of a polynomial over GF(2). Appending `n` bytes multiplies the earlier polynomial
//! by x^(8n) and adds that of the new bytes. Bit 31 of a number is the coefficient of x^0. The crate `crc32c`
//! can combine too, but it builds matrices at each call, which takes as long as reading a record.

use std::sync::LazyLock;

/// The polynomial of CRC-32C, without x^32.
const POLYNOMIAL: u32 = 0x82f6_3b78;
const ONE: u32 = 1 << 31;
/// To skip `n` bytes in a CRC, `n` is split into six digits of this many bits, each with a lookup table.
const DIGIT_BITS: u32 = 11;

/// Precomputed factors that advance a CRC past `n` bytes: `POWERS[i][digit]` is x^(8n) modulo the CRC
/// polynomial, where `n = digit << (i * DIGIT_BITS)`.
static POWERS: LazyLock<Vec<Vec<u32>>> = LazyLock::new(|| {
    let mut unit = ONE >> 8;
    let mut positions = Vec::new();
    for _ in 0..u64::BITS.div_ceil(DIGIT_BITS) {
        let powers = std::iter::successors(Some(ONE), |power| Some(multiply(*power, unit)));
        let powers: Vec<u32> = powers.take((1 << DIGIT_BITS) + 1).collect();
        unit = powers[1 << DIGIT_BITS];
        positions.push(powers);
    }
    positions
});

/// Returns the CRC of two byte strings concatenated, given their CRCs and the `length` of the second.
pub(crate) fn combine(first: u32, second: u32, length: u64) -> u32 {
    let mut shifted = first;
    let mut rest = length;
    for powers in POWERS.iter() {
        if rest == 0 {
            break;
        }
        let digit = rest % (1 << DIGIT_BITS);
        if digit != 0 {
            shifted = multiply(shifted, powers[digit as usize]);
        }
        rest >>= DIGIT_BITS;
    }
    shifted ^ second
}

fn multiply(left: u32, mut right: u32) -> u32 {
    let mut product = 0;
    for bit in (0..u32::BITS).rev() {
        product ^= right & (left >> bit & 1).wrapping_neg();
        right = right >> 1 ^ POLYNOMIAL & (right & 1).wrapping_neg();
    }
    product
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_combined_crc_is_that_of_all_bytes() {
        let bytes: Vec<u8> = (0..5_000_000_u32).map(|it| (it % 251) as u8).collect();
        for length in [0, 1, 17, 2047, 2048, 2049, 1 << 22, 4_999_990] {
            let (first, second) = bytes[..10 + length].split_at(10);
            let first = crc32c::crc32c(first);
            let second = crc32c::crc32c(second);
            let whole = crc32c::crc32c(&bytes[..10 + length]);
            assert_eq!(super::combine(first, second, length as u64), whole);
        }
    }
}
