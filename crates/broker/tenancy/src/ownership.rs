//! Bundle ownership. A bundle is a hash range of a namespace's topics, and one broker at a time owns it. A topic is
//! opened only after this module has confirmed that the broker owns its bundle.
//!
//! [`Ownership`] is the state machine; [`OwnershipDriver`] talks to the metadata store and answers waiting requests.
//! The node of a bundle is ephemeral: the broker that creates it first owns the bundle. A broker that loses its session
//! either keeps its bundles and creates their nodes again ([`outage`]), or closes all topics, at the latest when the
//! store has been silent for so long that other brokers may soon own them. [`transfer`] moves
//! a bundle to a given broker, or away from one whose process has ended.
//!
//! So a broker may serve topics that belong to another broker. This loses no data: a broker that opens a topic
//! first fences its ledgers and changes the versions of its nodes, so no add and no metadata change of the old owner
//! can succeed any more. A shard that was paused closes its topics before it does anything else.

mod outage;
mod transfer;

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use broker_types::{BrokerError, BrokerErrorKind, Bundle, BundleHost, Bundles, Listener, WebAddress};
use bytes::Bytes;
use futures_util::future::{Either, join_all, select};
use metadata::{CreateMode, Event as Change, Expected, MetadataError, MetadataStore, Node, SessionState, SessionWatch};
use parking_lot::Mutex;
use policies::LocalPolicies;
use runtime::TaskKind;
use rustc_hash::{FxHashMap, FxHashSet};
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;
use tokio::sync::oneshot;

use crate::namespaces::local_policies_path;

/// Delay before another attempt to find out whether this broker still has the node of a bundle.
const RECHECK_DELAY: Duration = Duration::from_millis(200);

/// The number of bundles whose nodes are checked at once.
const CONCURRENT_CHECKS: usize = 32;

/// The value of a bundle's ownership node: the addresses of its owner.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct NamespaceEphemeralData {
    /// The URL of the binary protocol (`pulsar://`).
    pub native_url: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub native_url_tls: Option<String>,
    /// The URL of the admin REST API.
    pub http_url: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub http_url_tls: Option<String>,
    /// Part of Pulsar's format. Hulse always writes false.
    pub disabled: bool,
    pub advertised_listeners: BTreeMap<String, Listener>,
}

impl NamespaceEphemeralData {
    /// Returns the address of the owner's admin REST API.
    pub fn web_address(&self) -> WebAddress {
        WebAddress { url: self.http_url.clone(), url_tls: self.http_url_tls.clone() }
    }

    /// Returns the URL that identifies the broker: that of its admin REST API, without TLS if there is one.
    pub fn name(&self) -> &str {
        self.http_url_tls.as_ref().filter(|_| self.http_url.is_empty()).unwrap_or(&self.http_url)
    }
}

/// The broker that owns a bundle.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Owner {
    /// This broker. `term` changes when all bundles are given up, and `tenure` each time the bundle is acquired.
    /// Ownership granted in an earlier term, or in a tenure that ended with an unload, is void.
    Us { term: u64, tenure: u64 },
    /// Another broker.
    Other(Arc<NamespaceEphemeralData>),
}

/// The channel on which a request receives the owner of its bundle.
pub(crate) type Waiter = oneshot::Sender<Result<Owner, BrokerError>>;

/// Decides which bundles this broker owns. `W` is the handle for answering a request for the owner, and `D` the handle
/// for reporting that an unload is done.
///
/// A term is the period between two losses of all bundles, and a tenure is one uninterrupted ownership of one
/// bundle. Both are numbered in increasing order.
///
/// Invariant: a bundle is [`State::Owned`] only after its node was created in the current term, or found to belong
/// to a session of that term.
pub(crate) struct Ownership<W, D> {
    /// The current term, which is the number of times that all bundles were given up.
    term: u64,
    /// The newest tenure, which is the number of times that any bundle was acquired.
    tenures: u64,
    bundles: FxHashMap<Bundle, State<W, D>>,
}

/// The state of a bundle that this broker is acquiring, owns or is unloading. Other bundles have no state.
enum State<W, D> {
    /// The ownership node is being created. `waiting` holds the requests that need the result.
    Acquiring {
        waiting: Vec<W>,
    },
    Owned {
        tenure: u64,
    },
    /// The bundle's topics are being closed, after which its node is deleted. Requests that arrive meanwhile wait for
    /// the next owner.
    Unloading {
        waiting: Vec<W>,
        /// The requests that wait for the unload to finish.
        done: Vec<D>,
    },
}

/// An input of [`Ownership`].
pub(crate) enum Event<W, D> {
    /// A request needs to know the owner of the bundle.
    OwnerRequested {
        bundle: Bundle,
        waiter: W,
    },
    /// The result of [`Effect::Acquire`]. `term` is the term in which it was requested.
    Acquired {
        bundle: Bundle,
        term: u64,
        result: Result<NodeOwner, BrokerError>,
    },
    /// The bundle is to be released. Afterwards any broker may acquire it, including this one.
    Unload {
        bundle: Bundle,
        done: D,
    },
    /// Like `Unload`, for a bundle that has been split. Its topics stay open if this broker owns all its parts.
    Split {
        bundle: Bundle,
        done: D,
    },
    /// Like `Unload`, for a part of a split that has failed. Its topics stay open if this broker owns the `whole`.
    Abandon {
        part: Bundle,
        whole: Bundle,
        done: D,
    },
    /// A request waits for the end of the bundle's unload, if one is in progress.
    AwaitUnload {
        bundle: Bundle,
        done: D,
    },
    /// The completion of [`Effect::Release`].
    Released {
        bundle: Bundle,
        term: u64,
    },
    SessionLost,
}

/// The broker that holds a bundle's ownership node.
pub(crate) enum NodeOwner {
    Us,
    Other(Arc<NamespaceEphemeralData>),
}

/// An action that [`Ownership`] asks its driver to perform.
pub(crate) enum Effect<W, D> {
    /// Create the bundle's ownership node, or find out which broker holds it.
    Acquire {
        bundle: Bundle,
        term: u64,
    },
    Answer {
        waiter: W,
        result: Result<Owner, BrokerError>,
    },
    /// Close the bundle's topics that were opened in this tenure or earlier, and delete its ownership node.
    Release {
        bundle: Bundle,
        term: u64,
        tenure: u64,
        /// Unless it is empty, the topics stay open and belong to these bundles, each with its tenure.
        parts: Vec<(Bundle, u64)>,
    },
    /// Notify the requester that the bundle is unloaded.
    Unloaded(D),
    /// Close every topic that was opened before this term.
    CloseTopics {
        term: u64,
    },
}

impl<W, D> Ownership<W, D> {
    pub(crate) fn new() -> Self {
        Self { term: 0, tenures: 0, bundles: FxHashMap::default() }
    }

    pub(crate) fn on_event(&mut self, event: Event<W, D>, out: &mut Vec<Effect<W, D>>) {
        match event {
            Event::OwnerRequested { bundle, waiter } => match self.bundles.get_mut(&bundle) {
                Some(State::Owned { tenure }) => {
                    let owner = Owner::Us { term: self.term, tenure: *tenure };
                    out.push(Effect::Answer { waiter, result: Ok(owner) });
                }
                Some(State::Acquiring { waiting } | State::Unloading { waiting, .. }) => waiting.push(waiter),
                None => {
                    self.bundles.insert(bundle.clone(), State::Acquiring { waiting: vec![waiter] });
                    out.push(Effect::Acquire { bundle, term: self.term });
                }
            },
            Event::Acquired { bundle, term, .. } | Event::Released { bundle, term } if term > self.term => {
                panic!("bundle `{bundle}` has a result from term {term}, but the term is only {}", self.term)
            }
            // The request belongs to a session that has ended: its node is gone, and its waiters were refused.
            Event::Acquired { term, .. } if term != self.term => {}
            Event::Acquired { bundle, term, result } => {
                // Only `Acquiring` expects this result, and only a lost session ends that state early.
                let is_acquiring = matches!(self.bundles.get(&bundle), Some(State::Acquiring { .. }));
                assert!(is_acquiring, "bundle `{bundle}` gets an owner in term {term} without being acquired");
                let Some(State::Acquiring { waiting }) = self.bundles.remove(&bundle) else { return };
                let answer = match result {
                    Ok(NodeOwner::Us) => {
                        self.tenures += 1;
                        let tenure = self.tenures;
                        self.bundles.insert(bundle, State::Owned { tenure });
                        Ok(Owner::Us { term, tenure })
                    }
                    // This is not cached: the other broker may go away at any time, and only the store knows.
                    Ok(NodeOwner::Other(owner)) => Ok(Owner::Other(owner)),
                    Err(error) => Err(error),
                };
                out.extend(waiting.into_iter().map(|waiter| Effect::Answer { waiter, result: answer.clone() }));
            }
            Event::Unload { bundle, done } => self.unload(bundle, Vec::new(), done, out),
            Event::Split { bundle, done } => {
                let parts = self.owned_parts(&bundle).unwrap_or_default();
                self.unload(bundle, parts, done, out);
            }
            Event::Abandon { part, whole, done } => {
                let successor = self.tenure_of(&whole).map(|tenure| (whole, tenure));
                self.unload(part, Vec::from_iter(successor), done, out);
            }
            Event::AwaitUnload { bundle, done } => match self.bundles.get_mut(&bundle) {
                Some(State::Unloading { done: others, .. }) => others.push(done),
                Some(State::Acquiring { .. } | State::Owned { .. }) | None => out.push(Effect::Unloaded(done)),
            },
            // The bundle's topics were closed with all others, and its node was deleted with the session.
            Event::Released { term, .. } if term != self.term => {}
            Event::Released { bundle, term } => {
                let is_unloading = matches!(self.bundles.get(&bundle), Some(State::Unloading { .. }));
                assert!(is_unloading, "bundle `{bundle}` is released in term {term} without being unloaded");
                let Some(State::Unloading { waiting, done }) = self.bundles.remove(&bundle) else { return };
                out.extend(done.into_iter().map(Effect::Unloaded));
                if !waiting.is_empty() {
                    self.bundles.insert(bundle.clone(), State::Acquiring { waiting });
                    out.push(Effect::Acquire { bundle, term: self.term });
                }
            }
            Event::SessionLost => {
                self.term += 1;
                out.push(Effect::CloseTopics { term: self.term });
                for state in std::mem::take(&mut self.bundles).into_values() {
                    let (waiting, done) = match state {
                        State::Acquiring { waiting } => (waiting, Vec::new()),
                        State::Unloading { waiting, done } => (waiting, done),
                        State::Owned { .. } => continue,
                    };
                    let lost = || BrokerError::new(BrokerErrorKind::ServiceNotReady, "the metadata session is lost");
                    out.extend(waiting.into_iter().map(|waiter| Effect::Answer { waiter, result: Err(lost()) }));
                    out.extend(done.into_iter().map(Effect::Unloaded));
                }
            }
        }
    }

    fn unload(&mut self, bundle: Bundle, parts: Vec<(Bundle, u64)>, done: D, out: &mut Vec<Effect<W, D>>) {
        match self.bundles.get_mut(&bundle) {
            Some(State::Owned { tenure }) => {
                let (term, tenure) = (self.term, *tenure);
                self.bundles.insert(bundle.clone(), State::Unloading { waiting: Vec::new(), done: vec![done] });
                out.push(Effect::Release { bundle, term, tenure, parts });
            }
            Some(State::Unloading { done: others, .. }) => others.push(done),
            // No topic of the bundle is open on this broker.
            Some(State::Acquiring { .. }) | None => out.push(Effect::Unloaded(done)),
        }
    }

    /// Returns the parts of a bundle with their tenures, if this broker has acquired them all while it owned the bundle.
    /// Unloading a part then also waits for the topics that are being opened in the bundle's earlier tenure.
    fn owned_parts(&self, bundle: &Bundle) -> Option<Vec<(Bundle, u64)>> {
        let whole = self.tenure_of(bundle)?;
        let with_tenure = |part| self.tenure_of(&part).filter(|tenure| *tenure > whole).map(|tenure| (part, tenure));
        bundle.parts_among(self.bundles.keys()).into_iter().map(with_tenure).collect()
    }

    /// Removes all bundles and returns those that were owned. The caller deletes their nodes.
    fn release_all(&mut self) -> Vec<Bundle> {
        self.term += 1;
        let owned = |(bundle, state)| matches!(state, State::Owned { .. }).then_some(bundle);
        std::mem::take(&mut self.bundles).into_iter().filter_map(owned).collect()
    }

    fn owned(&self, bundle: &Bundle) -> Option<Owner> {
        self.tenure_of(bundle).map(|tenure| Owner::Us { term: self.term, tenure })
    }

    fn tenure_of(&self, bundle: &Bundle) -> Option<u64> {
        match self.bundles.get(bundle) {
            Some(State::Owned { tenure }) => Some(*tenure),
            Some(State::Acquiring { .. } | State::Unloading { .. }) | None => None,
        }
    }
}

/// Drives the ownership state machine: feeds it events from the metadata store and performs its effects.
pub struct OwnershipDriver {
    state_machine: Mutex<Ownership<Waiter, oneshot::Sender<()>>>,
    store: Arc<dyn MetadataStore>,
    /// This broker's [`NamespaceEphemeralData`] as JSON.
    own_node_value: Bytes,
    /// This broker's [`NamespaceEphemeralData::name`].
    own_name: String,
    /// The bundles whose transfer node this process is using.
    transfers: Mutex<FxHashSet<Bundle>>,
    /// True while ownership is unknown because the metadata store has been unreachable for too long.
    is_store_unreachable: AtomicBool,
    /// See [`Self::keep_bundles_without_session`].
    keeps_bundles: AtomicBool,
    /// Set by [`Self::release_all`].
    is_stopped: AtomicBool,
    /// The generation of the session in which each bundle's node was last acquired.
    node_generations: Mutex<FxHashMap<Bundle, u64>>,
    /// See [`Self::on_acquired`].
    on_acquired: OnceLock<Box<dyn Fn() + Send + Sync>>,
    /// The threads that serve topics, and close them when a bundle is given up.
    shards: Vec<Arc<dyn BundleHost>>,
}

impl OwnershipDriver {
    /// Creates the driver. `own_addresses` holds this broker's addresses and becomes the value of its ownership nodes.
    pub fn new(
        store: Arc<dyn MetadataStore>,
        own_addresses: &NamespaceEphemeralData,
        shards: Vec<Arc<dyn BundleHost>>,
    ) -> Self {
        let own_node_value =
            serde_json::to_vec(own_addresses).expect("plain struct with string keys always encodes").into();
        Self {
            state_machine: Mutex::new(Ownership::new()),
            store,
            own_node_value,
            own_name: own_addresses.name().to_owned(),
            transfers: Mutex::default(),
            is_store_unreachable: AtomicBool::new(false),
            keeps_bundles: AtomicBool::new(false),
            is_stopped: AtomicBool::new(false),
            node_generations: Mutex::default(),
            on_acquired: OnceLock::new(),
            shards,
        }
    }

    /// Calls `notify` whenever a bundle has been acquired, before any of its topics is opened. Only the first call has an effect.
    pub fn on_acquired(&self, notify: impl Fn() + Send + Sync + 'static) {
        self.on_acquired.get_or_init(|| Box::new(notify));
    }

    /// Returns this broker as the owner if it owns the bundle now. Otherwise fails with `ServiceNotReady` while the
    /// metadata store is unreachable, because the owner cannot be determined.
    pub fn local_ownership(&self, bundle: &Bundle) -> Result<Option<Owner>, BrokerError> {
        if let Some(owner) = self.state_machine.lock().owned(bundle) {
            return Ok(Some(owner));
        }
        if self.is_store_unreachable.load(Ordering::Relaxed) && !self.has_session() {
            // Fail immediately, so that clients try another broker.
            let message = "the metadata store cannot be reached from this broker";
            return Err(BrokerError::new(BrokerErrorKind::ServiceNotReady, message));
        }
        Ok(None)
    }

    /// Returns the bundle's owner, acquiring the bundle if it has none. May be called on any thread.
    pub async fn owner(self: &Arc<Self>, bundle: &Bundle) -> Result<Owner, BrokerError> {
        if let Some(owner) = self.local_ownership(bundle)? {
            return Ok(owner);
        }
        let (waiter, answer) = oneshot::channel();
        self.feed(Event::OwnerRequested { bundle: bundle.clone(), waiter });
        answer.await.unwrap_or_else(|_| Err(BrokerError::stopping()))
    }

    /// Closes the bundle's topics, tells their clients to reconnect, and releases the bundle to whichever broker they
    /// reach. Does nothing if this broker does not own the bundle.
    pub async fn unload(self: &Arc<Self>, bundle: &Bundle) {
        let (done, unloaded) = oneshot::channel();
        self.feed(Event::Unload { bundle: bundle.clone(), done });
        // A dropped sender means that the broker is stopping, which closes all topics.
        let _ = unloaded.await;
    }

    /// Releases a bundle that has been split. If this broker owns all its parts, no topic is closed.
    pub async fn release_split(self: &Arc<Self>, bundle: &Bundle) {
        // Another broker may have had the topics while this one had no session.
        if !self.may_open_topics(bundle) {
            return self.unload(bundle).await;
        }
        let (done, released) = oneshot::channel();
        self.feed(Event::Split { bundle: bundle.clone(), done });
        // A dropped sender means that the broker is stopping.
        let _ = released.await;
    }

    /// Releases a part of a split that has failed. If this broker owns the `whole`, no topic is closed.
    pub async fn abandon_part(self: &Arc<Self>, part: &Bundle, whole: &Bundle) {
        let (done, released) = oneshot::channel();
        self.feed(Event::Abandon { part: part.clone(), whole: whole.clone(), done });
        // A dropped sender means that the broker is stopping.
        let _ = released.await;
    }

    /// Returns once this broker is not unloading the bundle. Unlike [`Self::owner`], this does not acquire it again.
    pub async fn wait_while_unloading(self: &Arc<Self>, bundle: &Bundle) {
        let (done, unloaded) = oneshot::channel();
        self.feed(Event::AwaitUnload { bundle: bundle.clone(), done });
        // A dropped sender means that the broker is stopping.
        let _ = unloaded.await;
    }

    /// Observes the metadata session that holds this broker's ownership nodes.
    pub fn session(&self) -> SessionWatch {
        self.store.session()
    }

    pub(crate) fn store(&self) -> &dyn MetadataStore {
        &*self.store
    }

    /// Deletes a node if it belongs to this session. The session may have been lost, or another broker may have taken
    /// this one for dead.
    async fn delete_own(&self, path: &str) -> Result<(), MetadataError> {
        match self.store.get(path).await? {
            Some(node) if node.stat.mine => self.store.delete(path, Expected::Version(node.stat.version)).await,
            Some(_) | None => Ok(()),
        }
    }

    async fn close_topics(&self, bundle: &Bundle, tenure: u64) {
        let closing = self.shards.iter().map(|shard| shard.close_bundle(bundle.clone(), tenure));
        for closed in closing.collect::<Vec<_>>() {
            closed.await;
        }
    }

    /// Deletes the bundle's node. If that fails, the node still names this broker, which the next request for the bundle
    /// discovers.
    async fn release(&self, bundle: &Bundle) {
        self.node_generations.lock().remove(bundle);
        match self.delete_own(&bundle.owner_path()).await {
            Ok(()) => tracing::info!(bundle = %bundle, "bundle unloaded"),
            Err(error) => {
                tracing::warn!(bundle = %bundle, %error, "bundle unloaded, but its ownership node could not be deleted")
            }
        }
    }

    /// Watches the metadata session until the store is closed. The broker awaits the returned future. `sleep` provides
    /// the timer.
    ///
    /// The watch starts with this call rather than with the first poll, so that a session loss in between is not
    /// missed.
    pub fn follow_session<S: Future<Output = ()> + Send>(
        self: Arc<Self>,
        sleep: impl Fn(Duration) -> S + Send + 'static,
    ) -> impl Future<Output = ()> + Send + 'static {
        let mut watch = self.store.session();
        let mut generation = watch.current().generation;
        async move {
            // If the store stays silent for this long, all owned bundles are considered lost.
            let mut silence_timeout: Option<Duration> = None;
            loop {
                let session_update = match silence_timeout.take() {
                    // If a session change and the timeout arrive together, the change wins.
                    Some(silence_timeout) => match select(pin!(watch.changed()), pin!(sleep(silence_timeout))).await {
                        Either::Left((session, _)) => Some(session),
                        Either::Right(((), _)) => None,
                    },
                    None => Some(watch.changed().await),
                };
                if self.keeps_bundles.load(Ordering::Relaxed) {
                    self.is_store_unreachable.fetch_and(!self.has_session(), Ordering::Relaxed);
                    continue;
                }
                self.is_store_unreachable.store(session_update.is_none(), Ordering::Relaxed);
                match session_update {
                    Some(session) if session.generation != generation || session.state == SessionState::Lost => {
                        generation = session.generation;
                        tracing::warn!(generation, "metadata session lost: closing all topics");
                        self.feed(Event::SessionLost);
                    }
                    // A store reports `Suspended` less than half a session timeout after the last contact.
                    Some(session) if session.state == SessionState::Suspended => {
                        silence_timeout = Some(session.timeout / 2);
                    }
                    Some(_) => {}
                    None => {
                        tracing::warn!(
                            "broker cut off from the metadata store for so long that other brokers may soon own its bundles: closing all topics"
                        );
                        self.feed(Event::SessionLost);
                    }
                }
            }
        }
    }

    /// Watches the ownership nodes until the store is closed, and unloads a bundle whose node no longer belongs to this
    /// broker. The broker awaits the returned future. `sleep` provides the timer.
    pub fn follow_nodes<S: Future<Output = ()> + Send>(
        self: Arc<Self>,
        sleep: impl Fn(Duration) -> S + Send + 'static,
    ) -> impl Future<Output = ()> + Send + 'static {
        let mut watch = self.store.watch("/namespace");
        async move {
            // The bundles whose nodes may be lost. No further event follows if a check fails, so it is repeated.
            let (mut unchecked, mut retry) = (Vec::new(), None);
            loop {
                let change = match &mut retry {
                    None => Some(watch.next().await),
                    // The timer comes first, so that a stream of changes cannot postpone it. Both are cancel-safe.
                    Some(timer) => match select(timer, pin!(watch.next())).await {
                        Either::Left(((), _)) => None,
                        Either::Right((change, _)) => Some(change),
                    },
                };
                let mut maybe_lost: Vec<Bundle> = match change {
                    None => {
                        retry = None;
                        std::mem::take(&mut unchecked)
                    }
                    Some(None) => return,
                    Some(Some(Change::Deleted { path })) => Bundle::from_owner_path(&path).into_iter().collect(),
                    Some(Some(Change::Resync)) => self.state_machine.lock().bundles.keys().cloned().collect(),
                    Some(Some(Change::Created { .. } | Change::Modified { .. } | Change::ChildrenChanged { .. })) => {
                        Vec::new()
                    }
                };
                maybe_lost.retain(|bundle| !unchecked.contains(bundle));
                for bundles in maybe_lost.chunks(CONCURRENT_CHECKS) {
                    let checked = join_all(bundles.iter().map(|bundle| self.unload_if_node_lost(bundle))).await;
                    for (bundle, _) in bundles.iter().zip(checked).filter(|(_, is_checked)| !is_checked) {
                        unchecked.push(bundle.clone());
                        retry.get_or_insert_with(|| Box::pin(sleep(RECHECK_DELAY)));
                    }
                }
            }
        }
    }

    /// Returns false if it cannot be told yet whether the bundle's node is lost.
    async fn unload_if_node_lost(self: &Arc<Self>, bundle: &Bundle) -> bool {
        match self.state_machine.lock().bundles.get(bundle) {
            Some(State::Owned { .. }) => {}
            // The deleted node may be the one that is being acquired.
            Some(State::Acquiring { .. }) => return false,
            Some(State::Unloading { .. }) | None => return true,
        }
        if !self.may_open_topics(bundle) {
            return self.has_session() && self.acquire_again(bundle).await;
        }
        match self.store.get(&bundle.owner_path()).await {
            Ok(Some(node)) if node.stat.mine => {}
            // The node may have gone with the session.
            Ok(_) if !self.has_session() || !self.may_open_topics(bundle) => return false,
            // This broker has released the bundle in the meantime.
            Ok(_) if self.state_machine.lock().owned(bundle).is_none() => return false,
            Ok(_) => {
                tracing::warn!(bundle = %bundle, "ownership node of the bundle was deleted or taken over: closing its topics");
                // Other lost bundles must not wait for this one to close.
                self.feed(Event::Unload { bundle: bundle.clone(), done: oneshot::channel().0 });
            }
            Err(error) => {
                tracing::debug!(bundle = %bundle, %error, "cannot check whether this broker still owns the bundle");
                return false;
            }
        }
        true
    }

    /// Returns the other broker that owns the bundle now. `None` means that it has no owner or that this broker owns
    /// it.
    pub async fn other_owner(&self, bundle: &Bundle) -> Result<Option<Arc<NamespaceEphemeralData>>, BrokerError> {
        self.other_owner_in(bundle, self.store.get(&bundle.owner_path()).await)
    }

    fn other_owner_in(
        &self,
        bundle: &Bundle,
        read: Result<Option<Node>, MetadataError>,
    ) -> Result<Option<Arc<NamespaceEphemeralData>>, BrokerError> {
        match read {
            Ok(Some(node)) if !node.stat.mine && !self.is_own_value(&node.value) => {
                parse_owner(bundle, &node.value).map(Some)
            }
            Ok(_) => Ok(None),
            Err(error) => Err(crate::metadata_error(&bundle.owner_path(), error)),
        }
    }

    /// Returns whether the bundle's node names this broker, as one that is left from its previous process does.
    pub async fn is_named_owner(&self, bundle: &Bundle) -> Result<bool, BrokerError> {
        let path = bundle.owner_path();
        let node = self.store.get(&path).await.map_err(|error| crate::metadata_error(&path, error))?;
        Ok(node.is_some_and(|node| self.is_own_value(&node.value)))
    }

    /// Whether a node has this broker's addresses. Its previous process may have announced other listeners.
    fn is_own_value(&self, value: &[u8]) -> bool {
        let addresses = |value: &[u8]| {
            let owner = serde_json::from_slice::<NamespaceEphemeralData>(value).ok()?;
            Some(NamespaceEphemeralData { advertised_listeners: BTreeMap::new(), ..owner })
        };
        addresses(value) == addresses(&self.own_node_value)
    }

    /// Releases all bundles, so that other brokers need not wait for the session to end. Their topics must already be
    /// closed. No bundle is acquired afterwards.
    pub async fn release_all(&self) {
        self.is_stopped.store(true, Ordering::SeqCst);
        let bundles = self.state_machine.lock().release_all();
        for bundle in bundles {
            // A node that is not deleted here disappears with the session.
            if let Err(error) = self.delete_own(&bundle.owner_path()).await {
                tracing::debug!(bundle = %bundle, %error, "bundle not released");
            }
        }
    }

    /// Returns the bundles that this broker owns now, as `tenant/namespace/0xlow_0xhigh`, sorted.
    pub fn owned_bundles(&self) -> Vec<String> {
        let state_machine = self.state_machine.lock();
        let owned = state_machine.bundles.iter().filter(|(_, state)| matches!(state, State::Owned { .. }));
        let mut names: Vec<String> = owned.map(|(bundle, _)| bundle.to_string()).collect();
        names.sort_unstable();
        names
    }

    /// Returns the bundles that this broker owns now.
    pub fn bundles(&self) -> Vec<Bundle> {
        let state_machine = self.state_machine.lock();
        state_machine.bundles.keys().filter(|bundle| state_machine.owned(bundle).is_some()).cloned().collect()
    }

    /// Returns the bundles of one namespace that this broker owns now.
    pub fn owned_in(&self, namespace: &str) -> Vec<Bundle> {
        let state_machine = self.state_machine.lock();
        state_machine
            .bundles
            .keys()
            .filter(|bundle| bundle.namespace() == namespace && state_machine.owned(bundle).is_some())
            .cloned()
            .collect()
    }

    fn feed(self: &Arc<Self>, event: Event<Waiter, oneshot::Sender<()>>) {
        let mut effects = Vec::new();
        self.state_machine.lock().on_event(event, &mut effects);
        for effect in effects {
            match effect {
                Effect::Acquire { bundle, term } => {
                    // This runs in its own task: the requester may be cancelled while other waiters still need the
                    // result.
                    let driver = self.clone();
                    self.spawn(TaskKind::Critical("acquiring a bundle"), async move {
                        let result = driver.acquire(&bundle).await;
                        if let (Ok(NodeOwner::Us), Some(notify)) = (&result, driver.on_acquired.get()) {
                            notify();
                        }
                        driver.feed(Event::Acquired { bundle, term, result });
                    });
                }
                // A requester that no longer waits needs no answer.
                Effect::Answer { waiter, result } => drop(waiter.send(result)),
                Effect::Release { bundle, term, tenure, parts } => {
                    let closes_topics = parts.is_empty();
                    if !closes_topics {
                        self.shards.iter().for_each(|shard| shard.split_bundle(bundle.clone(), tenure, parts.clone()));
                    }
                    // This runs in its own task, so that cancelling the requester does not strand other waiters.
                    let driver = self.clone();
                    self.spawn(TaskKind::Critical("releasing a bundle"), async move {
                        if closes_topics {
                            driver.close_topics(&bundle, tenure).await;
                        }
                        driver.release(&bundle).await;
                        driver.feed(Event::Released { bundle, term });
                    });
                }
                Effect::Unloaded(done) => drop(done.send(())),
                Effect::CloseTopics { term } => {
                    self.shards.iter().for_each(|shard| shard.begin_term(term));
                }
            }
        }
    }

    /// Spawns on the caller's runtime, which may outlive the shards. The simulator has no runtime, so there a shard
    /// runs the task.
    pub(crate) fn spawn(&self, kind: TaskKind, task: impl Future<Output = ()> + Send + 'static) {
        match Handle::try_current() {
            Ok(thread) => drop(runtime::spawn_on(&thread, kind, task)),
            Err(_) => self.shards[0].spawn(kind, Box::pin(task)),
        }
    }

    /// Acquires the ownership node, unless the bundle has been split.
    ///
    /// A broker that has not yet seen a split finds the parent bundle unowned while other brokers own its parts. The
    /// new boundaries are stored before the parent is released, so checking them after creating the node detects this.
    async fn acquire(&self, bundle: &Bundle) -> Result<NodeOwner, BrokerError> {
        // A background task could otherwise adopt a node that `release_all` is about to delete.
        if self.is_stopped.load(Ordering::SeqCst) {
            return Err(BrokerError::stopping());
        }
        let generation = self.store.session().current().generation;
        let node_owner = self.take_node(bundle).await?;
        if matches!(node_owner, NodeOwner::Us) && is_split(&*self.store, bundle).await? {
            // If the deletion fails, the node belongs to a bundle that is no longer requested, and disappears with the
            // session.
            let _ = self.store.delete(&bundle.owner_path(), Expected::Any).await;
            return Err(BrokerError::new(
                BrokerErrorKind::ServiceNotReady,
                format!("bundle `{bundle}` has been split"),
            ));
        }
        if matches!(node_owner, NodeOwner::Us) {
            self.node_generations.lock().insert(bundle.clone(), generation);
        }
        Ok(node_owner)
    }

    /// Creates the ownership node, or returns the broker that already holds it.
    async fn take_node(&self, bundle: &Bundle) -> Result<NodeOwner, BrokerError> {
        let path = bundle.owner_path();
        // Retry a few times: the node of a failing owner may vanish between the create and the read.
        for _ in 0..3 {
            match self.store.create(&path, self.own_node_value.clone(), CreateMode::Ephemeral).await {
                Ok(_) => {
                    tracing::info!(bundle = %bundle, "bundle ownership acquired");
                    return Ok(NodeOwner::Us);
                }
                Err(MetadataError::BadVersion { .. } | MetadataError::OutcomeUnknown { .. }) => {}
                Err(error) => return Err(crate::metadata_error(&path, error)),
            }
            match self.store.get(&path).await {
                Ok(Some(node)) if node.stat.mine => return Ok(NodeOwner::Us),
                // The node is left from an earlier run or a lost session of this broker: no other broker has this
                // address.
                Ok(Some(node)) if self.is_own_value(&node.value) => {
                    match self.store.delete(&path, Expected::Version(node.stat.version)).await {
                        Err(error) if !error.is_not_found() && !error.is_bad_version() => {
                            return Err(crate::metadata_error(&path, error));
                        }
                        _ => {}
                    }
                }
                Ok(Some(node)) => return parse_owner(bundle, &node.value).map(NodeOwner::Other),
                Ok(None) => {}
                Err(error) => return Err(crate::metadata_error(&path, error)),
            }
        }
        Err(BrokerError::new(BrokerErrorKind::ServiceNotReady, format!("the owner of bundle `{bundle}` is changing")))
    }
}

fn parse_owner(bundle: &Bundle, value: &[u8]) -> Result<Arc<NamespaceEphemeralData>, BrokerError> {
    serde_json::from_slice(value).map(Arc::new).map_err(|error| {
        let message = format!("cannot parse owner of bundle `{bundle}`: {error}");
        BrokerError::new(BrokerErrorKind::Metadata, message)
    })
}

/// Returns whether the stored boundaries of its namespace divide the bundle.
pub(crate) async fn is_split(store: &dyn MetadataStore, bundle: &Bundle) -> Result<bool, BrokerError> {
    let path = local_policies_path(bundle.namespace());
    let node = store.get(&path).await.map_err(|error| crate::metadata_error(&path, error))?;
    let stored = node.and_then(|node| serde_json::from_slice::<LocalPolicies>(&node.value).ok()?.bundles);
    Ok(stored.is_some_and(|data| Bundles::parse(&data).is_ok_and(|bundles| bundles.is_split(bundle))))
}

#[cfg(test)]
mod tests {
    use broker_types::Bundles;

    use super::*;

    /// The numbers are requests.
    fn check(input: &str, expected: &str) {
        let bundle = Bundles::even(1).of("t/n", 0);
        let mut ownership = Ownership::<u32, u32>::new();
        let mut asked_in = 0;
        let mut seen = Vec::new();
        for step in input.split(", ") {
            let acquired = |result| Event::Acquired { bundle: bundle.clone(), term: asked_in, result };
            let words = Vec::from_iter(step.split(' '));
            let event = match words[..] {
                ["store", "names", "us"] => acquired(Ok(NodeOwner::Us)),
                ["store", "names", "another"] => acquired(Ok(NodeOwner::Other(Arc::default()))),
                ["store", "fails"] => acquired(Err(BrokerError::stopping())),
                ["session", "lost"] => Event::SessionLost,
                ["released"] => Event::Released { bundle: bundle.clone(), term: asked_in },
                [id, "awaits", "unload"] => Event::AwaitUnload { bundle: bundle.clone(), done: id.parse().unwrap() },
                [id, "unloads"] => Event::Unload { bundle: bundle.clone(), done: id.parse().unwrap() },
                [id, "looks", "up"] => Event::OwnerRequested { bundle: bundle.clone(), waiter: id.parse().unwrap() },
                _ => panic!("unknown step `{step}`"),
            };
            let mut out = Vec::new();
            ownership.on_event(event, &mut out);
            for effect in out {
                seen.push(match effect {
                    Effect::Acquire { term, .. } => {
                        asked_in = term;
                        "acquire".to_owned()
                    }
                    Effect::Answer { waiter, result: Ok(Owner::Us { .. }) } => format!("{waiter} finds us"),
                    Effect::Answer { waiter, result: Ok(Owner::Other(_)) } => format!("{waiter} finds another"),
                    Effect::Answer { waiter, result: Err(_) } => format!("{waiter} fails"),
                    Effect::Release { term, .. } => {
                        asked_in = term;
                        "release".to_owned()
                    }
                    Effect::Unloaded(done) => format!("{done} is done"),
                    Effect::CloseTopics { .. } => "close topics".to_owned(),
                });
            }
        }
        assert_eq!(seen.join(", "), expected, "{input}");
    }

    #[test]
    fn a_bundle_is_ours_only_within_the_session_that_holds_its_node() {
        check("1 looks up, store names us, 2 looks up", "acquire, 1 finds us, 2 finds us");
        check("1 looks up, 2 looks up, store names us", "acquire, 1 finds us, 2 finds us");
        check("1 looks up, store names another, 2 looks up", "acquire, 1 finds another, acquire");
        check("1 looks up, store fails, 2 looks up", "acquire, 1 fails, acquire");
        check(
            "1 looks up, store names us, session lost, 2 looks up, store names us",
            "acquire, 1 finds us, close topics, acquire, 2 finds us",
        );
        check("1 looks up, session lost, store names us, 2 looks up", "acquire, close topics, 1 fails, acquire");
        check(
            "1 looks up, session lost, store names us, session lost, store names us",
            "acquire, close topics, 1 fails, close topics",
        );
    }

    #[test]
    fn an_unloaded_bundle_has_no_owner_until_it_is_requested() {
        check("1 unloads", "1 is done");
        check(
            "1 awaits unload, 2 looks up, store names us, 3 awaits unload, 4 unloads, 5 awaits unload, released",
            "1 is done, acquire, 2 finds us, 3 is done, release, 4 is done, 5 is done",
        );
        check("1 looks up, 2 unloads, store names us", "acquire, 2 is done, 1 finds us");
        check(
            "1 looks up, store names us, 2 unloads, released, 3 looks up, store names us",
            "acquire, 1 finds us, release, 2 is done, acquire, 3 finds us",
        );
        check(
            "1 looks up, store names us, 2 unloads, 3 looks up, 4 unloads, 5 looks up, released, store names us",
            "acquire, 1 finds us, release, 2 is done, 4 is done, acquire, 3 finds us, 5 finds us",
        );
        check(
            "1 looks up, store names us, 2 unloads, 3 looks up, released, store names another",
            "acquire, 1 finds us, release, 2 is done, acquire, 3 finds another",
        );
        check(
            "1 looks up, store names us, 2 unloads, 3 looks up, session lost, released, 4 looks up, store names us",
            "acquire, 1 finds us, release, close topics, 3 fails, 2 is done, acquire, 4 finds us",
        );
    }

    #[test]
    fn each_tenure_has_its_own_number() {
        let bundle = Bundles::even(1).of("t/n", 0);
        let mut ownership = Ownership::<(), ()>::new();
        let mut tenures = Vec::new();
        for _ in 0..2 {
            let mut out = Vec::new();
            ownership.on_event(Event::OwnerRequested { bundle: bundle.clone(), waiter: () }, &mut out);
            ownership
                .on_event(Event::Acquired { bundle: bundle.clone(), term: 0, result: Ok(NodeOwner::Us) }, &mut out);
            tenures.extend(ownership.owned(&bundle));
            ownership.on_event(Event::Unload { bundle: bundle.clone(), done: () }, &mut out);
            assert_eq!(ownership.owned(&bundle), None);
            ownership.on_event(Event::Released { bundle: bundle.clone(), term: 0 }, &mut out);
        }
        assert_eq!(tenures, [Owner::Us { term: 0, tenure: 1 }, Owner::Us { term: 0, tenure: 2 }]);
    }

    #[test]
    fn a_split_keeps_the_topics_only_under_all_parts_from_later_tenures() {
        let whole = Bundles::even(1).of("t/n", 0);
        let [low, high] = [0, u32::MAX].map(|hash| Bundles::even(2).of("t/n", hash));
        let foreign = Bundles::even(4).of("t/other", u32::MAX);
        for (acquired, expected) in [
            (vec![&whole, &low, &foreign, &high], vec![(low.clone(), 2), (high.clone(), 4)]),
            (vec![&whole], Vec::new()),
            (vec![&whole, &low], Vec::new()),
            (vec![&whole, &high], Vec::new()),
            (vec![&low, &whole, &high], Vec::new()),
        ] {
            let (mut ownership, mut out) = (Ownership::<(), ()>::new(), Vec::new());
            for bundle in acquired.iter().copied().cloned() {
                ownership.on_event(Event::OwnerRequested { bundle: bundle.clone(), waiter: () }, &mut out);
                ownership.on_event(Event::Acquired { bundle, term: 0, result: Ok(NodeOwner::Us) }, &mut out);
            }
            ownership.on_event(Event::Split { bundle: whole.clone(), done: () }, &mut out);
            assert!(matches!(out.last(), Some(Effect::Release { parts, .. }) if *parts == expected), "{acquired:?}");
        }
    }

    #[test]
    fn the_part_of_a_failed_split_leaves_its_topics_to_the_whole_if_that_is_owned() {
        let [whole, part] = [1, 2].map(|count| Bundles::even(count).of("t/n", 0));
        for (acquired, expected) in [(vec![&whole, &part], vec![(whole.clone(), 1)]), (vec![&part], Vec::new())] {
            let (mut ownership, mut out) = (Ownership::<(), ()>::new(), Vec::new());
            for bundle in acquired.into_iter().cloned() {
                ownership.on_event(Event::OwnerRequested { bundle: bundle.clone(), waiter: () }, &mut out);
                ownership.on_event(Event::Acquired { bundle, term: 0, result: Ok(NodeOwner::Us) }, &mut out);
            }
            ownership.on_event(Event::Abandon { part: part.clone(), whole: whole.clone(), done: () }, &mut out);
            assert!(
                matches!(out.last(), Some(Effect::Release { bundle, parts, .. }) if *bundle == part && *parts == expected)
            );
        }
    }

    #[tokio::test]
    async fn a_split_bundle_cannot_be_acquired() {
        let store = Arc::new(metadata::MemoryStore::default());
        let driver = Arc::new(OwnershipDriver::new(store.clone(), &NamespaceEphemeralData::default(), Vec::new()));
        let local = LocalPolicies { bundles: Some(Bundles::even(2).data()), ..LocalPolicies::default() };
        store.put(&local_policies_path("t/n"), crate::encode(&local), Expected::Any).await.unwrap();
        let [whole, part] = [1, 2].map(|count| Bundles::even(count).of("t/n", 0));
        assert_eq!(driver.owner(&whole).await.err().map(|error| error.kind), Some(BrokerErrorKind::ServiceNotReady));
        assert!(store.get(&whole.owner_path()).await.unwrap().is_none());
        assert!(matches!(driver.owner(&part).await, Ok(Owner::Us { .. })));
    }

    #[test]
    #[should_panic(expected = "gets an owner in term 0 without being acquired")]
    fn a_bundle_has_one_owner_in_a_term() {
        check("1 looks up, store names us, store names another", "");
    }

    #[test]
    #[should_panic(expected = "has a result from term 1, but the term is only 0")]
    fn terms_only_rise() {
        let released = Event::Released { bundle: Bundles::even(1).of("t/n", 0), term: 1 };
        Ownership::<(), ()>::new().on_event(released, &mut Vec::new());
    }
}
