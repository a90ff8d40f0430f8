//! The state that all listeners of a process share.

use std::path::PathBuf;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, OnceLock};

use broker::api::Broker;
use parking_lot::Mutex;
use peers::Peers;
use runtime::clock::since_start;
use telemetry::Sample;
use tenant_budget::{NO_TENANT, Pool, PoolUsage};

use crate::accept_throttle::AcceptThrottle;
use crate::admission::{Admission, ConnectionLimits, HalfOpenLimit};
use crate::brokers::Brokers;
use crate::budget::PublishAccount;
use crate::inspection::Inspectors;
use crate::shard_affinity::{ShardAffinity, ShardLoad};
use crate::spill::SpillFolder;
use crate::{buffer_waits, publish_throttle};

/// The services that store messages for other brokers: those of Pulsar, MQTT and RocketMQ.
const SERVICES: usize = 3;

/// The buffer of each of them is this fraction of the publish buffer.
const SERVICE_DIVISOR: usize = 8;

/// Above this fraction of the buffer, a long message is read only when its topic admits producers.
const SCARCE_DIVISOR: usize = 16;

/// The memory budget, the limit on half-open connections and the shard threads of all listeners. Cheap to clone.
#[derive(Clone)]
pub struct Network(Arc<Inner>, Pool);

/// The publish buffer, and the buffers of the services.
pub(crate) struct PublishBuffers(Mutex<Vec<Pool>>);

struct Inner {
    broker: Broker,
    buffers: Arc<PublishBuffers>,
    /// The number of unanswered publishes of each tenant.
    unanswered: Pool,
    spill_folder: OnceLock<Arc<SpillFolder>>,
    limits: ConnectionLimits,
    half_open: HalfOpenLimit,
    has_proxy_protocol: AtomicBool,
    /// Empty on a standalone.
    brokers: OnceLock<Brokers>,
    inspectors: Inspectors,
    /// The number of open connections of all listeners.
    connections: AtomicUsize,
    /// Counts the connections that were assigned to a shard thread.
    assigned: AtomicUsize,
    /// CPU load of each shard thread, indexed by shard.
    loads: Box<[Mutex<ShardLoad>]>,
    /// The accept throttle of each shard thread, indexed by shard.
    accept_throttles: Box<[AcceptThrottle]>,
}

impl Network {
    /// Creates the network layer of a broker. The size of the budget is the broker's publish buffer.
    pub fn new(broker: Broker, limits: ConnectionLimits) -> Self {
        let buffer = broker.publish_buffer().clone();
        let inner = Inner {
            buffers: Arc::new(PublishBuffers(Mutex::new(vec![buffer.clone()]))),
            unanswered: publish_throttle::tenant_counts(broker.shards()),
            spill_folder: OnceLock::new(),
            limits,
            half_open: HalfOpenLimit::new(limits.half_open),
            has_proxy_protocol: AtomicBool::new(false),
            brokers: OnceLock::new(),
            inspectors: Inspectors::default(),
            connections: AtomicUsize::new(0),
            assigned: AtomicUsize::new(0),
            loads: (0..broker.shards()).map(|_| Mutex::default()).collect(),
            accept_throttles: (0..broker.shards()).map(|_| AcceptThrottle::new()).collect(),
            broker,
        };
        let network = Self(Arc::new(inner), buffer);
        network.add_inspector(buffer_waits::INSPECTOR, &network.0.buffers);
        network
    }

    /// Returns the handle for one service that stores what other brokers forward. [`max_forwarded_bytes`] must count it.
    ///
    /// A forwarded message stays charged to its sender until it is answered, so two brokers whose buffers are full of
    /// messages for each other would never read again. Each service has a buffer of its own, because what one has received
    /// may be forwarded again to another.
    #[must_use]
    pub fn with_own_buffer(&self) -> Self {
        let buffer = Pool::new(self.0.broker.publish_buffer().limit() / SERVICE_DIVISOR);
        self.0.buffers.0.lock().push(buffer.clone());
        Self(Arc::clone(&self.0), buffer)
    }

    /// Names the folder for the output of consumers that do not read. By default it is that for temporary files. Call it
    /// before any listener starts.
    pub fn spill_to(&self, folder: PathBuf) {
        self.0.spill_folder.get_or_init(|| Arc::new(SpillFolder::new(folder)));
    }

    pub(crate) fn unanswered(&self) -> &Pool {
        &self.0.unanswered
    }

    pub(crate) fn spill_folder(&self) -> &Arc<SpillFolder> {
        self.0.spill_folder.get_or_init(|| Arc::new(SpillFolder::new(std::env::temp_dir())))
    }

    /// The buffer to which the publishes of this handle's connections are charged.
    #[inline]
    pub fn publish_buffer(&self) -> &Pool {
        &self.1
    }

    #[inline]
    pub fn broker(&self) -> &Broker {
        &self.0.broker
    }

    /// Lets connections name their clients with the PROXY protocol. Call it before any listener starts.
    pub fn accept_proxy_protocol(&self) {
        self.0.has_proxy_protocol.store(true, Relaxed);
    }

    pub(crate) fn incoming(&self) -> proxy_protocol::Acceptor {
        proxy_protocol::Acceptor::new(self.0.has_proxy_protocol.load(Relaxed), self.0.limits.half_open)
    }

    pub(crate) fn inspectors(&self) -> &Inspectors {
        &self.0.inspectors
    }

    /// Makes the ports accept other brokers. Call it once, before any listener starts.
    pub fn join_cluster(&self, peers: Peers) {
        self.0.brokers.get_or_init(|| Brokers::new(peers));
    }

    /// The other brokers of the cluster. `None` on a standalone.
    pub fn peers(&self) -> Option<&Peers> {
        self.brokers().map(|brokers| &brokers.peers)
    }

    /// The size of the largest frame for which the budget always has room in the end.
    #[inline]
    pub fn largest_frame(&self) -> usize {
        largest_frame(&self.0.broker)
    }

    /// The limit of [`Transport::next_huge_frame`](crate::Transport::next_huge_frame). It leaves a third of the buffer beside
    /// such a frame and an ordinary one.
    pub fn largest_huge_frame(&self) -> usize {
        let (limit, largest) = (self.0.broker.publish_buffer().limit(), self.largest_frame());
        ((limit - largest.min(limit / 2)) / 3 * 2).max(largest)
    }

    /// Bytes that are charged to the budget: unanswered publishes and partly read large frames.
    pub fn used_bytes(&self) -> usize {
        self.1.used()
    }

    /// Whether so much would be in use with `more` bytes that a long message must first wait for its topic; see
    /// [`Transport::poll_frame_topic`](crate::Transport::poll_frame_topic).
    pub fn is_buffer_scarce(&self, more: usize) -> bool {
        self.1.used() + more > self.1.limit() / SCARCE_DIVISOR
    }

    /// Opens an account in a tenant's share of the budget, for one connection or task.
    pub fn account(&self, tenant: &str) -> PublishAccount {
        PublishAccount::new(&self.1, tenant)
    }

    /// Returns as metrics what each tenant with a publisher holds of the buffers, how long it has waited for room, and
    /// the spilled output. The series without a tenant are always there.
    pub fn buffer_samples(&self) -> Vec<Sample> {
        let (_listed, usage) = (self.account(NO_TENANT), self.0.buffers.usage());
        let spilled = self.spill_folder().used_bytes() as f64;
        let family = |name, kind, value: fn(&PoolUsage) -> f64| {
            let labels = |of: &PoolUsage| vec![("tenant", of.tenant.to_string())];
            usage.iter().map(move |of| Sample { name, kind, labels: labels(of), value: value(of) })
        };
        family("hulse_publish_buffer_bytes", "gauge", |of| of.held as f64)
            .chain(family("hulse_publish_buffer_wait_seconds_total", "counter", |of| of.waited.as_secs_f64()))
            .chain([Sample { name: "hulse_spilled_bytes", kind: "gauge", labels: Vec::new(), value: spilled }])
            .collect()
    }

    /// The read buffer size, in bytes, that one connection may use. All connections share a quarter of the publish
    /// buffer.
    #[inline]
    pub fn read_buffer_share(&self) -> usize {
        self.0.broker.config().max_publish_buffer_bytes / 4 / self.0.connections.load(Relaxed).max(1)
    }

    pub(crate) fn accept_throttle(&self, shard: usize) -> &AcceptThrottle {
        &self.0.accept_throttles[shard]
    }

    /// Creates the connection limits of a new listener.
    pub(crate) fn admission(&self) -> Admission {
        Admission::new(self.0.limits, self.0.half_open.clone())
    }

    pub(crate) fn brokers(&self) -> Option<&Brokers> {
        self.0.brokers.get()
    }

    /// Creates the limits for connections that may be from brokers: only that on half-open connections.
    pub(crate) fn admission_of_brokers(&self) -> Option<Admission> {
        self.brokers().map(|_| Admission::new(ConnectionLimits::default(), self.0.half_open.clone()))
    }

    /// Chooses the home shard of a new connection.
    pub(crate) fn next_shard(&self) -> usize {
        self.0.assigned.fetch_add(1, Relaxed) % self.0.broker.shards()
    }

    /// Returns the shard to which a connection moves if all of its topics are on shard `topics`.
    pub(crate) fn choose_shard(&self, affinity: &mut ShardAffinity, topics: Option<usize>) -> Option<usize> {
        let Some(shard) = topics else { return affinity.choose(None) };
        let mut load = self.0.loads[shard].try_lock()?;
        load.measure(since_start(), self.0.broker.busy_time(shard));
        affinity.choose(Some((shard, &mut load)))
    }

    pub(crate) fn on_connection_opened(&self) {
        self.0.connections.fetch_add(1, Relaxed);
    }

    pub(crate) fn on_connection_closed(&self) {
        self.0.connections.fetch_sub(1, Relaxed);
    }
}

impl PublishBuffers {
    /// Returns the figures of each tenant in all buffers together, ordered by name.
    pub(crate) fn usage(&self) -> Vec<PoolUsage> {
        let mut usage = Vec::from_iter(self.0.lock().iter().flat_map(Pool::usage));
        usage.sort_by(|one, other| one.tenant.cmp(&other.tenant));
        usage.dedup_by(|next, sum| {
            let is_same = next.tenant == sum.tenant;
            if is_same {
                sum.held += next.held;
                sum.waited += next.waited;
                sum.is_waiting |= next.is_waiting;
            }
            is_same
        });
        usage
    }
}

/// Returns what the messages from other brokers may take on top of a publish buffer of this size.
pub fn max_forwarded_bytes(buffer_bytes: usize, max_message_bytes: usize) -> usize {
    SERVICES * Pool::peak(buffer_bytes / SERVICE_DIVISOR, max_message_bytes + crate::SMALL_FRAME)
}

/// A Kafka request holds the batches of many partitions. It must also be read if a batch is too large, because otherwise
/// the client is not told so and sends it again.
#[inline]
fn largest_frame(broker: &Broker) -> usize {
    broker.max_frame_bytes().max(broker.config().max_publish_buffer_bytes / 8)
}
