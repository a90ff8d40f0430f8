//! Decodes requests in bounded memory.
//!
//! `kafka-protocol` reserves memory by the number of elements that an array claims to have, which can be many times
//! the size of the request. It therefore reads through [`Guarded`], a buffer that never shows it
//! a number above [`MAX_FIELDS`] unless the number is known not to be the length of an array:
//!
//! | The library reads | It may be | What it is shown instead of a large value |
//! |---|---|---|
//! | a varint | a tag, or the length of an array or of bytes | A small length. If its next read is not that of so many bytes, the request is refused. |
//! | an `i32` | a plain number, or the length of an array or of bytes | `MAX_FIELDS + 1`. No array of that length can be read, because each element has a field. |
//!
//! A read of bytes that follows gets the real length. If a plain number was replaced, the first pass has proved that no
//! array is too long, and a second pass without the guard yields the real values.

use std::ops::Range;

use bytes::{Buf, Bytes, TryGetError};
use kafka_protocol::protocol::Decodable;
use kafka_protocol::protocol::buf::{ByteBuf, NotEnoughBytesError};

/// The most fields in a request. A Fetch has seven for each partition.
pub(crate) const MAX_FIELDS: usize = 250_000;

/// The varint that is shown instead of a large one.
const SMALL_VARINT: u8 = 2;

const REFUSED: TryGetError = TryGetError { requested: 1, available: 0 };

/// The reason why a request cannot be decoded.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DecodeError {
    #[error("it has too many fields")]
    TooManyFields,
    #[error("{0}")]
    Malformed(String),
}

/// Decodes a message from the front of `bytes`, and leaves the rest there.
pub(crate) fn decode<R: Decodable>(bytes: &mut Bytes, version: i16) -> Result<R, DecodeError> {
    decode_within(bytes, version, MAX_FIELDS)
}

/// Like [`decode`], with a limit of at most [`MAX_FIELDS`].
pub(crate) fn decode_within<R: Decodable>(
    bytes: &mut Bytes,
    version: i16,
    max_fields: usize,
) -> Result<R, DecodeError> {
    // The fields that may not be used count as read.
    let fields = MAX_FIELDS - max_fields;
    let mut guarded =
        Guarded { bytes: bytes.clone(), fields, varint_bytes: 0, replaced: Replaced::Nothing, is_exact: true };
    let decoded = R::decode(&mut guarded, version);
    match (decoded, guarded.replaced) {
        (Err(_), _) if guarded.fields > MAX_FIELDS => Err(DecodeError::TooManyFields),
        (Err(error), _) => Err(DecodeError::Malformed(error.to_string())),
        (Ok(_), Replaced::Varint { .. }) => Err(DecodeError::TooManyFields),
        (Ok(message), Replaced::Nothing) if guarded.is_exact => {
            *bytes = guarded.bytes;
            Ok(message)
        }
        (Ok(inexact), Replaced::Nothing | Replaced::Int { .. }) => {
            drop(inexact);
            R::decode(bytes, version).map_err(|error| DecodeError::Malformed(error.to_string()))
        }
    }
}

/// A buffer that counts the fields that are read from it, and hides large numbers.
struct Guarded {
    bytes: Bytes,
    fields: usize,
    /// The number of bytes that are left of a small varint whose first byte has been read.
    varint_bytes: usize,
    replaced: Replaced,
    /// False once a number that was not a length has been replaced.
    is_exact: bool,
}

/// Whether the last read was shown another number than the real one, which is larger by `excess`.
#[derive(Clone, Copy)]
enum Replaced {
    Nothing,
    Int { excess: usize },
    Varint { excess: usize },
}

impl Guarded {
    /// Accounts for a read that is not one of bytes with a length.
    #[inline]
    fn field(&mut self) -> Result<(), TryGetError> {
        self.fields += 1;
        if self.varint_bytes > 0 {
            // What looked like the start of a varint was a boolean that is neither 0 nor 1.
            return Err(REFUSED);
        }
        match std::mem::replace(&mut self.replaced, Replaced::Nothing) {
            Replaced::Nothing => {}
            Replaced::Int { .. } => self.is_exact = false,
            Replaced::Varint { .. } => self.fields = MAX_FIELDS + 1,
        }
        if self.fields > MAX_FIELDS { Err(REFUSED) } else { Ok(()) }
    }

    /// Reads the first byte of a varint that has several.
    fn long_varint(&mut self) -> Result<u8, TryGetError> {
        let len = 1 + self.bytes.iter().take(5).position(|byte| *byte < 0x80).ok_or(REFUSED)?;
        let value = self.bytes[..len].iter().rev().fold(0u64, |value, byte| value << 7 | u64::from(byte & 0x7f));
        let value = u32::try_from(value).map_err(|_| REFUSED)? as usize;
        if value <= MAX_FIELDS {
            self.varint_bytes = len - 1;
            return self.bytes.try_get_u8();
        }
        self.bytes.advance(len);
        self.replaced = Replaced::Varint { excess: value - usize::from(SMALL_VARINT) };
        Ok(SMALL_VARINT)
    }
}

/// Implements reads that only have to be counted.
macro_rules! counted {
    ($($read:ident: $number:ty),*) => {$(
        #[inline]
        fn $read(&mut self) -> Result<$number, TryGetError> {
            self.field()?;
            self.bytes.$read()
        }
    )*};
}

impl Buf for Guarded {
    fn remaining(&self) -> usize {
        self.bytes.len()
    }

    fn chunk(&self) -> &[u8] {
        &self.bytes
    }

    fn advance(&mut self, count: usize) {
        self.bytes.advance(count);
    }

    counted!(try_get_i8: i8, try_get_i16: i16, try_get_u16: u16, try_get_u32: u32, try_get_i64: i64, try_get_f64: f64);

    fn try_copy_to_slice(&mut self, to: &mut [u8]) -> Result<(), TryGetError> {
        self.field()?;
        self.bytes.try_copy_to_slice(to)
    }

    #[inline]
    fn try_get_i32(&mut self) -> Result<i32, TryGetError> {
        const SHOWN: i32 = MAX_FIELDS as i32 + 1;
        self.field()?;
        let value = self.bytes.try_get_i32()?;
        if value > SHOWN {
            self.replaced = Replaced::Int { excess: (value - SHOWN) as usize };
        }
        Ok(value.min(SHOWN))
    }

    /// The library reads booleans and the bytes of varints this way.
    #[inline]
    fn try_get_u8(&mut self) -> Result<u8, TryGetError> {
        if self.varint_bytes > 0 {
            self.varint_bytes -= 1;
            return self.bytes.try_get_u8();
        }
        self.field()?;
        match self.bytes.first() {
            Some(0x80..) => self.long_varint(),
            _ => self.bytes.try_get_u8(),
        }
    }
}

impl ByteBuf for Guarded {
    fn peek_bytes(&mut self, range: Range<usize>) -> Bytes {
        self.bytes.slice(range)
    }

    fn get_bytes(&mut self, size: usize) -> Bytes {
        self.bytes.split_to(size)
    }

    #[inline]
    fn try_get_bytes(&mut self, size: usize) -> Result<Bytes, NotEnoughBytesError> {
        match std::mem::replace(&mut self.replaced, Replaced::Nothing) {
            Replaced::Nothing => self.bytes.try_get_bytes(size),
            Replaced::Int { excess } | Replaced::Varint { excess } => self.bytes.try_get_bytes(size + excess),
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use kafka_protocol::messages::produce_request::{PartitionProduceData, TopicProduceData};
    use kafka_protocol::messages::{DescribeGroupsRequest, GroupId, MetadataRequest, ProduceRequest};
    use kafka_protocol::protocol::Encodable;
    use proptest::prelude::*;

    use super::*;

    fn encoded(message: &impl Encodable, version: i16) -> Bytes {
        let mut bytes = BytesMut::new();
        message.encode(&mut bytes, version).unwrap();
        bytes.freeze()
    }

    /// Without the guard, each of these aborts the process for lack of memory.
    #[test]
    fn a_length_that_lies_is_refused() {
        for (version, bytes) in [
            (4, &b"\x7f\xff\xff\xff"[..]),
            (4, b"\x7f\xff\xff\xff\x00\x01t\x01"),
            (9, b"\xff\xff\xff\xff\x0f"),
            (9, b"\xff\xff\xff\xff\x0f\x02t\x00\x01\x00\x00\x00"),
            (9, b"\xff\xff\xff\xff\xff\x02t\x00\x01\x00\x00\x00"),
            (9, b"\xff\xff\xff\xff\x7f\x02t\x00\x01\x00\x00\x00"),
        ] {
            assert!(decode::<MetadataRequest>(&mut Bytes::from_static(bytes), version).is_err(), "{bytes:?}");
        }
    }

    #[test]
    fn the_number_of_fields_is_limited() {
        for version in [0, 5] {
            for (count, is_accepted) in [(MAX_FIELDS - 3, true), (MAX_FIELDS + 1, false), (2 * MAX_FIELDS, false)] {
                let request = DescribeGroupsRequest::default().with_groups(vec![GroupId::default(); count]);
                let decoded = decode::<DescribeGroupsRequest>(&mut encoded(&request, version), version);
                assert_eq!(decoded.is_ok(), is_accepted, "{count} in version {version}");
            }
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn large_numbers_and_lengths_keep_their_values(
            version in 3i16..=12,
            timeout_ms in prop_oneof![any::<i32>(), 0..40_000],
            sizes in prop::collection::vec(prop_oneof![0usize..300, MAX_FIELDS - 2..MAX_FIELDS + 4], 0..4),
        ) {
            let partition = |size: &usize| {
                PartitionProduceData::default().with_index(*size as i32).with_records(Some(vec![0xff; *size].into()))
            };
            let topic = TopicProduceData::default().with_partition_data(sizes.iter().map(partition).collect());
            let request = ProduceRequest::default().with_timeout_ms(timeout_ms).with_topic_data(vec![topic]);
            let mut bytes = Bytes::from([&encoded(&request, version)[..], b"rest"].concat());
            prop_assert!(decode::<ProduceRequest>(&mut bytes, version).unwrap() == request);
            prop_assert_eq!(&bytes[..], b"rest");
        }
    }
}
