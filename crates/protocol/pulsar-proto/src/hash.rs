//! The key hashes that clients and brokers must agree on to map keys to consumers, partitions and bundles.

/// Computes Murmur3 (x86, 32 bit, seed 0) with the top bit cleared. It selects the Key_Shared consumer and, in the C++,
/// Go and Python clients, the partition.
pub fn murmur3(key: &[u8]) -> u32 {
    murmur3_with_sign(key) & 0x7fff_ffff
}

/// Computes all 32 bits of Murmur3. In a scalable topic, the upper half selects the segment and the lower its entry bucket.
#[inline(always)]
pub fn murmur3_with_sign(key: &[u8]) -> u32 {
    const C1: u32 = 0xcc9e_2d51;
    const C2: u32 = 0x1b87_3593;
    let mix = |k: u32| k.wrapping_mul(C1).rotate_left(15).wrapping_mul(C2);
    let (blocks, tail) = key.as_chunks::<4>();
    let mut hash = 0u32;
    for block in blocks {
        hash ^= mix(u32::from_le_bytes(*block));
        hash = hash.rotate_left(13).wrapping_mul(5).wrapping_add(0xe654_6b64);
    }
    let last = tail.iter().rev().fold(0u32, |k, byte| k << 8 | u32::from(*byte));
    hash ^= mix(last);
    hash ^= key.len() as u32;
    hash ^= hash >> 16;
    hash = hash.wrapping_mul(0x85eb_ca6b);
    hash ^= hash >> 13;
    hash = hash.wrapping_mul(0xc2b2_ae35);
    hash ^= hash >> 16;
    hash
}

/// Computes Java's `String.hashCode` with the top bit cleared. Java clients use it by default to select a partition.
pub fn java_string_hash(key: &str) -> u32 {
    key.encode_utf16().fold(0u32, |hash, unit| hash.wrapping_mul(31).wrapping_add(u32::from(unit))) & 0x7fff_ffff
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hashes_with_sign_match_pulsar_5_0_1() {
        assert_eq!(["a", "key-1"].map(|key| murmur3_with_sign(key.as_bytes())), [0x3c25_69b2, 0x98b1_15a0]);
    }

    #[test]
    fn hashes_match_pulsar_4_0_1() {
        for (key, murmur, java) in [
            ("", 0, 0),
            ("a", 1_009_084_850, 97),
            ("key", 1_654_417_988, 106_079),
            ("key-1", 414_258_592, 101_943_363),
            ("pulsar", 5_536_699, 1_170_364_285),
        ] {
            // Java's string hash of "pulsar" is negative; 1_170_364_285 is that value with the sign bit cleared.
            assert_eq!((murmur3(key.as_bytes()), java_string_hash(key)), (murmur, java), "{key}");
        }
    }
}
