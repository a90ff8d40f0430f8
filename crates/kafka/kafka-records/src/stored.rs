//! Reads the messages of a stored Pulsar entry as slices, without allocating.

use bytes::Bytes;
use pulsar_proto::frame::CHECKSUM_MAGIC;
use pulsar_proto::message_metadata::MetadataPeek;
use pulsar_proto::wire::{Field, Reader};
use pulsar_proto::{TxnId, entry_metadata};

use crate::fields::{APPEND_TIME, KAFKA_FORMAT, entry, property, single};
use crate::varint::{self, unzigzag};

/// Splits an entry, with or without broker entry metadata, into its encoded `MessageMetadata` and its payload.
pub(crate) fn split(entry: &Bytes) -> Option<(&[u8], Bytes)> {
    split_borrowed(entry).map(|(metadata, payload)| (metadata, entry.slice(entry.len() - payload.len()..)))
}

/// Like [`split`], without a reference to the entry's buffer.
pub(crate) fn split_borrowed(entry: &[u8]) -> Option<(&[u8], &[u8])> {
    let block = &entry[entry_metadata::prefix_len(entry).ok()?..];
    let unchecked = if block.starts_with(&CHECKSUM_MAGIC) { block.get(CHECKSUM_MAGIC.len() + 4..)? } else { block };
    let (size, rest) = unchecked.split_first_chunk()?;
    rest.split_at_checked(u32::from_be_bytes(*size) as usize)
}

/// The metadata of an entry.
pub(crate) struct Metadata<'a> {
    pub(crate) encoded: &'a [u8],
    pub(crate) peek: MetadataPeek<'a>,
    pub(crate) is_kafka_format: bool,
    pub(crate) has_append_time: bool,
    pub(crate) has_raw_snappy: bool,
    has_null_key: bool,
    /// The timestamp of a chunked record, if it is not positive.
    kafka_timestamp_ms: Option<i64>,
}

/// One message of an entry.
#[derive(Default)]
pub(crate) struct Message<'a> {
    pub(crate) key: Option<&'a [u8]>,
    pub(crate) is_key_base64: bool,
    pub(crate) value: Option<&'a [u8]>,
    /// `None`: the message has only the publish time of its entry.
    pub(crate) timestamp_ms: Option<i64>,
    pub(crate) properties: Properties<'a>,
    pub(crate) is_compacted_out: bool,
}

/// Iterates over the names and values of the properties in encoded metadata.
#[derive(Clone, Default)]
pub(crate) struct Properties<'a> {
    /// The fields and the number of the properties among them, or `None` if there are no properties.
    fields: Option<(Reader<'a>, u32)>,
}

impl<'a> Metadata<'a> {
    pub(crate) fn parse(encoded: &'a [u8]) -> Option<Metadata<'a>> {
        let mut all = Metadata {
            encoded,
            peek: MetadataPeek::default(),
            is_kafka_format: false,
            has_append_time: false,
            has_raw_snappy: false,
            has_null_key: false,
            kafka_timestamp_ms: None,
        };
        let mut is_malformed = false;
        all.peek = MetadataPeek::parse_with(encoded, |field| is_malformed |= all.take_field(field).is_none()).ok()?;
        all.has_append_time &= all.peek.is_batch();
        (!is_malformed).then_some(all)
    }

    /// Takes a field that [`MetadataPeek`] lacks. Returns `None` if it is malformed.
    #[inline]
    fn take_field(&mut self, field: Field<'a>) -> Option<()> {
        match field.number {
            entry::PROPERTY => {
                let property = parse_property(field.bytes().ok()?)?;
                self.is_kafka_format |= property == KAFKA_FORMAT;
                self.has_append_time |= property == APPEND_TIME;
            }
            single::KAFKA_TIMESTAMP => self.kafka_timestamp_ms = field.varint().ok().map(unzigzag),
            entry::RAW_SNAPPY => self.has_raw_snappy = field.varint().ok() == Some(1),
            entry::NULL_KEY => self.has_null_key = field.varint().ok()? != 0,
            _ => {}
        }
        Some(())
    }

    pub(crate) fn transaction(&self) -> Option<TxnId> {
        Some(TxnId::new(self.peek.txnid_most_bits?, self.peek.txnid_least_bits?))
    }

    pub(crate) fn publish_time_ms(&self) -> i64 {
        i64::try_from(self.peek.publish_time_ms).unwrap_or(-1)
    }

    /// Returns the entry as one message with the given payload.
    pub(crate) fn message<'b>(&self, payload: &'b [u8]) -> Message<'b>
    where
        'a: 'b,
    {
        let peek = &self.peek;
        Message {
            key: peek.partition_key.map(str::as_bytes).or(peek.ordering_key).filter(|_| !self.has_null_key),
            is_key_base64: peek.partition_key.is_some() && peek.partition_key_b64_encoded,
            value: (!peek.null_value).then_some(payload),
            timestamp_ms: peek.event_time_ms.and_then(event_time).or(self.kafka_timestamp_ms),
            properties: Properties { fields: Some((Reader::new(self.encoded), entry::PROPERTY)) },
            is_compacted_out: false,
        }
    }
}

impl<'a> Message<'a> {
    /// A faster [`Self::take`] for what most Kafka records become: a value and a timestamp, and perhaps a short key.
    /// Any other message is left in the batch.
    #[inline(always)]
    pub(crate) fn take_plain(batch: &mut &'a [u8]) -> Option<Message<'a>> {
        const KEY: u8 = (single::KEY << 3 | 2) as u8;
        const KEY_IS_BASE64: u8 = (single::KEY_IS_BASE64 << 3) as u8;
        const PAYLOAD_SIZE: u8 = (single::PAYLOAD_SIZE << 3) as u8;
        const EVENT_TIME: u8 = (single::EVENT_TIME << 3) as u8;
        let (size, rest) = batch.split_first_chunk()?;
        let (metadata, rest) = rest.split_at_checked(u32::from_be_bytes(*size) as usize)?;
        let (key, is_key_base64, fields) = match metadata {
            [KEY, len @ 0..0x80, after @ ..] => match after.split_at_checked(usize::from(*len))? {
                (key, [KEY_IS_BASE64, 1, fields @ ..]) => (Some(key), true, fields),
                (key, fields) => (Some(key), false, fields),
            },
            _ => (None, false, metadata),
        };
        // A time between 1971 and 2109 has six bytes.
        let (fields, time) = fields.split_last_chunk::<6>()?;
        let [0x80..=0xff, 0x80..=0xff, 0x80..=0xff, 0x80..=0xff, 0x80..=0xff, 0..0x80] = time else { return None };
        let payload_size = match *fields {
            [PAYLOAD_SIZE, only @ 0..0x80, EVENT_TIME] => u64::from(only),
            [PAYLOAD_SIZE, low @ 0x80..=0xff, high @ 0..0x80, EVENT_TIME] => varint::value_of(&[low, high]),
            _ => return None,
        };
        let value;
        (value, *batch) = rest.split_at_checked(payload_size as usize)?;
        Some(Message {
            key,
            is_key_base64,
            value: Some(value),
            timestamp_ms: event_time(varint::value_of(time)),
            ..Message::default()
        })
    }

    /// Removes the first message from a decompressed batch.
    // Without inlining, the message is returned through memory, and reading it waits for the copy of the last value.
    #[inline(always)]
    pub(crate) fn take(batch: &mut &'a [u8]) -> Option<Message<'a>> {
        let (size, rest) = batch.split_first_chunk()?;
        let (metadata, rest) = rest.split_at_checked(u32::from_be_bytes(*size) as usize)?;
        let mut message = Message::default();
        let (mut ordering_key, mut payload_size, mut has_null_key, mut has_null_value) = (None, 0, false, false);
        let mut fields = Reader::new(metadata);
        while let Some(field) = fields.next_field().ok()? {
            match field.number {
                single::PROPERTY => {
                    parse_property(field.bytes().ok()?)?;
                    message.properties.fields = Some((Reader::new(metadata), single::PROPERTY));
                }
                single::KEY => message.key = Some(field.bytes().ok()?),
                single::PAYLOAD_SIZE => payload_size = usize::try_from(field.int32().ok()?).ok()?,
                single::COMPACTED_OUT => message.is_compacted_out = field.varint().ok()? != 0,
                single::EVENT_TIME => message.timestamp_ms = event_time(field.varint().ok()?),
                single::KEY_IS_BASE64 => message.is_key_base64 = field.varint().ok()? != 0,
                single::ORDERING_KEY => ordering_key = Some(field.bytes().ok()?),
                single::NULL_VALUE => has_null_value = field.varint().ok()? != 0,
                single::NULL_KEY => has_null_key = field.varint().ok()? != 0,
                single::KAFKA_TIMESTAMP => message.timestamp_ms = Some(unzigzag(field.varint().ok()?)),
                _ => {}
            }
        }
        let (payload, rest) = rest.split_at_checked(payload_size)?;
        *batch = rest;
        message.is_key_base64 &= message.key.is_some();
        message.key = message.key.or(ordering_key).filter(|_| !has_null_key);
        message.value = (!has_null_value).then_some(payload);
        Some(message)
    }
}

impl<'a> Iterator for Properties<'a> {
    type Item = (&'a [u8], &'a [u8]);

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        let (fields, number) = self.fields.as_mut()?;
        loop {
            let field = fields.next_field().ok()??;
            if field.number == *number {
                return parse_property(field.bytes().ok()?);
            }
        }
    }
}

/// To Pulsar, 0 is no event time. Some Go clients write a negative number instead.
#[inline]
fn event_time(stored: u64) -> Option<i64> {
    i64::try_from(stored).ok().filter(|time| *time > 0)
}

fn parse_property(encoded: &[u8]) -> Option<(&[u8], &[u8])> {
    let (mut name, mut value) = (&[][..], &[][..]);
    let mut fields = Reader::new(encoded);
    while let Some(field) = fields.next_field().ok()? {
        match field.number {
            property::NAME => name = field.bytes().ok()?,
            property::VALUE => value = field.bytes().ok()?,
            _ => {}
        }
    }
    Some((name, value))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_plain_message_is_read_like_any_other_whichever_byte_changes() {
        for start in [&b"\x18\x05"[..], b"\x18\x85\x01", b"\x12\x02id\x18\x05", b"\x12\x04/g==\x30\x01\x18\x05"] {
            let head = [&[0, 0, 0, start.len() as u8 + 7], start, b"\x28\x81\x82\x83\x84\x85\x34"].concat();
            for (at, byte) in (0..head.len()).flat_map(|at| (0..=u8::MAX).map(move |byte| (at, byte))) {
                let mut batch = [&head[..], &[7; 300]].concat();
                batch[at] = byte;
                let (mut after_plain, mut after) = (&batch[..], &batch[..]);
                if let Some(plain) = Message::take_plain(&mut after_plain) {
                    let any = Message::take(&mut after).unwrap();
                    assert_eq!((plain.key, plain.value, plain.timestamp_ms), (any.key, any.value, any.timestamp_ms));
                    assert_eq!(plain.is_key_base64, any.is_key_base64);
                    assert!(!any.is_compacted_out && any.properties.count() == 0);
                } else {
                    assert_ne!(byte, head[at], "the unchanged message is plain");
                }
                assert_eq!(after_plain, after);
            }
        }
    }
}
