//! Fetches the record batches of a partition from its leader.
//!
//! The driver's own fetch is not used: it cannot read the markers of transactions or a header without a value, has no
//! choice of the isolation level, and hides where a batch ends. So this module sends the request through the driver's
//! connection type, and `kafka_records` reads the batches.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashMap, HashSet};
use std::io::{Read, Write};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use connector::{Error, rustls};
use kafka_records::Header;
use rskafka::client::error::ProtocolError;
use rskafka::messenger::Messenger;
use rskafka::protocol::api_key::ApiKey;
use rskafka::protocol::api_version::{ApiVersion, ApiVersionRange};
use rskafka::protocol::messages::{
    FetchRequest, FetchRequestPartition, FetchRequestTopic, IsolationLevel, MetadataRequest, MetadataRequestTopic,
    ReadVersionedError, ReadVersionedType, RequestBody, WriteVersionedError, WriteVersionedType,
};
use rskafka::protocol::primitives::{Boolean, Int16, Int32, Int64, NullableBytes, String_};
use rskafka::protocol::traits::{ReadError, ReadType as _};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

use super::{Topic, in_time};
use crate::{Address, not_connected};

/// The limit of one answer. Kafka exceeds it if the first batch is larger.
pub(super) const FETCH_BYTES: i32 = 1 << 20;
/// The limit on an answer, and on a batch after decompression.
pub(super) const MAX_BYTES: usize = 100 << 20;
const FETCH_WAIT: Duration = Duration::from_secs(2);

/// A connection to one broker.
pub(super) struct Broker(Messenger<Pin<Box<dyn Stream>>>);

/// What is the same in all fetches of a source.
#[derive(Clone, Copy)]
pub(super) struct Options {
    pub min_bytes: i32,
    pub isolation: IsolationLevel,
}

/// The answer for one partition.
pub(super) struct Answer {
    pub error: Option<ProtocolError>,
    pub aborted: Aborted,
    /// The first batch may begin before the offset that was asked for, and the last may be cut short.
    pub batches: Vec<u8>,
}

/// The aborted transactions that overlap an answer. Kafka lists them only with `read_committed`.
#[derive(Default)]
pub(super) struct Aborted {
    /// The first offset and the producer of those that have not begun yet.
    ahead: BinaryHeap<Reverse<(i64, i64)>>,
    /// The producers of those that have begun, and have not had their marker.
    open: HashSet<i64>,
}

trait Stream: AsyncRead + AsyncWrite + Send {}

impl<T: AsyncRead + AsyncWrite + Send> Stream for T {}

/// A fetch of one partition whose batches stay bytes.
struct RawFetch(FetchRequest);

/// Returns the address of each partition that has a leader.
pub(super) async fn leaders(topic: &Topic) -> Result<HashMap<i32, Address>, Error> {
    let mut outcome = Err(not_connected());
    for server in &topic.servers {
        outcome = async { Broker::connect(topic, server).await?.leaders(topic).await }.await;
        if outcome.is_ok() {
            break;
        }
    }
    outcome
}

impl Broker {
    pub(super) async fn connect(topic: &Topic, address: &Address) -> Result<Self, Error> {
        let tls = topic.tls.as_ref().map(|tls| tls.client_config()).transpose()?;
        let open = async {
            let plain = TcpStream::connect((address.host.as_str(), address.port)).await?;
            plain.set_nodelay(true)?;
            let stream: Pin<Box<dyn Stream>> = match tls {
                None => Box::pin(plain),
                Some(tls) => {
                    let name = rustls::pki_types::ServerName::try_from(address.host.clone())?;
                    Box::pin(tokio_rustls::TlsConnector::from(Arc::new(tls)).connect(name, plain).await?)
                }
            };
            let mut messenger = Messenger::new(stream, MAX_BYTES, topic.client_id.as_str().into());
            messenger.sync_versions().await?;
            if let Some(sasl) = &topic.sasl {
                messenger.do_sasl(sasl.clone()).await?;
            }
            Ok::<_, Box<dyn std::error::Error>>(Broker(messenger))
        };
        in_time(&format!("cannot connect to Kafka at {address}"), open).await
    }

    async fn leaders(&self, topic: &Topic) -> Result<HashMap<i32, Address>, Error> {
        let request = MetadataRequest {
            topics: Some(vec![MetadataRequestTopic { name: String_(topic.name.clone()) }]),
            allow_auto_topic_creation: Some(Boolean(false)),
        };
        let answer = in_time("cannot find the leaders of the partitions in Kafka", self.0.request(request)).await?;
        let address = |leader: i32| {
            let broker = answer.brokers.iter().find(|broker| broker.node_id.0 == leader)?;
            Some(Address { host: broker.host.0.clone(), port: broker.port.0.try_into().ok()? })
        };
        let partitions = answer.topics.iter().flat_map(|topic| &topic.partitions);
        Ok(partitions.filter_map(|one| Some((one.partition_index.0, address(one.leader_id.0)?))).collect())
    }

    pub(super) async fn fetch(
        &self,
        topic: &Topic,
        index: i32,
        offset: i64,
        options: Options,
    ) -> Result<Answer, Error> {
        let partition = FetchRequestPartition {
            partition: Int32(index),
            fetch_offset: Int64(offset),
            partition_max_bytes: Int32(FETCH_BYTES),
        };
        let request = FetchRequest {
            replica_id: Int32(-1),
            max_wait_ms: Int32(FETCH_WAIT.as_millis() as i32),
            min_bytes: Int32(options.min_bytes),
            max_bytes: Some(Int32(FETCH_BYTES)),
            isolation_level: Some(options.isolation),
            topics: vec![FetchRequestTopic { topic: String_(topic.name.clone()), partitions: vec![partition] }],
        };
        in_time("cannot fetch from Kafka", self.0.request(RawFetch(request))).await
    }
}

impl Aborted {
    /// Returns whether a batch has records for the application. Call it for each batch of the answer, in order.
    pub(super) fn lets_pass(&mut self, header: &Header) -> bool {
        let last_offset = header.base_offset.saturating_add(header.last_offset_delta.into());
        while let Some(&Reverse((_, producer))) = self.ahead.peek().filter(|first| first.0.0 <= last_offset) {
            self.open.insert(producer);
            self.ahead.pop();
        }
        let producer = header.producer.map_or(-1, |producer| producer.id);
        if header.is_control {
            self.open.remove(&producer);
        }
        !(header.is_control || (header.is_transactional && self.open.contains(&producer)))
    }
}

impl RequestBody for RawFetch {
    type ResponseBody = Answer;

    const API_KEY: ApiKey = ApiKey::Fetch;
    const API_VERSION_RANGE: ApiVersionRange = ApiVersionRange::new(ApiVersion(Int16(4)), ApiVersion(Int16(4)));
    const FIRST_TAGGED_FIELD_IN_REQUEST_VERSION: ApiVersion = FetchRequest::FIRST_TAGGED_FIELD_IN_REQUEST_VERSION;
}

impl<W: Write> WriteVersionedType<W> for RawFetch {
    fn write_versioned(&self, writer: &mut W, version: ApiVersion) -> Result<(), WriteVersionedError> {
        self.0.write_versioned(writer, version)
    }
}

impl<R: Read> ReadVersionedType<R> for Answer {
    fn read_versioned(reader: &mut R, _: ApiVersion) -> Result<Self, ReadVersionedError> {
        let (_throttle_ms, topics) = (Int32::read(reader)?, Int32::read(reader)?.0);
        let mut answer = Answer { error: None, aborted: Aborted::default(), batches: Vec::new() };
        // A broker that throttles the client names no topic.
        if topics == 0 {
            return Ok(answer);
        }
        let (_name, partitions, _index) = (String_::read(reader)?, Int32::read(reader)?.0, Int32::read(reader)?);
        if (topics, partitions) != (1, 1) {
            return Err(ReadError::Malformed("the answer is not for one partition".into()).into());
        }
        answer.error = ProtocolError::new(Int16::read(reader)?.0);
        let (_high_watermark, _last_stable_offset) = (Int64::read(reader)?, Int64::read(reader)?);
        for _ in 0..Int32::read(reader)?.0 {
            let (producer, first_offset) = (Int64::read(reader)?.0, Int64::read(reader)?.0);
            answer.aborted.ahead.push(Reverse((first_offset, producer)));
        }
        answer.batches = NullableBytes::read(reader)?.0.unwrap_or_default();
        Ok(answer)
    }
}

#[cfg(test)]
mod tests {
    use kafka_records::Producer;

    use super::*;

    /// Each character of `log` is a batch: a letter is in a transaction of that producer, its capital is the marker, and
    /// `.` is in no transaction. `aborted` has first offsets and producers. The result has the batches that pass.
    fn passed(log: &str, aborted: &[(i64, char)]) -> String {
        let id = |letter: char| letter.to_ascii_lowercase() as i64;
        let ahead = aborted.iter().map(|(offset, producer)| Reverse((*offset, id(*producer)))).collect();
        let mut aborted = Aborted { ahead, open: HashSet::new() };
        let passes = |(offset, letter): (i64, char)| {
            let header = Header {
                is_transactional: letter != '.',
                is_control: letter.is_uppercase(),
                producer: Some(Producer { id: id(letter), epoch: 0, sequence: 0 }),
                ..Header::at(offset)
            };
            if aborted.lets_pass(&header) { letter } else { '-' }
        };
        (0..).zip(log.chars()).map(passes).collect()
    }

    #[test]
    fn only_markers_and_the_batches_of_aborted_transactions_are_left_out() {
        assert_eq!(passed("ab.AB", &[]), "ab.--");
        assert_eq!(passed("aAab.aAaBA", &[(2, 'a')]), "a--b.--a--");
        assert_eq!(passed("aAaAaAbB", &[(4, 'a'), (-5, 'a'), (9, 'b')]), "--a---b-");
    }
}
