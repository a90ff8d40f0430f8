//! Variable-length integers: plain ones for protobuf, and zigzag ones for Kafka's records.

/// Returns the encoded length of a plain varint.
#[inline]
pub(crate) fn len(value: u64) -> usize {
    (((value | 1).ilog2() + 7) / 7) as usize
}

#[inline]
pub(crate) fn put(mut value: u64, out: &mut Vec<u8>) {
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

/// Removes a zigzag varint from the front of `bytes`.
#[inline]
pub(crate) fn take_signed(bytes: &mut &[u8]) -> Option<i64> {
    let mut value = 0;
    for (index, byte) in bytes.iter().take(10).enumerate() {
        value |= u64::from(byte & 0x7f) << (7 * index);
        if byte & 0x80 == 0 {
            *bytes = &bytes[index + 1..];
            return Some(unzigzag(value));
        }
    }
    None
}

/// Removes a length and that many bytes from the front of `bytes`. The inner `None` is null, whose length is -1.
#[inline]
pub(crate) fn take_nullable<'a>(bytes: &mut &'a [u8]) -> Option<Option<&'a [u8]>> {
    match take_signed(bytes)? {
        -1 => Some(None),
        len => bytes.split_off(..usize::try_from(len).ok()?).map(Some),
    }
}

#[inline]
pub(crate) fn nullable_len(bytes: Option<&[u8]>) -> usize {
    bytes.map_or(1, |bytes| len(2 * bytes.len() as u64) + bytes.len())
}

#[inline]
pub(crate) fn put_nullable(bytes: Option<&[u8]>, out: &mut Vec<u8>) {
    match bytes {
        Some(bytes) => {
            put(2 * bytes.len() as u64, out);
            out.extend_from_slice(bytes);
        }
        None => put(zigzag(-1), out),
    }
}
