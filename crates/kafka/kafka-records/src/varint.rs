//! Variable-length integers: plain ones for protobuf, and zigzag ones for Kafka's records.
//!
//! Most numbers of a record have one or two bytes. These cases are always inlined, because a call would cost more.

/// Returns the encoded length of a plain varint.
#[inline]
pub(crate) fn len(value: u64) -> usize {
    (((value | 1).ilog2() + 7) / 7) as usize
}

#[inline(always)]
pub(crate) fn put(value: u64, out: &mut Vec<u8>) {
    match value {
        0..0x80 => out.push(value as u8),
        0x80..0x4000 => out.extend_from_slice(&[value as u8 | 0x80, (value >> 7) as u8]),
        _ => put_long(value, out),
    }
}

#[inline(never)]
fn put_long(mut value: u64, out: &mut Vec<u8>) {
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

#[inline]
pub(crate) fn zigzag(value: i64) -> u64 {
    ((value << 1) ^ (value >> 63)) as u64
}

#[inline]
pub(crate) fn unzigzag(value: u64) -> i64 {
    (value >> 1) as i64 ^ -((value & 1) as i64)
}

/// Removes a plain varint of at most `max_len` bytes from the front of `bytes`.
#[inline(always)]
fn take(bytes: &mut &[u8], max_len: usize) -> Option<u64> {
    let value;
    (value, *bytes) = match *bytes {
        [only @ ..0x80, rest @ ..] => (u64::from(*only), rest),
        [low, high @ ..0x80, rest @ ..] => (u64::from(low & 0x7f) | u64::from(*high) << 7, rest),
        long => split_long(long, max_len)?,
    };
    Some(value)
}

#[inline(never)]
fn split_long(bytes: &[u8], max_len: usize) -> Option<(u64, &[u8])> {
    let (varint, rest) = bytes.split_at(bytes.iter().take(max_len).position(|byte| *byte < 0x80)? + 1);
    Some((value_of(varint), rest))
}

/// Decodes the bytes of exactly one plain varint.
#[inline(always)]
pub(crate) fn value_of(varint: &[u8]) -> u64 {
    varint.iter().rev().fold(0, |value, byte| value << 7 | u64::from(byte & 0x7f))
}

/// Removes a zigzag varint from the front of `bytes`.
#[inline(always)]
pub(crate) fn take_signed(bytes: &mut &[u8]) -> Option<i64> {
    take(bytes, 10).map(unzigzag)
}

/// The same for a number of 32 bits. Kafka's Java client fails at one with more than five bytes.
#[inline(always)]
pub(crate) fn take_int(bytes: &mut &[u8]) -> Option<i64> {
    take(bytes, 5).map(unzigzag)
}

/// Removes a length and that many bytes from the front of `bytes`. The inner `None` is null, whose length is -1.
#[inline(always)]
pub(crate) fn take_nullable<'a>(bytes: &mut &'a [u8]) -> Option<Option<&'a [u8]>> {
    match take_int(bytes)? {
        -1 => Some(None),
        len => bytes.split_off(..usize::try_from(len).ok()?).map(Some),
    }
}

#[inline]
pub(crate) fn nullable_len(bytes: Option<&[u8]>) -> usize {
    bytes.map_or(1, |bytes| len(2 * bytes.len() as u64) + bytes.len())
}

#[inline(always)]
pub(crate) fn put_nullable(bytes: Option<&[u8]>, out: &mut Vec<u8>) {
    match bytes {
        Some(bytes) => {
            put(2 * bytes.len() as u64, out);
            out.extend_from_slice(bytes);
        }
        None => put(zigzag(-1), out),
    }
}
