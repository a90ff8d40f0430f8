//! What the tests of the parsers share.

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

pub(crate) fn hex(text: &str) -> Vec<u8> {
    let digits: Vec<u8> = text.chars().filter_map(|digit| digit.to_digit(16)).map(|digit| digit as u8).collect();
    digits.chunks(2).map(|pair| pair[0] << 4 | pair[1]).collect()
}

/// Calls `parse` with every prefix of `valid`, and with seeded mutations of it. It must not panic.
pub(crate) fn mutate(valid: &[u8], mut parse: impl FnMut(&[u8])) {
    (0..valid.len()).for_each(|length| parse(&valid[..length]));
    let mut random = SmallRng::seed_from_u64(33);
    for _ in 0..if valid.is_empty() { 0 } else { 300 } {
        let mut bytes = valid.to_vec();
        for _ in 0..random.random_range(1..4) {
            let other = valid[random.random_range(0..valid.len())];
            bytes[random.random_range(0..valid.len())] = [random.random(), other, 0, 255][random.random_range(0..4)];
        }
        parse(&bytes);
    }
}
