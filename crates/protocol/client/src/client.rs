//! The client: settings, shared connections, ids.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use pulsar_proto::TopicName;
use rustc_hash::FxHashMap;
use tls::ClientTls;
use tokio::time::sleep;

use crate::address::ServiceUrl;
use crate::backoff::Backoff;
use crate::connection::{Connection, Target};
use crate::consumer::{Consumer, ConsumerOptions};
use crate::credentials::Credentials;
use crate::error::{ConnectError, OpenError, RequestError};
use crate::producer::{Producer, ProducerOptions};
use crate::reader::{Reader, ReaderOptions, StartPosition};
use crate::time::now;

/// How a client behaves towards brokers.
#[derive(Debug, Clone)]
pub struct ClientOptions {
    /// TCP connection and handshake together.
    pub connect_timeout: Duration,
    /// A request without an answer fails after this; opening a topic is tried again for as long while a server starts.
    pub operation_timeout: Duration,
    /// Connections to each broker; producers and consumers are spread over them. At least 1.
    pub connections_per_broker: usize,
    /// The longest wait between two tries to come back.
    pub longest_backoff: Duration,
    /// Whom the client believes, for `pulsar+ssl://` addresses, which are refused without it.
    pub tls: Option<ClientTls>,
    pub credentials: Credentials,
    /// Which of the addresses that brokers advertise is asked for; `None`: the first.
    pub listener: Option<String>,
}

impl Default for ClientOptions {
    fn default() -> Self {
        ClientOptions {
            connect_timeout: Duration::from_secs(10),
            operation_timeout: Duration::from_secs(30),
            connections_per_broker: 1,
            longest_backoff: Duration::from_secs(5),
            tls: None,
            credentials: Credentials::default(),
            listener: None,
        }
    }
}

/// The way to a cluster. Cheap to clone; all clones share connections. Lives within a tokio runtime.
#[derive(Clone)]
pub struct Client {
    inner: Arc<Inner>,
}

struct Inner {
    url: ServiceUrl,
    options: ClientOptions,
    slots: Mutex<Slots>,
    next_host: AtomicUsize,
    next_connection: AtomicUsize,
    next_id: AtomicU64,
}

#[derive(Default)]
struct Slots {
    closed: bool,
    by_target: FxHashMap<(Target, usize), Arc<Slot>>,
}

/// Who holds it may connect; the others wait and then share. Nothing else is guarded by it.
type Slot = tokio::sync::Mutex<Option<Connection>>;

const FIRST_BACKOFF: Duration = Duration::from_millis(100);

impl Client {
    /// Nothing is connected before something is opened.
    pub fn new(url: ServiceUrl, options: ClientOptions) -> Self {
        Client {
            inner: Arc::new(Inner {
                url,
                options,
                slots: Mutex::default(),
                next_host: AtomicUsize::new(0),
                next_connection: AtomicUsize::new(0),
                next_id: AtomicU64::new(0),
            }),
        }
    }

    /// Opens a producer on every partition of `topic`.
    ///
    /// # Errors
    /// [`OpenError`]: the name, the connection, or what the server says against it. A server that is starting is waited for.
    pub async fn producer(&self, topic: &str, options: ProducerOptions) -> Result<Producer, OpenError> {
        Producer::open(self, topic, options).await
    }

    /// Subscribes to every partition of all `topics`.
    ///
    /// # Errors
    /// [`OpenError`]; then none of them is subscribed to.
    pub async fn subscribe(
        &self,
        topics: &[String],
        subscription: &str,
        options: ConsumerOptions,
    ) -> Result<Consumer, OpenError> {
        Consumer::open(self, topics, subscription, options, None).await
    }

    /// Opens a reader: a position of its own that the server forgets with it.
    ///
    /// # Errors
    /// [`OpenError`].
    pub async fn reader(&self, topic: &str, from: StartPosition, options: ReaderOptions) -> Result<Reader, OpenError> {
        Reader::open(self, topic, from, options).await
    }

    /// The persistent topics of a namespace, without those of the system; partitioned ones by their one name.
    ///
    /// # Errors
    /// [`OpenError`].
    pub async fn topics_of(&self, namespace: &str) -> Result<Vec<String>, OpenError> {
        let found = self.retry("list the topics of", namespace, || self.topics(namespace)).await?;
        let mut topics = found
            .iter()
            .map(|name| TopicName::parse(name).map(|name| name.partitioned_topic().as_str().to_owned()))
            .collect::<Result<Vec<String>, _>>()?;
        topics.sort();
        topics.dedup();
        Ok(topics)
    }

    /// Closes all connections. What is open fails; close producers and consumers first to keep what they hold.
    pub async fn close(&self) {
        let slots = {
            let mut slots = self.inner.slots.lock();
            slots.closed = true;
            std::mem::take(&mut slots.by_target)
        };
        for slot in slots.into_values() {
            if let Some(connection) = slot.lock().await.take() {
                connection.close();
            }
        }
    }

    /// Ids of producers and consumers; unique, and so is each of their names for itself.
    pub(crate) fn new_id(&self) -> u64 {
        self.inner.next_id.fetch_add(1, Ordering::Relaxed)
    }

    pub(crate) fn backoff(&self) -> Backoff {
        Backoff::new(FIRST_BACKOFF, self.inner.options.longest_backoff)
    }

    pub(crate) fn is_tls(&self) -> bool {
        self.inner.url.is_tls()
    }

    pub(crate) fn listener(&self) -> Option<&str> {
        self.inner.options.listener.as_deref()
    }

    /// A connection to any of the brokers of the service URL.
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

    /// For questions, which need no connection of their own: the first one to a broker.
    pub(crate) async fn lookup_connection(&self, target: &Target) -> Result<Connection, ConnectError> {
        self.connection_at(target, 0).await
    }

    /// For producers and consumers: one of the connections to a broker, in turn.
    pub(crate) async fn connection(&self, target: &Target) -> Result<Connection, ConnectError> {
        let turn = self.inner.next_connection.fetch_add(1, Ordering::Relaxed);
        self.connection_at(target, turn % self.inner.options.connections_per_broker.max(1)).await
    }

    /// Opened if it is not there yet.
    async fn connection_at(&self, target: &Target, index: usize) -> Result<Connection, ConnectError> {
        let options = &self.inner.options;
        let slot = {
            let mut slots = self.inner.slots.lock();
            if slots.closed {
                return Err(ConnectError::Closed);
            }
            slots.by_target.entry((target.clone(), index)).or_default().clone()
        };
        let mut slot = slot.lock().await;
        if let Some(connection) = slot.as_ref().filter(|connection| !connection.is_lost()) {
            return Ok(connection.clone());
        }
        let tls = match (self.inner.url.is_tls(), &options.tls) {
            (false, _) => None,
            (true, Some(tls)) => Some(tls),
            (true, None) => return Err(ConnectError::NoTls { address: target.physical.clone() }),
        };
        let connection = Connection::open(target, tls, options).await?;
        if self.inner.slots.lock().closed {
            connection.close();
            return Err(ConnectError::Closed);
        }
        *slot = Some(connection.clone());
        Ok(connection)
    }

    /// For what is opened the first time: tried again while the server says that it is not ready, until the operation
    /// timeout.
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
                Err(error) if error.is_starting() && now().instant < deadline => {
                    let wait = backoff.next(&mut random());
                    sleep(wait).await;
                }
                Err(source) => return Err(OpenError::Request { doing, topic: topic.to_owned(), source }),
            }
        }
    }
}

#[expect(clippy::disallowed_methods, reason = "jitter and names of the shells")]
pub(crate) fn random() -> impl rand::Rng {
    rand::rng()
}
