//! The ephemeral nodes `/hulse/brokers/<broker id>`: this broker's own, and a cache of the others.
//!
//! Each reading also tells the [`Proof`] whom it must ask: all registered brokers, and those of all nodes, running or not.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use broker::{NODE_BROKERS, Proof};
use bytes::Bytes;
use cluster_version::{HULSE_BROKERS, PULSAR_BROKERS};
use futures_util::StreamExt as _;
use futures_util::future::try_join_all;
use metadata::{CreateMode, Event, Expected, MetadataError, MetadataStore, SessionWatch, Watch};
use parking_lot::Mutex;
use runtime::{BackgroundJob, TaskKind};
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};
use tracing::{debug, warn};

use crate::member::{Member, Record};
use crate::{Service, legacy};

/// How long a stop waits for the deletion of the registration, which otherwise ends with the session.
const DELETE_TIMEOUT: Duration = Duration::from_secs(1);

/// Has a child for each bookie that belongs to the cluster.
pub const COOKIES: &str = "/ledgers/cookies";

/// Keeps this broker's node in the store until it is withdrawn or dropped.
pub struct Registration {
    store: Arc<dyn MetadataStore>,
    path: String,
    task: JoinHandle<()>,
    _held: Arc<()>,
}

pub(crate) struct Registry {
    store: Arc<dyn MetadataStore>,
    own_id: String,
    proof: Proof,
    /// Alive as long as the [`Registration`].
    registration: Mutex<Weak<()>>,
    cache: Mutex<Option<Cache>>,
    /// The result of the last reading that has succeeded.
    pub(crate) last_read: Mutex<Option<Arc<[Member]>>>,
    /// Held while the nodes are read, so that any number of callers causes one read at a time.
    loading: tokio::sync::Mutex<()>,
}

/// What is known of the other brokers.
struct Cache {
    /// `None` once one of the watches has reported a change.
    members: Option<Arc<[Member]>>,
    /// The nodes that have not changed since they were read, by broker id.
    records: BTreeMap<String, Record>,
    /// Whether a broker is registered for Pulsar that is no member.
    has_others: bool,
    /// The ids of the nodes' brokers, unless they have changed since they were read.
    of_nodes: Option<Vec<String>>,
    watches: Watches,
}

struct Watches {
    hulse: Watch,
    pulsar: Watch,
    nodes: [Watch; 2],
}

/// Reads whether a broker is registered with this service. The caller need not be a broker.
pub async fn is_offering(store: &dyn MetadataStore, broker: &str, service: &Service) -> Result<bool, MetadataError> {
    let node = store.get(&format!("{HULSE_BROKERS}/{broker}")).await?;
    Ok(node
        .and_then(|node| Record::decode(&node.value))
        .is_some_and(|record| record.services.contains_key(service.name)))
}

impl Registry {
    pub(crate) fn new(store: Arc<dyn MetadataStore>, own_id: &str, proof: Proof) -> Registry {
        Registry {
            store,
            own_id: own_id.to_owned(),
            proof,
            registration: Mutex::default(),
            cache: Mutex::new(None),
            last_read: Mutex::new(None),
            loading: tokio::sync::Mutex::new(()),
        }
    }

    pub(crate) fn store(&self) -> &dyn MetadataStore {
        &*self.store
    }

    pub(crate) fn own_id(&self) -> &str {
        &self.own_id
    }

    pub(crate) fn is_registered(&self) -> bool {
        self.registration.lock().strong_count() > 0
    }

    /// Whether the last reading has found a broker that is no member. That is assumed during a reading.
    pub(crate) fn has_others(&self) -> bool {
        self.cache.lock().as_ref().is_none_or(|cache| cache.has_others)
    }

    pub(crate) async fn members(&self) -> Result<Arc<[Member]>, MetadataError> {
        if let Some(members) = self.cached() {
            return Ok(members);
        }
        let _loading = self.loading.lock().await;
        if let Some(members) = self.cached() {
            return Ok(members);
        }
        let outdated = self.cache.lock().take();
        self.load(outdated).await
    }

    /// Returns the first member that matches. If there is none, the store is read again, because a watch reports a
    /// broker that has just started a little later.
    pub(crate) async fn find(&self, matches: impl Fn(&Member) -> bool) -> Result<Option<Member>, MetadataError> {
        let find_in = |members: Arc<[Member]>| members.iter().find(|member| matches(member)).cloned();
        if let Some(member) = find_in(self.members().await?) {
            return Ok(Some(member));
        }
        if let Ok(_loading) = self.loading.try_lock() {
            return self.load(None).await.map(find_in);
        }
        drop(self.loading.lock().await);
        self.members().await.map(find_in)
    }

    fn cached(&self) -> Option<Arc<[Member]>> {
        let mut cache = self.cache.lock();
        let Cache { members, records, of_nodes, watches, .. } = cache.as_mut()?;
        while let Some(event) = watches.hulse.try_next() {
            *members = None;
            match event.path() {
                Some(path) => _ = path.rsplit_once('/').and_then(|(_, id)| records.remove(id)),
                None => records.clear(),
            }
        }
        while let Some(event) = watches.pulsar.try_next() {
            // A broker's node for Pulsar is modified with each load report.
            members.take_if(|_| !matches!(event, Event::Modified { .. }));
        }
        while watches.nodes.iter_mut().any(|watch| watch.try_next().is_some()) {
            *members = None;
            *of_nodes = None;
        }
        members.clone()
    }

    /// Reads the nodes that `outdated` lacks. Its watches stay, because new ones would skip the events that are on their way.
    async fn load(&self, outdated: Option<Cache>) -> Result<Arc<[Member]>, MetadataError> {
        let (mut known, of_nodes, watches) = match outdated {
            Some(cache) => (cache.records, cache.of_nodes, cache.watches),
            None => {
                let [hulse, pulsar] = [HULSE_BROKERS, PULSAR_BROKERS].map(|root| self.store.watch(root));
                let nodes = [NODE_BROKERS, COOKIES].map(|root| self.store.watch(root));
                (BTreeMap::new(), None, Watches { hulse, pulsar, nodes })
            }
        };
        let of_nodes = match of_nodes {
            Some(known) => known,
            None => self.read_brokers_of_nodes().await?,
        };
        let before = self.last_read.lock().clone().unwrap_or_default();
        let (serving, mut members) = (self.store.children_from_view(PULSAR_BROKERS).await?, Vec::new());
        let registered = self.store.children_from_view(HULSE_BROKERS).await?;
        let mut listed = BTreeSet::from_iter([&serving, &registered, &of_nodes].into_iter().flatten().cloned());
        listed.remove(&self.own_id);
        for id in registered.into_iter().filter(|id| *id != self.own_id) {
            let mut record = known.remove(&id);
            if record.is_none() {
                let Some(node) = self.store.get_from_view(&format!("{HULSE_BROKERS}/{id}")).await? else {
                    continue;
                };
                record = Record::decode(&node.value);
            }
            match record {
                Some(record) => {
                    let is_serving = serving.contains(&id);
                    let left_before = before.iter().find(|member| member.id == id).and_then(|member| member.left_at);
                    let left_at = (!is_serving).then(|| left_before.unwrap_or_else(Instant::now));
                    members.push(Member { id, is_serving, left_at, record });
                }
                None => debug!(broker = id, "the registration of a broker is malformed or of a later version"),
            }
        }
        let records = BTreeMap::from_iter(members.iter().map(|member| (member.id.clone(), member.record.clone())));
        let has_others = serving.iter().any(|id| *id != self.own_id && !records.contains_key(id));
        let members: Arc<[Member]> = members.into();
        *self.last_read.lock() = Some(Arc::clone(&members));
        self.proof.prover().on_listed(listed);
        self.proof.prover().retain_processes(|key| members.iter().any(|member| member.record.public_key == *key));
        self.proof.note_missed();
        *self.cache.lock() =
            Some(Cache { members: Some(Arc::clone(&members)), records, has_others, of_nodes: Some(of_nodes), watches });
        Ok(members)
    }

    async fn read_brokers_of_nodes(&self) -> Result<Vec<String>, MetadataError> {
        let nodes = self.store.children_from_view(NODE_BROKERS).await?;
        let read = async |node: &String| match self.store.get_from_view(&format!("{COOKIES}/{node}")).await? {
            Some(_) => self.store.get_from_view(&format!("{NODE_BROKERS}/{node}")).await,
            // Its bookie has been decommissioned, so the node cannot start again.
            None => Ok(None),
        };
        let found = try_join_all(Vec::from_iter(nodes.iter().map(read))).await?;
        Ok(found.iter().flatten().map(|node| String::from_utf8_lossy(&node.value).into_owned()).collect())
    }

    pub(crate) async fn register(&self, own: &Record) -> Registration {
        let (store, path, value) = (Arc::clone(&self.store), format!("{HULSE_BROKERS}/{}", self.own_id), own.encode());
        let (node, session) = (store.watch(&path), store.session());
        // A node that an earlier run has left holds another key. If this fails, the node expires by itself.
        let _ = store.delete(&path, Expected::Any).await;
        let first = store.create(&path, value.clone(), CreateMode::Ephemeral).await;
        if let Err(error) = &first {
            warn!(path, %error, "cannot register this broker for calls between brokers, will try again");
        }
        if let Err(error) = legacy::delete_secrets(&*store, own).await {
            warn!(%error, "cannot delete the secrets of an earlier release from the metadata store; the next start tries again");
        }
        let held = Arc::new(());
        *self.registration.lock() = Arc::downgrade(&held);
        let keep = keep_registered(Arc::clone(&store), path.clone(), value, (node, session), first.is_ok());
        Registration {
            store,
            path,
            _held: held,
            task: runtime::spawn(TaskKind::Critical("registration for other brokers"), keep),
        }
    }
}

impl Registration {
    /// Deletes the node. Other brokers then refuse this broker's new connections.
    pub async fn withdraw(mut self) {
        self.task.abort();
        // The task ends only by this abort or by a panic, which its thread has already reported.
        let _ = (&mut self.task).await;
        // A node that is not deleted here disappears with the session.
        let _ = timeout(DELETE_TIMEOUT, self.store.delete(&self.path, Expected::Any)).await;
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Creates the node again whenever it is lost, and in each new session.
async fn keep_registered(
    store: Arc<dyn MetadataStore>,
    path: String,
    value: Bytes,
    (node, session): (Watch, SessionWatch),
    is_settled: bool,
) {
    let mut causes = pin!(node.with_session(session));
    if is_settled && causes.next().await.is_none() {
        return;
    }
    let create = || async {
        if let Some(found) = store.get(&path).await? {
            // The node of another run is left alone, or two brokers with one id would replace each other's without end.
            if found.stat.mine || found.value != value {
                return Ok(());
            }
            // The store may keep an earlier session for a while, and would then delete the node without warning.
            let deleted = store.delete(&path, found.stat.unchanged()).await;
            deleted.or_else(|error| if error.is_not_found() { Ok(()) } else { Err(error) })?;
        }
        match store.create(&path, value.clone(), CreateMode::Ephemeral).await {
            Ok(_) | Err(MetadataError::BadVersion { .. }) => Ok(()),
            Err(error) => Err(error),
        }
    };
    BackgroundJob::new("register for calls between brokers").run(causes, create).await;
}
