//! A virtual host: the queues and exchanges of one namespace, as this broker's copy of their records.
//!
//! The records are the nodes `/amqp/NAMESPACE/q-NAME` and `/amqp/NAMESPACE/x-NAME`, with URL-encoded names. The copy is
//! changed only by the readings of its [`Mirror`].

mod announcing;
mod bindings;
mod changes;
pub(crate) mod confirming;
mod declaring;
mod deleting;
mod registry;
mod settings;
mod upkeep;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use broker::api::{Broker, Deleted, DeletingNodes, Domain, Feature, NamespaceName, TopicName};
use gateway::{Gateway, now_ms};
use metadata::{Expected, MetadataError, MetadataStore, Mirror};
use network::Network;
use parking_lot::{Mutex, RwLock};
use pulsar_proto::topic_name::{decode_form, encode_form};
use runtime::{HashMap, TaskKind};

pub(crate) use self::announcing::{ANNOUNCEMENTS, keep_roster, on_announcement};
use self::bindings::BindingNode;
use self::changes::Changed;
pub(crate) use self::registry::OpenHosts;
use crate::delaying::Delays;
use crate::exception::{Code, Exception};
use crate::policies::Policies;
use crate::queue::{self, Queue};
use crate::records::{Binding, BindingId, Declared, ExchangeSpec, Record};
use crate::routing::{Bindings, Name, Routed, Routes, by_id};

pub(crate) const ROOT: &str = "/amqp";

/// The largest record. ZooKeeper takes 1 MiB by default.
const MAX_RECORD_BYTES: usize = 512 << 10;

pub(crate) struct VirtualHost {
    pub(crate) namespace: NamespaceName,
    pub(crate) gateway: Gateway,
    pub(crate) network: Network,
    pub(crate) delays: Delays,
    /// See [`OpenHosts::cycles`].
    pub(crate) cycles: Arc<AtomicU64>,
    store: Arc<dyn MetadataStore>,
    /// When this broker last changed a record, in Unix milliseconds.
    changed_ms: AtomicU64,
    path: String,
    topology: RwLock<Topology>,
    mirror: Mirror<Changed>,
    /// The queue's name for each declaration that is under way on this broker.
    declarations: Mutex<Vec<String>>,
    /// Counts the queues that have gone, so that a connection looks at its consumers only when there are new ones.
    pub(crate) deletions: AtomicU64,
}

#[derive(Default)]
struct Topology {
    routes: Routes,
    policies: Arc<Policies>,
    queues: HashMap<String, Arc<Queue>>,
    /// The queues whose deletion has begun.
    deleting: BTreeSet<String>,
    /// The sets of binding nodes that `routes` has, by destination.
    binding_sets: HashMap<Name, u64>,
}

impl VirtualHost {
    /// Reads the records, gives up what the previous process of this broker has left, and follows changes from now on.
    pub(crate) async fn open(
        gateway: &Gateway,
        store: &Arc<dyn MetadataStore>,
        network: &Network,
        hosts: &Arc<OpenHosts>,
        namespace: NamespaceName,
    ) -> Result<Arc<VirtualHost>, Exception> {
        let path = path_of_vhost(&namespace);
        let vhost = Arc::new(VirtualHost {
            mirror: changes::mirror_of(&**store, &path),
            delays: Delays::new(&namespace)?,
            cycles: hosts.cycles.clone(),
            namespace,
            gateway: gateway.clone(),
            store: store.clone(),
            changed_ms: AtomicU64::new(0),
            network: network.clone(),
            path,
            topology: RwLock::default(),
            declarations: Mutex::default(),
            deletions: AtomicU64::new(0),
        });
        let opened = async {
            vhost.apply_changes().await?;
            vhost.drop_leftovers().await
        };
        // This ends the sweepers that have started.
        opened.await.inspect_err(|_| vhost.queues().iter().for_each(|queue| queue.mark_deleted()))?;
        let (followed, hosts) = (vhost.clone(), hosts.clone());
        gateway.broker().spawn(TaskKind::Critical("AMQP declarations"), move || followed.keep_up(hosts));
        Ok(vhost)
    }

    pub(crate) fn broker(&self) -> &Broker {
        self.gateway.broker()
    }

    /// Refuses a feature until its cluster version is in force.
    pub(crate) fn require(&self, feature: Feature, attempt: &str) -> Result<(), Exception> {
        let checked = self.broker().cluster_version().require(feature, attempt);
        checked.map_err(|error| Code::PreconditionFailed.because(error.to_string()))
    }

    pub(crate) fn is_clustered(&self) -> bool {
        !self.broker().config().initializes_cluster
    }

    /// A broker that is cut off from the metadata store sees neither new bindings nor the consumers of a queue's next
    /// owner, so it must not discard anything for lack of them.
    pub(crate) async fn reaches_store(&self) -> bool {
        self.store.is_answering().await
    }

    pub(crate) fn queue(&self, name: &str) -> Option<Arc<Queue>> {
        self.topology.read().queues.get(name).cloned()
    }

    pub(crate) fn queues(&self) -> Vec<Arc<Queue>> {
        self.topology.read().queues.values().cloned().collect()
    }

    pub(crate) fn exchange(&self, name: &str) -> Option<ExchangeSpec> {
        self.topology.read().routes.exchange(name).cloned()
    }

    /// Whether the exchange exists and is not internal. This is asked for each message, so it copies no arguments.
    pub(crate) fn takes_messages(&self, exchange: &str) -> bool {
        self.topology.read().routes.exchange(exchange).is_some_and(|spec| !spec.internal)
    }

    /// Returns the names of all exchanges other than the default one.
    pub(crate) fn exchange_names(&self) -> BTreeSet<String> {
        let built_in = ExchangeSpec::all_built_in().iter().map(|(name, _)| (*name).to_owned());
        self.topology.read().routes.exchanges.keys().cloned().chain(built_in).collect()
    }

    pub(crate) fn binding(&self, destination: &Name, id: BindingId) -> Option<Arc<Binding>> {
        self.topology.read().routes.binding(destination, id)
    }

    pub(crate) fn bindings_to(&self, destination: &Name) -> Vec<Arc<Binding>> {
        self.topology.read().routes.bindings_to(destination)
    }

    /// Returns the numbers of queues and of declared exchanges.
    pub(crate) fn counts(&self) -> (usize, usize) {
        let topology = self.topology.read();
        (topology.queues.len(), topology.routes.exchanges.len())
    }

    pub(crate) fn route(&self, message: &Routed<'_>) -> Vec<Arc<Queue>> {
        let topology = self.topology.read();
        let names = topology.routes.route(message);
        names.into_iter().filter_map(|name| topology.queues.get(name).cloned()).collect()
    }

    /// Returns those queues of [`Self::route`] that a routing key names, and no binding leads to.
    pub(crate) fn route_unbound(&self, message: &Routed<'_>) -> Vec<Arc<Queue>> {
        let topology = self.topology.read();
        let names = topology.routes.route_unbound(message);
        names.into_iter().filter_map(|name| topology.queues.get(name).cloned()).collect()
    }

    /// Returns the sorted names of the queues that a message with a delay reaches at once, and the exchanges that delay it.
    pub(crate) fn route_delayed(&self, message: &Routed<'_>) -> (Vec<String>, Vec<String>) {
        let topology = self.topology.read();
        let (queues, exchanges) = topology.routes.route_delayed(message);
        [queues, exchanges].map(|names| names.into_iter().map(str::to_owned).collect::<Vec<_>>()).into()
    }

    pub(crate) fn has_bindings_from(&self, exchange: &str) -> bool {
        self.topology.read().routes.has_bindings_from(exchange)
    }

    /// Returns the topic whose permissions are those of an exchange. It has AMQP-on-Pulsar's name, and is never created.
    pub(crate) fn topic_of_exchange(&self, exchange: &str) -> Result<TopicName, Exception> {
        let local = format!("__amqp_exchange__{}", encode_form(exchange));
        TopicName::of(Domain::Persistent, &self.namespace, &local)
            .map_err(|_| Code::PreconditionFailed.because(format!("'{exchange}' cannot be the name of an exchange")))
    }

    pub(crate) fn not_found(&self, name: &Name) -> Exception {
        Code::NotFound.because(format!("no {}", self.describe(name)))
    }

    pub(crate) fn describe(&self, name: &Name) -> String {
        let (kind, name) = name.parts();
        format!("{kind} '{name}' in vhost '{}'", self.namespace.local_name())
    }

    /// Changes a record by compare-and-set. `None` is a record that does not exist. On return the change is durable,
    /// and in this broker's copy.
    async fn update<T>(
        self: &Arc<Self>,
        name: &Name,
        change: impl Fn(&mut Option<Record>) -> Result<T, Exception>,
    ) -> Result<T, Exception> {
        self.update_in(&*self.store, name, |record, _| change(record)).await
    }

    /// Like [`Self::update`], but writes to `store`, which may be a guard, and also passes the revision of the record.
    async fn update_in<T>(
        self: &Arc<Self>,
        store: &dyn MetadataStore,
        name: &Name,
        change: impl Fn(&mut Option<Record>, Expected) -> Result<T, Exception>,
    ) -> Result<T, Exception> {
        let path = self.path_of(name);
        let outcome = loop {
            let (mut record, expected) = self.read(name).await?;
            let before = record.as_ref().map(Record::encode);
            let outcome = change(&mut record, expected)?;
            let after = record.as_ref().map(Record::encode);
            if after == before {
                break outcome;
            }
            self.require_roster().await?;
            let written = match after {
                Some(after) if after.len() > MAX_RECORD_BYTES => {
                    let what = self.describe(name);
                    let text = format!("the bindings of {what} would take more than {MAX_RECORD_BYTES} bytes");
                    return Err(Code::PreconditionFailed.because(text));
                }
                Some(after) => store.put(&path, after, expected).await.map(drop),
                None => store.delete(&path, expected).await,
            };
            self.changed_ms.store(runtime::clock::unix_ms(), Relaxed);
            match written {
                Ok(()) => break outcome,
                Err(error) if error.is_bad_version() || error.is_not_found() => {}
                Err(error) => return Err(store_failed(error)),
            }
        };
        self.reload(name).await?;
        Ok(outcome)
    }

    /// Returns a record, and what a write that replaces it must expect.
    async fn read(&self, name: &Name) -> Result<(Option<Record>, Expected), Exception> {
        let path = self.path_of(name);
        Self::decode(&path, self.store.get_from_view(&path).await.map_err(store_failed)?)
    }

    /// Like [`Self::read`], but waits for a store that is slow or away.
    async fn read_from_store(&self, name: &Name) -> Result<(Option<Record>, Expected), Exception> {
        let path = self.path_of(name);
        Self::decode(&path, self.store.get(&path).await.map_err(store_failed)?)
    }

    fn decode(path: &str, node: Option<metadata::Node>) -> Result<(Option<Record>, Expected), Exception> {
        let Some(node) = node else {
            return Ok((None, Expected::Absent));
        };
        Ok((Some(Record::decode(&node.value).map_err(|why| unreadable(path, &why))?), node.stat.unchanged()))
    }

    /// Takes a record into the copy, together with its bindings. The caller has the turn of the mirror.
    async fn load(
        self: &Arc<Self>,
        name: &Name,
        (mut record, version): (Option<Record>, Expected),
    ) -> Result<(), Exception> {
        let visible = record.as_mut().filter(|record| !record.is_deleting);
        let bindings = match visible.as_ref().and_then(|record| record.binding_set()) {
            Some(set) if self.has_loaded(name, set) => None,
            Some(set) => Some(Box::pin(self.read_binding_set(name, set)).await?),
            None => Some(by_id(visible.map(|record| std::mem::take(&mut record.bindings)).unwrap_or_default())),
        };
        self.install(name, record, bindings)?;
        if let Name::Queue(name) = name
            && let Some(queue) = self.queue(name)
        {
            *queue.record_version.lock() = version;
        }
        Ok(())
    }

    /// `bindings` is `None` if they stay as they are.
    fn install(
        self: &Arc<Self>,
        name: &Name,
        record: Option<Record>,
        bindings: Option<Bindings>,
    ) -> Result<(), Exception> {
        let is_deleting = record.as_ref().is_some_and(|record| record.is_deleting);
        let was_consumed = record.as_ref().is_some_and(|record| record.was_consumed);
        let (set, declared) = record.filter(|_| !is_deleting).map(|one| (one.binding_set(), one.declared)).unzip();
        let mut topology = self.topology.write();
        let policies = topology.policies.clone();
        if let Some(bindings) = bindings {
            topology.routes.set_bindings(name, bindings);
            topology.binding_sets.remove(name);
            topology.binding_sets.extend(set.flatten().map(|set| (name.clone(), set)));
        }
        match (name, declared) {
            (Name::Exchange(name), Some(Declared::Exchange(spec))) => {
                if spec.delayed {
                    self.delays.expect_messages();
                }
                topology.routes.exchanges.insert(name.clone(), spec);
                topology.routes.set_policy(name, policies.of_exchange(name).and_then(|(_, alternate)| alternate));
            }
            (Name::Exchange(name), _) => {
                if topology.routes.exchanges.remove(name).is_some() && ExchangeSpec::built_in(name).is_none() {
                    topology.routes.set_policy(name, None);
                }
            }
            (Name::Queue(name), declared) => {
                let spec = if let Some(Declared::Queue(spec)) = declared { Some(spec) } else { None };
                if is_deleting {
                    topology.deleting.insert(name.clone());
                } else {
                    topology.deleting.remove(name);
                }
                if let Some(known) = topology.queues.get(name).filter(|known| known.spec.is_same(spec.as_ref())) {
                    // Writing a record again is how brokers tell each other that its queue is in use.
                    known.used_ms.store(now_ms(), Relaxed);
                    known.was_consumed.store(was_consumed, Relaxed);
                    if let Some(spec) = spec.filter(|spec| *spec != known.stored()) {
                        self.apply_policies(known, spec, &policies);
                    }
                    return Ok(());
                }
                if let Some(gone) = topology.queues.remove(name) {
                    gone.mark_deleted();
                    self.deletions.fetch_add(1, Relaxed);
                }
                let Some(spec) = spec else { return Ok(()) };
                let queue = Arc::new(Queue::new(name.clone(), queue::topic_of(&self.namespace, name)?, spec));
                queue.was_consumed.store(was_consumed, Relaxed);
                self.apply_policies(&queue, queue.stored(), &policies);
                topology.queues.insert(name.clone(), queue);
            }
        }
        Ok(())
    }

    fn path_of(&self, name: &Name) -> String {
        path_of_record(&self.path, name)
    }
}

/// Deletes the queue of a topic, or all declarations of a namespace. See [`Broker::on_deletion`].
pub fn delete_nodes<'a>(store: &'a dyn MetadataStore, deleted: Deleted<'a>) -> DeletingNodes<'a> {
    Box::pin(async move {
        let topic = match deleted {
            Deleted::Topic(topic) => topic,
            Deleted::Namespace(namespace) => return store.delete_recursive(&path_of_vhost(namespace)).await,
            Deleted::InactiveTopic(_) | Deleted::Tenant(_) => return Ok(()),
        };
        let (namespace, local) = (topic.namespace(), topic.local_name());
        let is_its_queue = |name: &str| queue::topic_of(&namespace, name).is_ok_and(|found| found == *topic);
        let name = if local.contains('%') { decode_form(local) } else { Some(local.into()) };
        let Some(name) = name.filter(|name| is_its_queue(name)) else { return Ok(()) };
        let (vhost, name) = (path_of_vhost(&namespace), Name::Queue(name.into_owned()));
        let path = path_of_record(&vhost, &name);
        match store.get(&path).await? {
            // The deletion of a queue removes its own mark, after the topic.
            Some(node) if !Record::decode(&node.value).is_ok_and(|record| record.is_deleting) => {
                store.delete_recursive(&path).await?;
                bindings::delete_unused_sets(store, &vhost, &name).await
            }
            Some(_) | None => Ok(()),
        }
    })
}

/// Splits the path of a node below a virtual host into the host's namespace and the rest.
pub(crate) fn split_path(path: &str) -> Option<(NamespaceName, &str)> {
    let (namespace, node) = path.strip_prefix(ROOT)?.strip_prefix('/')?.split_once('/')?;
    Some((NamespaceName::parse(&decode_form(namespace)?).ok()?, node))
}

fn path_of_vhost(namespace: &NamespaceName) -> String {
    format!("{ROOT}/{}", encode_form(namespace.as_str()))
}

fn path_of_record(vhost: &str, name: &Name) -> String {
    format!("{vhost}/{}", node_of(name))
}

fn node_of(name: &Name) -> String {
    match name {
        Name::Queue(name) => format!("q-{}", encode_form(name)),
        Name::Exchange(name) => format!("x-{}", encode_form(name)),
    }
}

fn name_of(node: &str) -> Option<Name> {
    match node.split_once('-')? {
        ("q", name) => Some(Name::Queue(decode_form(name)?.into_owned())),
        ("x", name) => Some(Name::Exchange(decode_form(name)?.into_owned())),
        _ => None,
    }
}

fn unreadable(path: &str, why: &str) -> Exception {
    Code::InternalError.because(format!("cannot read the metadata node {path}: {why}"))
}

pub(crate) fn store_failed(error: MetadataError) -> Exception {
    Code::InternalError.because(error.to_string())
}
