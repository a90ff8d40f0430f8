//! The [`Client`] handle: options, the connection pool, and id allocation for producers and consumers.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use pulsar_proto::{Domain, TopicName};
use runtime::Backoff;
use rustc_hash::FxHashMap;
use tls::ClientTls;
use tokio::time::{Instant, sleep};

use crate::address::ServiceUrl;
use crate::connection::{Connection, Target, Transport};
use crate::consumer::{Consumer, ConsumerOptions, Topics};
use crate::credentials::Credentials;
use crate::embedded::{Dial, DialedSocket, Embedding};
use crate::error::{ConnectError, OpenError, RequestError};
use crate::memory::MemoryAccount;
use crate::migration::Migration;
use crate::producer::{Producer, ProducerOptions};
use crate::reader::{Reader, ReaderOptions, StartPosition};
use crate::time::now;

/// Connection, timeout and security settings of a [`Client`].
#[derive(Debug, Clone)]
pub struct ClientOptions {
    /// The timeout for the TCP connection and the handshake together.
    pub connect_timeout: Duration,
    /// The timeout of a request. It also limits how long opening a topic is retried while a server is starting.
    pub operation_timeout: Duration,
    /// The number of connections to each broker, at least 1. Producers and consumers are distributed over them.
    pub connections_per_broker: usize,
    /// The maximum delay between two reconnection attempts.
    pub longest_backoff: Duration,
    /// A connection gets a PING after this much silence, and is closed after twice as much.
    pub keep_alive: Duration,
    /// The TLS configuration, including trusted certificates. Without it, `pulsar+ssl://` addresses are rejected.
    pub tls: Option<ClientTls>,
    pub credentials: Credentials,
    /// The name of the advertised listener to request in lookups, or `None` for the broker's first one.
    pub listener: Option<String>,
}

impl Default for ClientOptions {
    fn default() -> Self {
        ClientOptions {
            connect_timeout: Duration::from_secs(10),
            operation_timeout: Duration::from_secs(30),
            connections_per_broker: 1,
            longest_backoff: Duration::from_secs(5),
            keep_alive: Duration::from_secs(30),
            tls: None,
            credentials: Credentials::default(),
            listener: None,
        }
    }
}

/// A handle to a Pulsar cluster. It is cheap to clone, and all clones share their connections. It must be used within a
/// tokio runtime.
#[derive(Clone)]
pub struct Client {
    inner: Arc<Inner>,
}

/// The state that all clones of a [`Client`] share.
struct Inner {
    url: ServiceUrl,
    options: ClientOptions,
    embedding: Option<Embedding>,
    dial: Option<Dial>,
    /// The addresses of the broker in this process, if the client is embedded.
    local_hosts: Vec<String>,
    /// Shared with the clients for the clusters that topics are migrated to, so that closing ends their connections too.
    pool: Arc<Mutex<ConnectionPool>>,
    /// The index of the service URL's host to try first: the last one that was reachable.
    next_host: AtomicUsize,
    /// A counter that distributes producers and consumers round-robin over a broker's connections.
    next_connection: AtomicUsize,
    next_id: Arc<AtomicU64>,
}

#[derive(Default)]
struct ConnectionPool {
    closed: bool,
    /// The connections by broker and by index, which is below `connections_per_broker`.
    by_target: FxHashMap<(Target, usize), Arc<ConnectionSlot>>,
}

/// One pooled connection. The task that holds the lock connects, while the others wait and then share the connection.
/// The lock guards nothing else.
type ConnectionSlot = tokio::sync::Mutex<Slot>;

#[derive(Default)]
struct Slot {
    connection: Option<Connection>,
    /// The last attempt that the broker did not answer, and when it ended. Those who waited for it share its error.
    timeout: Option<(Instant, ConnectError)>,
}

const FIRST_BACKOFF: Duration = Duration::from_millis(100);

impl Client {
    /// Creates a client. It does not connect until a producer, consumer or reader is opened.
    pub fn new(url: ServiceUrl, options: ClientOptions) -> Self {
        Self::create(url, options, None, None)
    }

    /// Creates a client inside the process of the broker whose advertised address is `url`.
    pub fn embedded(url: ServiceUrl, options: ClientOptions, embedding: Embedding) -> Self {
        Self::create(url, options, Some(embedding), None)
    }

    /// Creates a client that first tries `dial` for each of its connections.
    pub fn dialing(url: ServiceUrl, options: ClientOptions, dial: Dial) -> Self {
        Self::create(url, options, None, Some(dial))
    }

    fn create(url: ServiceUrl, options: ClientOptions, embedding: Option<Embedding>, dial: Option<Dial>) -> Self {
        Client {
            inner: Arc::new(Inner {
                local_hosts: if embedding.is_some() { url.hosts().to_vec() } else { Vec::new() },
                url,
                options,
                embedding,
                dial,
                pool: Arc::default(),
                next_host: AtomicUsize::new(0),
                next_connection: AtomicUsize::new(0),
                next_id: Arc::default(),
            }),
        }
    }

    /// Returns the client for a topic: this one, or one for the cluster to which the topic is migrated.
    pub(crate) fn follow(&self, migration: Option<&Migration>) -> Result<Client, RequestError> {
        let Some(migration) = migration else { return Ok(self.clone()) };
        let inner = &*self.inner;
        Ok(Client {
            inner: Arc::new(Inner {
                url: migration.url(&inner.url)?,
                options: inner.options.clone(),
                embedding: inner.embedding.clone(),
                dial: inner.dial.clone(),
                local_hosts: inner.local_hosts.clone(),
                pool: inner.pool.clone(),
                next_host: AtomicUsize::new(0),
                next_connection: AtomicUsize::new(inner.next_connection.fetch_add(1, Ordering::Relaxed)),
                next_id: inner.next_id.clone(),
            }),
        })
    }

    /// Opens a producer on every partition of `topic`. The call is retried while the server is still starting.
    ///
    /// # Errors
    /// [`OpenError`] if the name is invalid, the connection fails or the server rejects the producer.
    pub async fn producer(&self, topic: &str, options: ProducerOptions) -> Result<Producer, OpenError> {
        Producer::open(self, topic, options).await
    }

    /// Subscribes to every partition of all `topics`.
    ///
    /// # Errors
    /// [`OpenError`] if any subscription fails. The consumers that were already opened are closed again.
    pub async fn subscribe(
        &self,
        topics: &[String],
        subscription: &str,
        options: ConsumerOptions,
    ) -> Result<Consumer, OpenError> {
        Consumer::open(self, topics, subscription, options, None).await
    }

    /// Subscribes to topics by name and by pattern, and keeps looking for new topics and partitions. It is no error if a
    /// pattern matches nothing yet.
    ///
    /// # Errors
    /// As [`subscribe`](Self::subscribe).
    pub async fn subscribe_all(
        &self,
        topics: Topics,
        subscription: &str,
        options: ConsumerOptions,
    ) -> Result<Consumer, OpenError> {
        Consumer::open_all(self, topics, subscription, options).await
    }

    /// Opens a reader, which uses a non-durable subscription that the server discards when the reader disconnects.
    ///
    /// # Errors
    /// [`OpenError`] if the name is invalid, the connection fails or the server rejects the reader.
    pub async fn reader(&self, topic: &str, from: StartPosition, options: ReaderOptions) -> Result<Reader, OpenError> {
        Reader::open(self, topic, from, options).await
    }

    /// Lists the persistent topics of a namespace, excluding system topics. A partitioned topic is listed once, without
    /// a partition suffix.
    ///
    /// # Errors
    /// [`OpenError`] if the request fails or returns an invalid topic name.
    pub async fn topics_of(&self, namespace: &str) -> Result<Vec<String>, OpenError> {
        let found = self.retry("list the topics of", namespace, || self.topics(namespace, Domain::Persistent)).await?;
        let mut topics = found
            .iter()
            .map(|name| TopicName::parse(name).map(|name| name.partitioned_topic().as_str().to_owned()))
            .collect::<Result<Vec<String>, _>>()?;
        topics.sort();
        topics.dedup();
        Ok(topics)
    }

    /// Checks that a broker of the service URL can be reached and accepts the credentials.
    ///
    /// # Errors
    /// [`ConnectError`] of the last broker that was tried.
    pub async fn connect(&self) -> Result<(), ConnectError> {
        self.any_broker().await.map(drop)
    }

    /// Closes all connections, which fails all open producers and consumers. Close those first so that their pending
    /// messages and acknowledgements are sent.
    pub async fn close(&self) {
        self.inner.pool.lock().closed = true;
        self.disconnect().await;
    }

    /// Closes all connections. Unlike [`close`](Self::close), this lets the client connect again.
    pub async fn disconnect(&self) {
        let connections = std::mem::take(&mut self.inner.pool.lock().by_target);
        for slot in connections.into_values() {
            if let Some(connection) = slot.lock().await.connection.take() {
                connection.close();
            }
        }
    }

    /// Allocates an id for a producer or consumer. Ids are unique within this client.
    pub(crate) fn new_id(&self) -> u64 {
        self.inner.next_id.fetch_add(1, Ordering::Relaxed)
    }

    pub(crate) fn memory(&self) -> Option<&MemoryAccount> {
        self.inner.embedding.as_ref().map(|embedding| &embedding.memory)
    }

    pub(crate) fn backoff(&self) -> Backoff {
        Backoff::new(FIRST_BACKOFF, self.inner.options.longest_backoff)
    }

    pub(crate) fn operation_timeout(&self) -> Duration {
        self.inner.options.operation_timeout
    }

    pub(crate) fn is_tls(&self) -> bool {
        self.inner.url.is_tls()
    }

    pub(crate) fn listener(&self) -> Option<&str> {
        self.inner.options.listener.as_deref()
    }

    /// Returns a connection to any reachable broker of the service URL.
    pub(crate) async fn any_broker(&self) -> Result<(Target, Connection), ConnectError> {
        let hosts = self.inner.url.hosts();
        let first = self.inner.next_host.load(Ordering::Relaxed);
        let mut failed = ConnectError::Closed;
        for index in first..first + hosts.len() {
            let target = Target::direct(&hosts[index % hosts.len()]);
            match self.lookup_connection(&target).await {
                Ok(connection) => {
                    self.inner.next_host.store(index % hosts.len(), Ordering::Relaxed);
                    return Ok((target, connection));
                }
                Err(error) => failed = error,
            }
        }
        Err(failed)
    }

    /// Sends a request to any broker of the service URL. If that is not ready or does not answer, the next request goes
    /// to the next one.
    pub(crate) async fn ask_any_broker<T, F: Future<Output = Result<T, RequestError>>>(
        &self,
        ask: impl FnOnce(Target, Connection) -> F,
    ) -> Result<T, RequestError> {
        let (target, connection) = self.any_broker().await?;
        let hosts = self.inner.url.hosts();
        let asked = hosts.iter().rposition(|host| *host == target.physical).unwrap_or(0);
        let answer = ask(target, connection).await;
        if answer.as_ref().is_err_and(RequestError::is_transient) {
            self.inner.next_host.store((asked + 1) % hosts.len(), Ordering::Relaxed);
        }
        answer
    }

    /// Returns the first pooled connection to `target`. Lookups use it because they need no connection of their own.
    pub(crate) async fn lookup_connection(&self, target: &Target) -> Result<Connection, ConnectError> {
        self.connection_at(target, 0).await
    }

    /// Returns a connection to `target` for a producer or consumer, chosen round-robin from the pool.
    pub(crate) async fn connection(&self, target: &Target) -> Result<Connection, ConnectError> {
        let turn = self.inner.next_connection.fetch_add(1, Ordering::Relaxed);
        self.connection_at(target, turn % self.inner.options.connections_per_broker.max(1)).await
    }

    /// Returns pooled connection number `index` to `target`, opening it if it is absent or lost.
    ///
    /// The future is boxed here so that the code of a connection is not compiled again in the crates that await it.
    fn connection_at<'a>(
        &'a self,
        target: &'a Target,
        index: usize,
    ) -> std::pin::Pin<Box<dyn Future<Output = Result<Connection, ConnectError>> + Send + 'a>> {
        Box::pin(self.pooled_or_opened(target, index))
    }

    async fn pooled_or_opened(&self, target: &Target, index: usize) -> Result<Connection, ConnectError> {
        let options = &self.inner.options;
        let slot = {
            let mut pool = self.inner.pool.lock();
            if pool.closed {
                return Err(ConnectError::Closed);
            }
            pool.by_target.entry((target.clone(), index)).or_default().clone()
        };
        let asked_at = Instant::now();
        let mut slot = slot.lock().await;
        if let Some(connection) = slot.connection.as_ref().filter(|connection| !connection.is_lost()) {
            return Ok(connection.clone());
        }
        if let Some((_, error)) = slot.timeout.as_ref().filter(|(ended_at, _)| *ended_at > asked_at) {
            return Err(error.clone());
        }
        let local = self.inner.embedding.as_ref().filter(|_| self.inner.local_hosts.contains(&target.physical));
        let failed = |source| ConnectError::Connect { address: target.physical.clone(), source: Arc::new(source) };
        let open: Option<Box<dyn DialedSocket>> = match (local, &self.inner.dial) {
            (Some(embedding), _) => Some(Box::new((embedding.connect)())),
            (None, Some(dial)) => dial(target.physical.clone()).await.map_err(failed)?,
            (None, None) => None,
        };
        let transport = match (open, self.inner.url.is_tls(), &options.tls) {
            (Some(socket), ..) => Transport::Open(socket),
            (None, false, _) => Transport::Tcp(None),
            (None, true, Some(tls)) => Transport::Tcp(Some(tls)),
            (None, true, None) => return Err(ConnectError::NoTls { address: target.physical.clone() }),
        };
        let opened = Connection::open(target, transport, options, self.memory().cloned()).await;
        if let Err(error @ ConnectError::Timeout { .. }) = &opened {
            slot.timeout = Some((Instant::now(), error.clone()));
        }
        let connection = opened?;
        if self.inner.pool.lock().closed {
            connection.close();
            return Err(ConnectError::Closed);
        }
        slot.connection = Some(connection.clone());
        Ok(connection)
    }

    /// Runs `attempt` and retries it while the server reports that it is not ready, up to the operation timeout. Used
    /// when a producer or consumer is first opened. `doing` completes the error message "cannot {doing} {topic}".
    pub(crate) async fn retry<T, F>(
        &self,
        doing: &'static str,
        topic: &str,
        mut attempt: impl FnMut() -> F,
    ) -> Result<T, OpenError>
    where
        F: Future<Output = Result<T, RequestError>>,
    {
        let deadline = now().instant + self.inner.options.operation_timeout;
        let mut backoff = self.backoff();
        loop {
            match attempt().await {
                Ok(done) => return Ok(done),
                Err(error) if (error.is_starting() || self.is_of_silent_owner(&error)) && now().instant < deadline => {
                    let wait = backoff.next_with_jitter(&mut random());
                    sleep(wait).await;
                }
                Err(source) => return Err(OpenError::Request { doing, topic: topic.to_owned(), source }),
            }
        }
    }

    /// Returns whether a broker has not answered although another has. So the service URL is right, and the topic of a
    /// broker that hangs will get another owner.
    fn is_of_silent_owner(&self, error: &RequestError) -> bool {
        let is_open = |slot: &Arc<ConnectionSlot>| slot.try_lock().is_ok_and(|slot| slot.connection.is_some());
        matches!(error, RequestError::Connect(ConnectError::Timeout { .. }))
            && self.inner.pool.lock().by_target.values().any(is_open)
    }
}

pub(crate) fn random() -> impl rand::Rng {
    runtime::random::Source
}
