//! One connection to a broker, shared by producers, consumers and requests.
//!
//! A single task owns the socket. It writes the contents of [`Outgoing`] and routes incoming frames. The task ends when
//! the peer disconnects or stops responding, and then notifies all registered producers, consumers and requests. A
//! connection never reconnects; its users ask the client for a new one.

mod handshake;
mod limited;
mod outgoing;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use parking_lot::Mutex;
use pulsar_proto::proto::command_topic_migrated::ResourceType;
use pulsar_proto::proto::{CommandMessage, CommandPing, CommandPong, CommandSendError, CommandSendReceipt};
use pulsar_proto::{Command, Frame, FrameDecoder, NO_REQUEST, PayloadBlock};
use runtime::TaskKind;
use rustc_hash::FxHashMap;
use tls::ClientTls;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::{Notify, oneshot};
use tokio::time::{sleep, timeout};
use tracing::{debug, warn};

use self::handshake::{Established, Socket, establish};
use self::outgoing::Outgoing;
use crate::client::ClientOptions;
use crate::credentials::Credentials;
use crate::embedded::DialedSocket;
use crate::error::{ConnectError, RequestError};
use crate::memory::MemoryAccount;
use crate::migration::Migration;

/// The address of a broker, reached either directly or through a proxy.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Target {
    /// The `host:port` to which the socket connects.
    pub(crate) physical: String,
    /// The `host:port` of the broker, if `physical` is a proxy.
    pub(crate) behind_proxy: Option<String>,
}

impl Target {
    pub(crate) fn direct(address: &str) -> Self {
        Target { physical: address.to_owned(), behind_proxy: None }
    }
}

/// How a broker is reached.
pub(crate) enum Transport<'a> {
    /// Over the network, with TLS unless it is `None`.
    Tcp(Option<&'a ClientTls>),
    /// Through a connection that is open and needs no credentials.
    Open(Box<dyn DialedSocket>),
}

/// An event that a connection delivers to a producer.
#[derive(Debug)]
pub(crate) enum ToProducer {
    Receipt(CommandSendReceipt),
    Refused(CommandSendError),
    /// The broker closed the producer or the connection was lost. The producer must be reopened.
    Gone,
    /// The broker closed the producer and reported that the topic already has a new owner.
    Moved,
    /// The producer must be opened in another cluster from now on. The broker is about to close or refuse it.
    Migrated(Migration),
}

/// An event that a connection delivers to a consumer.
#[derive(Debug)]
pub(crate) enum ToConsumer {
    Message(CommandMessage, PayloadBlock),
    EndOfTopic,
    /// Whether the consumer is the one of its failover subscription that gets the messages.
    Active(bool),
    /// The consumer must subscribe in another cluster from now on. The broker is about to close or refuse it.
    Migrated(Migration),
    /// The broker closed the consumer or the connection was lost. The consumer must resubscribe.
    Gone,
}

/// Receives the events of one registered producer or consumer. It is called on the connection's task and must not
/// block.
pub(crate) trait Route<E>: Send + Sync {
    fn on_event(&self, event: E);
}

/// A handle to an open connection. It is cheap to clone, and all clones share the socket.
#[derive(Clone)]
pub(crate) struct Connection {
    inner: Arc<Inner>,
}

/// The state shared by the handles and the connection's task.
struct Inner {
    address: String,
    max_message_bytes: usize,
    protocol_version: i32,
    request_timeout: Duration,
    keep_alive: Duration,
    outgoing: Mutex<Outgoing>,
    /// Wakes the writer when `outgoing` has new data or the connection is closing.
    outgoing_ready: Notify,
    routes: Mutex<Routes>,
    next_request_id: AtomicU64,
    /// Whether any data has arrived since the last keep-alive check.
    received_data: AtomicBool,
    credentials: Credentials,
    /// Notified when the server sends an AUTH_CHALLENGE to request fresh credentials.
    challenged: Notify,
    closing: AtomicBool,
    /// Notified when `closing` is set.
    close_requested: Notify,
    /// The account that pays for received messages and unwritten output, if the client has a memory limit.
    memory: Option<MemoryAccount>,
    /// Whether reading waits for memory.
    is_paused: AtomicBool,
}

/// The recipients of incoming frames, by request id, producer id and consumer id.
#[derive(Default)]
struct Routes {
    /// Whether the connection is lost. No more events are delivered and no more routes can be registered.
    lost: bool,
    requests: FxHashMap<u64, oneshot::Sender<Result<Command, RequestError>>>,
    producers: FxHashMap<u64, Arc<dyn Route<ToProducer>>>,
    consumers: FxHashMap<u64, Arc<dyn Route<ToConsumer>>>,
}

/// How long a closing connection with a memory limit waits for the server to accept its output.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

impl Connection {
    /// Connects and performs the handshake, all within the connect timeout.
    pub(crate) async fn open(
        target: &Target,
        transport: Transport<'_>,
        options: &ClientOptions,
        memory: Option<MemoryAccount>,
    ) -> Result<Self, ConnectError> {
        let after = options.connect_timeout;
        let timed_out = |_| ConnectError::Timeout { address: target.physical.clone(), after };
        let established = timeout(after, establish(target, transport, &options.credentials)).await;
        let Established { socket, buffer, server, auth_data } = established.map_err(timed_out)??;
        let inner = Arc::new(Inner {
            address: target.physical.clone(),
            max_message_bytes: server.max_message_bytes,
            protocol_version: server.protocol_version,
            request_timeout: options.operation_timeout,
            keep_alive: options.keep_alive,
            outgoing: Mutex::default(),
            outgoing_ready: Notify::new(),
            routes: Mutex::default(),
            next_request_id: AtomicU64::new(1),
            received_data: AtomicBool::new(true),
            credentials: options.credentials.clone(),
            challenged: Notify::new(),
            closing: AtomicBool::new(false),
            close_requested: Notify::new(),
            memory,
            is_paused: AtomicBool::new(false),
        });
        // The task ends by itself when the peer disconnects or after `close`.
        let kind = TaskKind::Connection("connection to a broker");
        match socket {
            Socket::Plaintext(socket) => {
                runtime::spawn(kind, run(inner.clone(), socket.into_split(), buffer, auth_data))
            }
            Socket::Open(socket) => {
                runtime::spawn(kind, run(inner.clone(), tokio::io::split(socket), buffer, auth_data))
            }
            Socket::Tls(socket) => {
                runtime::spawn(kind, run(inner.clone(), tokio::io::split(socket), buffer, auth_data))
            }
        };
        Ok(Connection { inner })
    }

    /// Returns the maximum size of metadata plus payload that the server accepts.
    pub(crate) fn max_message_bytes(&self) -> usize {
        self.inner.max_message_bytes
    }

    /// Whether the server can parse the schema. `AUTO_CONSUME` came with protocol version 21.
    pub(crate) fn understands(&self, schema: &crate::schema::Schema) -> bool {
        schema.r#type() != crate::schema::SchemaType::AutoConsume || self.inner.protocol_version >= 21
    }

    pub(crate) fn address(&self) -> &str {
        &self.inner.address
    }

    pub(crate) fn is_lost(&self) -> bool {
        self.inner.routes.lock().lost
    }

    /// Sends a command that has no response matched by request id.
    pub(crate) fn send(&self, command: impl Into<Command>) {
        self.inner.outgoing.lock().command(command.into());
        self.inner.outgoing_ready.notify_one();
    }

    /// Sends a SEND frame. `head` is everything that precedes the payload block.
    pub(crate) fn send_block(&self, head: &[u8], payload: Bytes) {
        let mut outgoing = self.inner.outgoing.lock();
        // A message that has timed out leaves its producer's queue, but stays in this one until it is written.
        if let Some(lease) = self.inner.memory.as_ref().and_then(|memory| memory.charge_queued(payload.len())) {
            outgoing.hold(lease);
        }
        outgoing.block(head, payload);
        drop(outgoing);
        self.inner.outgoing_ready.notify_one();
    }

    /// Sends a request and waits for its response. `make` builds the command from the request id.
    pub(crate) async fn request<C: Into<Command>>(&self, make: impl FnOnce(u64) -> C) -> Result<Command, RequestError> {
        let id = self.inner.next_request_id.fetch_add(1, Ordering::Relaxed);
        let (answer, answered) = oneshot::channel();
        {
            let mut routes = self.inner.routes.lock();
            if routes.lost {
                return Err(self.lost());
            }
            routes.requests.insert(id, answer);
        }
        self.send(make(id));
        let after = self.inner.request_timeout;
        match timeout(after, answered).await {
            Ok(answer) => answer.unwrap_or_else(|_| Err(self.lost())),
            Err(_) => {
                self.inner.routes.lock().requests.remove(&id);
                Err(RequestError::NoAnswer { address: self.inner.address.clone(), after })
            }
        }
    }

    pub(crate) fn lost(&self) -> RequestError {
        RequestError::Lost { address: self.inner.address.clone() }
    }

    pub(crate) fn unexpected(&self) -> RequestError {
        RequestError::Unexpected { address: self.inner.address.clone() }
    }

    /// Registers `route` for the events of producer `id`. Returns false if the connection is lost.
    pub(crate) fn add_producer(&self, id: u64, route: Arc<dyn Route<ToProducer>>) -> bool {
        let mut routes = self.inner.routes.lock();
        if !routes.lost {
            routes.producers.insert(id, route);
        }
        !routes.lost
    }

    pub(crate) fn remove_producer(&self, id: u64) {
        self.inner.routes.lock().producers.remove(&id);
    }

    /// Registers `route` for the events of consumer `id`. Returns false if the connection is lost.
    pub(crate) fn add_consumer(&self, id: u64, route: Arc<dyn Route<ToConsumer>>) -> bool {
        let mut routes = self.inner.routes.lock();
        if !routes.lost {
            routes.consumers.insert(id, route);
        }
        !routes.lost
    }

    pub(crate) fn remove_consumer(&self, id: u64) {
        self.inner.routes.lock().consumers.remove(&id);
    }

    /// Closes the connection after the queued output has been written.
    pub(crate) fn close(&self) {
        self.inner.closing.store(true, Ordering::Release);
        self.inner.close_requested.notify_one();
        self.inner.outgoing_ready.notify_one();
    }
}

/// The connection's task: reads, writes and refreshes authentication until one of them ends, then notifies all routes.
async fn run(
    inner: Arc<Inner>,
    (reader, writer): (impl AsyncRead + Unpin, impl AsyncWrite + Unpin),
    buffer: BytesMut,
    auth_data: Bytes,
) {
    // The first branch to finish ends the connection, because a half-open connection is useless. Unfinished work of the
    // other branches is dropped.
    let why = runtime::select! {
        why = read(&inner, reader, buffer) => why,
        why = write(&inner, writer) => why,
        why = keep_alive(&inner) => why,
        why = refresh_authentication(&inner, auth_data) => why,
        why = close_timeout(&inner), if inner.memory.is_some() => why,
    };
    if inner.closing.load(Ordering::Acquire) {
        debug!(address = inner.address, "connection closed");
    } else {
        warn!(address = inner.address, why, "connection lost");
    }
    let Routes { requests, producers, consumers, .. } =
        std::mem::replace(&mut *inner.routes.lock(), Routes { lost: true, ..Default::default() });
    for answer in requests.into_values() {
        // An error means that the caller has stopped waiting.
        let _ = answer.send(Err(RequestError::Lost { address: inner.address.clone() }));
    }
    producers.into_values().for_each(|producer| producer.on_event(ToProducer::Gone));
    consumers.into_values().for_each(|consumer| consumer.on_event(ToConsumer::Gone));
}

/// Resolves when a closing connection should give up its output, whose memory other clients may need.
async fn close_timeout(inner: &Inner) -> String {
    inner.close_requested.notified().await;
    tokio::time::sleep(CLOSE_TIMEOUT).await;
    "closed by the client".to_owned()
}

/// The size of the read buffer. It holds several batches, so that one system call reads many messages.
const READ_BYTES: usize = 256 << 10;

/// Answers each AUTH_CHALLENGE with fresh credentials, without which the server would close the connection. Returns the
/// reason for failure if they cannot be obtained.
async fn refresh_authentication(inner: &Inner, mut auth_data: Bytes) -> String {
    loop {
        inner.challenged.notified().await;
        auth_data = match inner.credentials.auth_data(Some(&auth_data)).await {
            Ok(fresh) => fresh,
            Err(error) => return format!("cannot refresh the credentials: {error}"),
        };
        inner.outgoing.lock().command(handshake::auth_response(&inner.credentials, auth_data.clone()));
        inner.outgoing_ready.notify_one();
    }
}

/// Reads and routes frames until the connection fails, and returns the reason.
async fn read(inner: &Inner, mut socket: impl AsyncRead + Unpin, mut buffer: BytesMut) -> String {
    if let Some(memory) = &inner.memory {
        let Err(why) = limited::read(inner, memory, socket, buffer).await;
        return why;
    }
    let decoder = FrameDecoder::new(inner.max_message_bytes);
    loop {
        loop {
            match decoder.decode(&mut buffer) {
                Ok(Some(frame)) => {
                    if let Err(why) = inner.route(frame) {
                        return why;
                    }
                }
                Ok(None) => break,
                Err(error) => return error.to_string(),
            }
        }
        let missing = match decoder.missing(&buffer) {
            Ok(missing) => missing,
            Err(error) => return error.to_string(),
        };
        if buffer.capacity() - buffer.len() < missing.max(READ_BYTES / 8) {
            buffer.reserve(missing.max(READ_BYTES));
        }
        match socket.read_buf(&mut buffer).await {
            Ok(0) => return "closed by the server".to_owned(),
            Ok(_) => inner.received_data.store(true, Ordering::Relaxed),
            Err(error) => return error.to_string(),
        }
    }
}

/// Writes queued output until the connection fails or is closed, and returns the reason.
async fn write(inner: &Inner, mut socket: impl AsyncWrite + Unpin) -> String {
    loop {
        let mut pieces = inner.outgoing.lock().take();
        if pieces.has_remaining() {
            if let Err(error) = socket.write_all_buf(&mut pieces).await {
                return error.to_string();
            }
            // TLS buffers the last record until it is flushed.
            if let Err(error) = socket.flush().await {
                return error.to_string();
            }
            continue;
        }
        if inner.closing.load(Ordering::Acquire) {
            // An error means that the peer has already disconnected.
            let _ = socket.shutdown().await;
            return "closed by the client".to_owned();
        }
        inner.outgoing_ready.notified().await;
    }
}

/// Sends a PING when the server is silent, and returns the reason when it stays so. This does not wait for the writer,
/// which a dead peer blocks.
async fn keep_alive(inner: &Inner) -> String {
    let mut ping_sent = false;
    loop {
        sleep(inner.keep_alive).await;
        match (inner.received_data.swap(false, Ordering::Relaxed), ping_sent) {
            // The server's pings are not being read, so show it unasked that this side is alive.
            _ if inner.is_paused.load(Ordering::Relaxed) => {
                inner.outgoing.lock().command(CommandPong {}.into());
                inner.outgoing_ready.notify_one();
                ping_sent = false;
            }
            (true, _) => ping_sent = false,
            (false, false) => {
                inner.outgoing.lock().command(CommandPing {}.into());
                inner.outgoing_ready.notify_one();
                ping_sent = true;
            }
            (false, true) => return format!("keep-alive timeout: no data received for {:?}", inner.keep_alive * 2),
        }
    }
}

impl Inner {
    fn route(&self, Frame { command, payload }: Frame) -> Result<(), String> {
        match (command, payload) {
            (Command::SendReceipt(receipt), _) => self.to_producer(receipt.producer_id, ToProducer::Receipt(receipt)),
            (Command::SendError(error), _) => self.to_producer(error.producer_id, ToProducer::Refused(error)),
            (Command::Message(message), Some(block)) => {
                self.to_consumer(message.consumer_id, ToConsumer::Message(*message, block));
            }
            (Command::Ping(_), _) => {
                self.outgoing.lock().command(CommandPong {}.into());
                self.outgoing_ready.notify_one();
            }
            (Command::AuthChallenge(_), _) => self.challenged.notify_one(),
            (Command::CloseProducer(close), _) => {
                let producer = self.routes.lock().producers.remove(&close.producer_id);
                if let Some(producer) = producer {
                    let has_owner =
                        close.assigned_broker_service_url.or(close.assigned_broker_service_url_tls).is_some();
                    producer.on_event(if has_owner { ToProducer::Moved } else { ToProducer::Gone });
                }
            }
            (Command::CloseConsumer(close), _) => {
                let consumer = self.routes.lock().consumers.remove(&close.consumer_id);
                if let Some(consumer) = consumer {
                    consumer.on_event(ToConsumer::Gone);
                }
            }
            (Command::ReachedEndOfTopic(end), _) => self.to_consumer(end.consumer_id, ToConsumer::EndOfTopic),
            // The producer waits for exclusive access, and a second response follows.
            (Command::ProducerSuccess(success), _) if !success.producer_ready() => {}
            (Command::ActiveConsumerChange(change), _) => {
                self.to_consumer(change.consumer_id, ToConsumer::Active(change.is_active()));
            }
            (Command::TopicMigrated(to), _) => match to.resource_type() {
                ResourceType::Producer => self.to_producer(to.resource_id, ToProducer::Migrated(to.into())),
                ResourceType::Consumer => self.to_consumer(to.resource_id, ToConsumer::Migrated(to.into())),
            },
            (Command::Error(error), _) => {
                let (code, message) = (error.error(), error.message.clone());
                if error.request_id == NO_REQUEST {
                    return Err(format!("{message} ({code:?})"));
                }
                self.answer(error.request_id, Err(RequestError::Refused { code, message }));
            }
            (command, _) => {
                if let Some(id) = request_id(&command) {
                    self.answer(id, Ok(command));
                }
                // All other commands are notifications that this client ignores.
            }
        }
        Ok(())
    }

    fn to_producer(&self, id: u64, event: ToProducer) {
        // The handler is called without the lock, because it may add or remove routes.
        let producer = self.routes.lock().producers.get(&id).cloned();
        if let Some(producer) = producer {
            producer.on_event(event);
        }
    }

    fn to_consumer(&self, id: u64, event: ToConsumer) {
        let consumer = self.routes.lock().consumers.get(&id).cloned();
        if let Some(consumer) = consumer {
            consumer.on_event(event);
        }
    }

    fn answer(&self, id: u64, answer: Result<Command, RequestError>) {
        if let Some(waiting) = self.routes.lock().requests.remove(&id) {
            // An error means that the caller has stopped waiting.
            let _ = waiting.send(answer);
        }
    }
}

/// Returns the id of the request to which `command` is the response.
fn request_id(command: &Command) -> Option<u64> {
    match command {
        Command::Success(answer) => Some(answer.request_id),
        Command::ScalableTopicUpdate(answer) => Some(answer.session_id),
        Command::ProducerSuccess(answer) => Some(answer.request_id),
        Command::GetOrCreateSchemaResponse(answer) => Some(answer.request_id),
        Command::LookupTopicResponse(answer) => Some(answer.request_id),
        Command::PartitionMetadataResponse(answer) => Some(answer.request_id),
        Command::GetTopicsOfNamespaceResponse(answer) => Some(answer.request_id),
        Command::GetLastMessageIdResponse(answer) => Some(answer.request_id),
        Command::EndTxnOnPartitionResponse(answer) => Some(answer.request_id),
        Command::EndTxnOnSubscriptionResponse(answer) => Some(answer.request_id),
        Command::GetSchemaResponse(answer) => Some(answer.request_id),
        Command::TcClientConnectResponse(answer) => Some(answer.request_id),
        Command::NewTxnResponse(answer) => Some(answer.request_id),
        Command::AddPartitionToTxnResponse(answer) => Some(answer.request_id),
        Command::AddSubscriptionToTxnResponse(answer) => Some(answer.request_id),
        Command::EndTxnResponse(answer) => Some(answer.request_id),
        Command::AckResponse(answer) => answer.request_id,
        _ => None,
    }
}
