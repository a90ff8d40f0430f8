//! The source's own connections to Kafka's brokers.
//!
//! The driver's fetch is not used: it cannot read the markers of transactions or a header without a value, has no choice
//! of the isolation level, and hides where a batch ends. Nor does the driver know consumer groups. So this module sends
//! the requests of `wire`, and `kafka_records` reads the batches.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashMap, HashSet};
use std::io;
use std::pin::Pin;
use std::sync::Arc;

use connector::{Error, rustls};
use kafka_records::Header;
use rsasl::prelude::{Mechname, SASLClient, SASLConfig};
use rskafka::client::error::ProtocolError;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::wire::{self, Failure, Request};
use super::{Sasl, Topic, in_time};
use crate::{Address, not_connected};

/// The limit of one answer. Kafka exceeds it if the first batch is larger.
pub(super) const FETCH_BYTES: i32 = 1 << 20;
/// The limit on an answer, and on a batch after decompression.
pub(super) const MAX_BYTES: usize = 100 << 20;

/// A connection to one broker. After an error it must be dropped.
pub(super) struct Broker {
    stream: Pin<Box<dyn Stream>>,
    client_id: String,
    correlation_id: i32,
}

/// What is the same in all fetches of a source.
#[derive(Clone, Copy)]
pub(crate) struct Options {
    pub min_bytes: i32,
    pub reads_committed: bool,
}

/// The answer for one partition.
pub(crate) struct Answer {
    pub error: Option<ProtocolError>,
    pub aborted: Aborted,
    /// The first batch may begin before the offset that was asked for, and the last may be cut short.
    pub batches: Vec<u8>,
}

/// The aborted transactions that overlap an answer. Kafka lists them only with `read_committed`.
#[derive(Default)]
pub(crate) struct Aborted {
    /// The first offset and the producer of those that have not begun yet.
    ahead: BinaryHeap<Reverse<(i64, i64)>>,
    /// The producers of those that have begun, and have not had their marker.
    open: HashSet<i64>,
}

trait Stream: AsyncRead + AsyncWrite + Send {}

impl<T: AsyncRead + AsyncWrite + Send> Stream for T {}

/// Returns the address of each partition that has a leader.
pub(super) async fn leaders(topic: &Topic) -> Result<HashMap<i32, Address>, Error> {
    let doing = "cannot find the leaders of the partitions in Kafka";
    let answer = ask_any(topic, doing, &wire::leaders(&topic.name)).await?;
    answer.map_err(|failure| Error::unavailable(doing, &failure))
}

/// Returns the offsets that a consumer group has committed, or `None` if this user may not describe the group.
pub(super) async fn committed_offsets(
    topic: &Topic,
    group: &str,
    partitions: &[i32],
) -> Result<Option<HashMap<i32, i64>>, Error> {
    let doing = &format!("cannot read the offsets of the group {group} in Kafka");
    let answer = match ask_any(topic, doing, &wire::coordinator(group)).await? {
        Ok(coordinator) => {
            let request = wire::committed_offsets(group, &topic.name, partitions);
            in_time(doing, Broker::connect(topic, &coordinator).await?.ask(&request)).await?
        }
        Err(failure) => Err(failure),
    };
    match answer {
        Err(Failure::Refused(ProtocolError::GroupAuthorizationFailed)) => Ok(None),
        answer => answer.map(Some).map_err(|failure| Error::unavailable(doing, &failure)),
    }
}

/// Returns the response of the first bootstrap server that gives one.
async fn ask_any<T>(topic: &Topic, doing: &str, request: &Request<T>) -> Result<Result<T, Failure>, Error> {
    let mut outcome = Err(not_connected());
    for server in &topic.servers {
        outcome = async { in_time(doing, Broker::connect(topic, server).await?.ask(request)).await }.await;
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
            let mut broker = Broker { stream, client_id: topic.client_id.clone(), correlation_id: 0 };
            if let Some(sasl) = &topic.sasl {
                broker.authenticate(sasl).await?;
            }
            Ok::<_, Box<dyn std::error::Error>>(broker)
        };
        in_time(&format!("cannot connect to Kafka at {address}"), open).await
    }

    pub(super) async fn fetch(
        &mut self,
        topic: &Topic,
        index: i32,
        offset: i64,
        options: Options,
    ) -> Result<Answer, Error> {
        let doing = "cannot fetch from Kafka";
        let answer = in_time(doing, self.ask(&wire::fetch(&topic.name, index, offset, options))).await?;
        answer.map_err(|failure| Error::unavailable(doing, &failure))
    }

    async fn authenticate(&mut self, sasl: &Sasl) -> Result<(), Box<dyn std::error::Error>> {
        self.ask(&wire::sasl_handshake(&sasl.mechanism)).await??;
        let client = SASLClient::new(SASLConfig::with_credentials(None, sasl.user.clone(), sasl.password.clone())?);
        let mut session = client.start_suggested(&[Mechname::parse(sasl.mechanism.as_bytes())?])?;
        let mut received: Option<Vec<u8>> = None;
        loop {
            let mut token = Vec::new();
            let state = session.step(received.as_deref(), &mut token)?;
            if state.has_sent_message() {
                received = Some(self.ask(&wire::sasl_authenticate(&token)).await??);
            }
            if state.is_finished() {
                return Ok(());
            }
        }
    }

    async fn ask<T>(&mut self, request: &Request<T>) -> io::Result<Result<T, Failure>> {
        self.correlation_id = self.correlation_id.wrapping_add(1);
        self.stream.write_all(&request.frame(self.correlation_id, &self.client_id)).await?;
        self.stream.flush().await?;
        let length = self.stream.read_u32().await? as usize;
        if length > MAX_BYTES {
            return Err(io::Error::other(format!("the response has {length} bytes; does the port expect TLS?")));
        }
        let mut response = vec![0; length];
        self.stream.read_exact(&mut response).await?;
        Ok(request.parse(self.correlation_id, &response))
    }
}

impl Aborted {
    pub(super) fn add(&mut self, first_offset: i64, producer: i64) {
        self.ahead.push(Reverse((first_offset, producer)));
    }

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
