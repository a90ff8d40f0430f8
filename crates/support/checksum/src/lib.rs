//! Computes the CRC32C checksums of payloads, and combines checksums without reading the bytes again.
//!
//! The crate provides [`of_payload`], [`join`] and [`Shift`]. It must not depend on what the bytes mean. The tests in
//! this file compare it with the crate `crc32c`.
//!
//! `crc(a ++ b) = crc(a) * x^(8 * len(b)) + crc(b)` in the field of the polynomial. The factor depends only on the
//! length of `b`, so one [`Shift`] serves all checksums that end in the same payload. It costs one multiplication for
//! each byte of the number `len(b)`. By comparison, `crc32c::crc32c_combine` takes 7 µs for 1 KB, which is more than
//! the pass over the bytes that it saves.

/// The reflected polynomial of CRC32C (Castagnoli).
const POLYNOMIAL: u32 = 0x82f6_3b78;

/// `x^0` in reflected form.
const ONE: u32 = 1 << 31;

/// `POWERS[k][n]` is `x^(8 * n * 256^k)`, the factor for a length whose byte `k` is `n`.
static POWERS: [[u32; 256]; 8] = powers();

/// `SHORT_POWERS[n]` is `x^(8 * n)`, so that the length of a typical message needs no multiplication.
static SHORT_POWERS: [u32; 4096] = short_powers();

/// `OVERFLOWS[k][n]` is `x^32` times the polynomial whose byte `k` is `n`.
static OVERFLOWS: [[u32; 256]; 4] = overflows();

/// The factor that advances a checksum over a given number of further bytes.
#[derive(Clone, Copy, Debug)]
pub struct Shift {
    factor: u32,
}

impl Shift {
    /// Computes the shift over `len` bytes.
    pub fn past(len: usize) -> Shift {
        if let Some(&factor) = SHORT_POWERS.get(len) {
            return Shift { factor };
        }
        let bytes = len.to_le_bytes().into_iter().zip(&POWERS).filter(|(byte, _)| *byte != 0);
        Shift { factor: bytes.map(|(byte, powers)| powers[usize::from(byte)]).reduce(multiply).unwrap_or(ONE) }
    }

    /// Returns the CRC32C of `a ++ b`, where `b` has the length that this shift was computed for.
    pub fn join(self, crc_of_a: u32, crc_of_b: u32) -> u32 {
        multiply(self.factor, crc_of_a) ^ crc_of_b
    }
}

/// The CRC32C of bytes that may be as long as a message. With vector instructions, this is two to four times as fast
/// as `crc32c::crc32c` from 10 KB on.
#[inline]
pub fn of_payload(bytes: &[u8]) -> u32 {
    crc_fast::crc32_iscsi(bytes)
}

/// The CRC32C of `a ++ b` from the checksums of both and the length of `b`.
pub fn join(crc_of_a: u32, crc_of_b: u32, len_of_b: usize) -> u32 {
    Shift::past(len_of_b).join(crc_of_a, crc_of_b)
}

/// The product of two polynomials modulo [`POLYNOMIAL`], all reflected: bit 31 is `x^0`.
fn multiply(a: u32, b: u32) -> u32 {
    // Integers that use only every fourth bit multiply like polynomials: at most eight ones are summed in one position,
    // and their carries fit into the unused bits.
    let part = |number: u64, which: usize| number & (0x1111_1111_1111_1111 << (which % 4));
    let mut product = 0;
    for wanted in 0..4 {
        let sum = (0..4).fold(0, |sum, which| sum ^ (part(a.into(), which) * part(b.into(), wanted + 4 - which)));
        product |= part(sum, wanted);
    }
    // Bit 62 is `x^0`.
    let (low_powers, high_powers) = ((product >> 31) as u32, (product << 1) as u32);
    high_powers
        .to_le_bytes()
        .into_iter()
        .zip(&OVERFLOWS)
        .fold(low_powers, |sum, (byte, of)| sum ^ of[usize::from(byte)])
}

/// Like [`multiply`], but bit by bit, for building the tables at compile time.
const fn multiply_by_bits(a: u32, mut b: u32) -> u32 {
    let mut product = 0;
    let mut bit = 0;
    while bit < 32 {
        product ^= b & ((a << bit) as i32 >> 31) as u32;
        b = (b >> 1) ^ (POLYNOMIAL & (b & 1).wrapping_neg());
        bit += 1;
    }
    product
}

const fn powers() -> [[u32; 256]; 8] {
    let mut powers = [[ONE; 256]; 8];
    let mut step = ONE >> 8; // x^8: one byte
    let mut at = 1;
    while at < 8 * 256 {
        match (at / 256, at % 256) {
            (k, 0) => step = multiply_by_bits(powers[k - 1][255], step),
            (k, n) => powers[k][n] = multiply_by_bits(powers[k][n - 1], step),
        }
        at += 1;
    }
    powers
}

const fn short_powers() -> [u32; 4096] {
    let mut powers = [ONE; 4096];
    let mut len = 1;
    while len < powers.len() {
        powers[len] = multiply_by_bits(powers[len - 1], ONE >> 8);
        len += 1;
    }
    powers
}

const fn overflows() -> [[u32; 256]; 4] {
    let mut overflows = [[0; 256]; 4];
    let mut at = 0;
    while at < 4 * 256 {
        let (k, n) = (at / 256, at % 256);
        // The polynomial without its highest term is `x^32`.
        overflows[k][n] = multiply_by_bits((n as u32) << (8 * k), POLYNOMIAL);
        at += 1;
    }
    overflows
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    #[test]
    fn multiplying_all_ones_does_not_overflow_the_carries() {
        assert_eq!(super::multiply(u32::MAX, u32::MAX), super::multiply_by_bits(u32::MAX, u32::MAX));
    }

    #[test]
    fn payload_checksums_are_crc32c_at_every_length_and_alignment() {
        let bytes: Vec<u8> = (0..70_000_u32).map(|index| (index.wrapping_mul(2_654_435_761) >> 24) as u8).collect();
        for len in (0..2100).chain([4096, 10_500, 65_537]) {
            let payload = &bytes[len % 67..][..len];
            assert_eq!(super::of_payload(payload), crc32c::crc32c(payload), "{len} bytes");
        }
    }

    #[test]
    fn joining_works_across_the_end_of_the_short_table() {
        let mut whole = 7;
        for len in 1..4200 {
            whole = crc32c::crc32c_append(whole, &[1]);
            assert_eq!(super::join(7, crc32c::crc32c(&[1; 4200][..len]), len), whole, "{len} bytes");
        }
    }

    proptest! {
        #[test]
        fn joined_checksums_are_checksums(a: Vec<u8>, b: Vec<u8>) {
            let whole = crc32c::crc32c_append(crc32c::crc32c(&a), &b);
            prop_assert_eq!(super::join(crc32c::crc32c(&a), crc32c::crc32c(&b), b.len()), whole);
        }

        #[test]
        fn joining_works_for_any_length(crc_a: u32, crc_b: u32, len in 0usize..1 << 40) {
            let expected = crc32c::crc32c_combine(crc_a, crc_b, len);
            prop_assert_eq!(super::join(crc_a, crc_b, len), expected);
        }
    }
}
