//! Minimal clients of Kafka, MQTT, AMQP and RocketMQ. The libraries of these protocols open real sockets, so they cannot
//! be simulated.
//!
//! Each protocol has a [`Client`] that outlasts faults, and a connection for scripts, which share their encoding.
//! The `fallible` connections are for histories that judge single answers: they return an error where those panic.

pub(super) mod amqp;
pub(super) mod kafka;
pub(super) mod mqtt;
mod queue_moves;
pub(super) mod rocketmq;
mod socket;
pub(super) mod web_socket;

use std::net::IpAddr;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use tokio::io::AsyncReadExt as _;
use tokio::time::{sleep, timeout};

pub(super) use self::kafka::changelog::Changelog;
pub(super) use self::kafka::group::Group;
pub(super) use self::kafka::membership::GroupProtocol;
pub(super) use self::kafka::{TransactionalProducer, committed_offset, follow_offset};
pub(super) use self::mqtt::retained_message;
pub(super) use self::socket::Access;
use self::socket::Socket;
use super::PATIENCE;
use super::cluster::Region;
use crate::process::AnyError;

/// How long a consumer waits for messages before it returns none.
pub(super) const POLL_TIME: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Protocol {
    Kafka,
    Mqtt,
    Amqp,
    RocketMq,
}

/// An answer that no fault can excuse. After every other error, a client tries again.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct Violation(String);

pub(super) type Attempt<T> = Result<T, AnyError>;

/// The client of one topic. A call takes the connections that it uses out of the client and puts them back when it
/// succeeds, so the call after a failure or a timeout connects again, through `broker`.
#[async_trait(?Send)]
pub(super) trait Client {
    /// Returns when the message is confirmed. The next call repeats the message if this one fails.
    async fn publish(&mut self, broker: IpAddr, payload: &Bytes) -> Attempt<()>;

    /// Returns the next messages, and acknowledges them now or in the next call.
    async fn receive(&mut self, broker: IpAddr) -> Attempt<Vec<Bytes>>;

    /// Says goodbye, if the client does more for that than to drop its connections.
    async fn close(&mut self) {}
}

impl Protocol {
    /// `topic` is a name within the clients' namespace.
    pub(super) fn client(self, topic: &str) -> Box<dyn Client> {
        match self {
            Protocol::Kafka => Box::new(kafka::Kafka::new(topic)),
            Protocol::Mqtt => Box::new(mqtt::Mqtt::new(topic)),
            Protocol::Amqp => Box::new(amqp::Amqp::new(topic)),
            Protocol::RocketMq => Box::new(rocketmq::RocketMq::new(topic)),
        }
    }
}

/// Repeats `call` with any broker until it succeeds or finds a violation.
pub(super) async fn retry<T>(region: &Region, mut call: impl AsyncFnMut(IpAddr) -> Attempt<T>) -> Result<T, String> {
    loop {
        match attempt(call(region.any_broker())).await {
            Ok(result) => return Ok(result),
            Err(error) if error.is::<Violation>() => return Err(error.to_string()),
            Err(_) => sleep(Duration::from_millis(300)).await,
        }
    }
}

async fn attempt<T>(call: impl Future<Output = Attempt<T>>) -> Attempt<T> {
    let result = timeout(Duration::from_secs(8), call).await.unwrap_or_else(|elapsed| Err(elapsed.into()));
    result.inspect_err(|error| tracing::info!(%error, "a simulated client has failed"))
}

/// Waits for something that must come.
pub(super) async fn patiently<T>(what: &str, waiting: impl Future<Output = T>) -> T {
    timeout(PATIENCE, waiting).await.unwrap_or_else(|_| panic!("waited in vain for {what}"))
}

/// Takes the open connection, or connects.
async fn take_or_connect(open: &mut Option<Socket>, broker: IpAddr, port: u16) -> Attempt<Socket> {
    match open.take() {
        Some(socket) => Ok(socket),
        None => connect(broker, port).await,
    }
}

async fn connect(broker: IpAddr, port: u16) -> Attempt<Socket> {
    let mut socket = Socket::connect(broker, port).await?;
    if let Some(token) = Access::token().filter(|_| port == kafka::PORT) {
        Box::pin(kafka::log_in(&mut socket, "public/default", &token)).await?;
    }
    Ok(socket)
}

/// Reads the first byte of a frame, unless none comes within [`POLL_TIME`].
async fn poll_byte(socket: &mut Socket) -> std::io::Result<Option<u8>> {
    timeout(POLL_TIME, socket.read_u8()).await.ok().transpose()
}

/// Puts a length of four bytes in front.
fn long(bytes: &[u8]) -> Vec<u8> {
    [&(bytes.len() as u32).to_be_bytes()[..], bytes].concat()
}

async fn read_long(socket: &mut Socket) -> std::io::Result<Bytes> {
    let mut bytes = vec![0; socket.read_u32().await? as usize];
    socket.read_exact(&mut bytes).await?;
    Ok(bytes.into())
}

pub(super) fn expect(is_success: bool, answer: impl std::fmt::Debug) -> Attempt<()> {
    if is_success { Ok(()) } else { Err(format!("{answer:?}").into()) }
}

pub(super) fn require(holds: bool, otherwise: impl ToString) -> Attempt<()> {
    if holds { Ok(()) } else { Err(Violation(otherwise.to_string()).into()) }
}
