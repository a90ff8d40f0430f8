//! The requests of the source, and their responses. No I/O.
//!
//! Each request has one version, which every Kafka from 1.0 to 4 understands. The generated types of `kafka-protocol` are
//! not used, because they allocate what the length of an array claims.

use std::collections::HashMap;
use std::time::Duration;

use rskafka::client::error::ProtocolError;

use super::fetch::{Aborted, Answer, FETCH_BYTES, Options};
use crate::Address;

const FETCH_WAIT: Duration = Duration::from_secs(2);

/// A request without its header, and the parser of its response.
pub(crate) struct Request<T> {
    api_key: i16,
    version: i16,
    body: Writer,
    parse: fn(&mut Reader<'_>) -> Result<T, Failure>,
}

/// Why a response has no result.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Failure {
    #[error("the response is malformed")]
    Malformed,
    #[error("{0}")]
    Refused(ProtocolError),
}

#[derive(Default)]
struct Writer(Vec<u8>);

/// The bytes that have not been read yet.
struct Reader<'a>(&'a [u8]);

impl<T> Request<T> {
    /// Returns the request with its length and header.
    pub(super) fn frame(&self, correlation_id: i32, client_id: &str) -> Vec<u8> {
        let header = Writer::default().int16(self.api_key).int16(self.version).int32(correlation_id).text(client_id);
        Writer::default().bytes(&[header.0.as_slice(), &self.body.0].concat()).0
    }

    /// `response` is what follows the length.
    pub(crate) fn parse(&self, correlation_id: i32, response: &[u8]) -> Result<T, Failure> {
        let mut reader = Reader(response);
        if reader.int32()? == correlation_id { (self.parse)(&mut reader) } else { Err(Failure::Malformed) }
    }
}

pub(crate) fn sasl_handshake(mechanism: &str) -> Request<()> {
    Request { api_key: 17, version: 1, body: Writer::default().text(mechanism), parse: |reader| reader.success() }
}

/// The response is the server's token.
pub(crate) fn sasl_authenticate(token: &[u8]) -> Request<Vec<u8>> {
    let parse = |reader: &mut Reader<'_>| {
        reader.success()?;
        let _message = reader.text()?;
        Ok(reader.bytes()?.to_vec())
    };
    Request { api_key: 36, version: 0, body: Writer::default().bytes(token), parse }
}

/// The response has the address of each partition that has a leader. A missing topic is not created.
pub(crate) fn leaders(topic: &str) -> Request<HashMap<i32, Address>> {
    let parse = |reader: &mut Reader<'_>| {
        let (_throttle_ms, mut brokers, mut leaders) = (reader.int32()?, HashMap::new(), HashMap::new());
        for _ in 0..reader.int32()? {
            let (id, address, _rack) = (reader.int32()?, reader.address()?, reader.text()?);
            brokers.insert(id, address);
        }
        let (_cluster, _controller) = (reader.text()?, reader.int32()?);
        for _ in 0..reader.int32()? {
            reader.success()?;
            let (_name, _is_internal) = (reader.text()?, reader.take(1)?);
            for _ in 0..reader.int32()? {
                let (_error, index, leader) = (reader.int16()?, reader.int32()?, reader.int32()?);
                for _replicas_and_those_in_sync in 0..2 {
                    (0..reader.int32()?).try_for_each(|_| reader.int32().map(drop))?;
                }
                leaders.extend(brokers.get(&leader).map(|address| (index, address.clone())));
            }
        }
        Ok(leaders)
    };
    Request { api_key: 3, version: 4, body: Writer::default().int32(1).text(topic).flag(false), parse }
}

pub(crate) fn coordinator(group: &str) -> Request<Address> {
    let parse = |reader: &mut Reader<'_>| {
        let _throttle_ms = reader.int32()?;
        reader.success()?;
        let (_message, _id) = (reader.text()?, reader.int32()?);
        reader.address()
    };
    let is_for_transactions = false;
    Request { api_key: 10, version: 1, body: Writer::default().text(group).flag(is_for_transactions), parse }
}

/// The response has the offset of each of these partitions for which the group has committed one.
pub(crate) fn committed_offsets(group: &str, topic: &str, partitions: &[i32]) -> Request<HashMap<i32, i64>> {
    let parse = |reader: &mut Reader<'_>| {
        let mut offsets = HashMap::new();
        for _ in 0..reader.int32()? {
            let _name = reader.text()?;
            for _ in 0..reader.int32()? {
                let (index, offset, _metadata) = (reader.int32()?, reader.int64()?, reader.text()?);
                reader.success()?;
                offsets.extend((offset >= 0).then_some((index, offset)));
            }
        }
        reader.success().map(|()| offsets)
    };
    let body = Writer::default().text(group).int32(1).text(topic).int32(partitions.len() as i32);
    Request { api_key: 9, version: 2, body: partitions.iter().copied().fold(body, Writer::int32), parse }
}

/// Fetches one partition. Its batches stay bytes.
pub(crate) fn fetch(topic: &str, index: i32, offset: i64, options: Options) -> Request<Answer> {
    let parse = |reader: &mut Reader<'_>| {
        let (_throttle_ms, topics) = (reader.int32()?, reader.int32()?);
        let mut answer = Answer { error: None, aborted: Aborted::default(), batches: Vec::new() };
        // A broker that throttles the client names no topic.
        if topics == 0 {
            return Ok(answer);
        }
        let (_name, partitions, _index) = (reader.text()?, reader.int32()?, reader.int32()?);
        if (topics, partitions) != (1, 1) {
            return Err(Failure::Malformed);
        }
        answer.error = ProtocolError::new(reader.int16()?);
        let (_high_watermark, _last_stable_offset) = (reader.int64()?, reader.int64()?);
        for _ in 0..reader.int32()? {
            let (producer, first_offset) = (reader.int64()?, reader.int64()?);
            answer.aborted.add(first_offset, producer);
        }
        answer.batches = reader.bytes()?.to_vec();
        Ok(answer)
    };
    let no_replica = -1;
    let body = Writer::default().int32(no_replica).int32(FETCH_WAIT.as_millis() as i32).int32(options.min_bytes);
    let body = body.int32(FETCH_BYTES).flag(options.reads_committed).int32(1).text(topic);
    Request { api_key: 1, version: 4, body: body.int32(1).int32(index).int64(offset).int32(FETCH_BYTES), parse }
}

impl Writer {
    fn raw(mut self, bytes: &[u8]) -> Self {
        self.0.extend_from_slice(bytes);
        self
    }

    fn flag(self, flag: bool) -> Self {
        self.raw(&[flag.into()])
    }

    fn int16(self, number: i16) -> Self {
        self.raw(&number.to_be_bytes())
    }

    fn int32(self, number: i32) -> Self {
        self.raw(&number.to_be_bytes())
    }

    fn int64(self, number: i64) -> Self {
        self.raw(&number.to_be_bytes())
    }

    /// The keys are checked against [`super::MAX_NAME_BYTES`].
    fn text(self, text: &str) -> Self {
        self.int16(text.len() as i16).raw(text.as_bytes())
    }

    fn bytes(self, bytes: &[u8]) -> Self {
        self.int32(bytes.len() as i32).raw(bytes)
    }
}

impl<'a> Reader<'a> {
    /// A negative count stands for null, which is read as empty.
    fn take(&mut self, count: i32) -> Result<&'a [u8], Failure> {
        self.0.split_off(..usize::try_from(count).unwrap_or(0)).ok_or(Failure::Malformed)
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], Failure> {
        self.take(N as i32)?.try_into().map_err(|_| Failure::Malformed)
    }

    fn int16(&mut self) -> Result<i16, Failure> {
        self.array().map(i16::from_be_bytes)
    }

    fn int32(&mut self) -> Result<i32, Failure> {
        self.array().map(i32::from_be_bytes)
    }

    fn int64(&mut self) -> Result<i64, Failure> {
        self.array().map(i64::from_be_bytes)
    }

    fn text(&mut self) -> Result<&'a [u8], Failure> {
        let length = self.int16()?;
        self.take(length.into())
    }

    fn bytes(&mut self) -> Result<&'a [u8], Failure> {
        let length = self.int32()?;
        self.take(length)
    }

    /// The host is limited, because each partition gets a copy of its leader's.
    fn address(&mut self) -> Result<Address, Failure> {
        let (host, port) = (std::str::from_utf8(self.text()?).ok(), u16::try_from(self.int32()?).ok());
        let (host, port) = host.filter(|host| host.len() <= 255).zip(port).ok_or(Failure::Malformed)?;
        Ok(Address { host: host.to_owned(), port })
    }

    /// Reads an error code.
    fn success(&mut self) -> Result<(), Failure> {
        ProtocolError::new(self.int16()?).map_or(Ok(()), |error| Err(Failure::Refused(error)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fuzz::kafka_seeds;

    #[test]
    fn a_request_has_the_bytes_of_the_specification() {
        let frame = committed_offsets("g", "t", &[5]).frame(7, "c");
        assert_eq!(frame, b"\0\0\0\x1d\0\x09\0\x02\0\0\0\x07\0\x01c\0\x01g\0\0\0\x01\0\x01t\0\0\0\x01\0\0\0\x05");
    }

    #[test]
    fn responses_are_read_and_no_part_of_one_is() {
        let [metadata, found, offsets, fetched] = kafka_seeds();
        let address = Address { host: "h".to_owned(), port: 9092 };
        assert_eq!(leaders("t").parse(0, &metadata), Ok([(0, address.clone())].into()));
        assert_eq!(coordinator("g").parse(0, &found), Ok(address));
        assert_eq!(coordinator("g").parse(1, &found), Err(Failure::Malformed));
        let options = Options { min_bytes: 1, reads_committed: true };
        assert_eq!(fetch("t", 0, 0, options).parse(0, &fetched).unwrap().batches, b"ab");

        let request = committed_offsets("g", "t", &[0, 1]);
        assert_eq!(request.parse(0, &offsets), Ok([(0, 7)].into()));
        for end in 0..offsets.len() {
            assert_eq!(request.parse(0, &offsets[..end]), Err(Failure::Malformed));
        }
        // A coordinator that is still loading must not be taken for one that knows no offsets.
        let loading = request.parse(0, b"\0\0\0\0\0\0\0\0\0\x0e");
        assert_eq!(loading, Err(Failure::Refused(ProtocolError::CoordinatorLoadInProgress)));
    }
}
