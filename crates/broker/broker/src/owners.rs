//! Finds the owner of a topic's bundle (a hash range of a namespace's topics), and has one assigned if there is none.
//!
//! A request for a bundle whose owner is changing is held until the change has ended. An error would send the client
//! into its backoff, which soon lasts much longer than the change.

mod assigning;
mod polling;
mod searches;

use std::collections::BTreeSet;
use std::future::Future;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use broker_types::{BrokerConfig, BrokerError, BrokerErrorKind, Bundle, Namespace, WebAddress};
use futures_util::future::BoxFuture;
use managed_ledger::Context;
use parking_lot::Mutex;
use pulsar_proto::{NamespaceName, TopicName};
use runtime::{HashMap, TaskKind};
use tenancy::{Failover, NamespaceEphemeralData, Owner, OwnershipDriver, Tenancy};
use tokio::time::{sleep, timeout};
use topics::GrantIssuer;

use self::polling::Polled;
use self::searches::Searches;
use crate::catalog::Catalog;
use crate::dynamic_settings::Settings;
use crate::lifecycle::Lifecycle;
use crate::load_manager::LoadManager;
use crate::parts::Resources;
use crate::peer_brokers::peer_url;
use crate::peer_client::PeerClient;
use crate::placement::Placement;
use crate::probing::TcpProber;
use crate::shards::Shards;
use crate::topic_policies::FollowedNamespaces;

/// Timeout for the metadata store, and for each broker that is asked to take a bundle. After it, clients should try
/// another broker.
const PLACEMENT_TIMEOUT: Duration = Duration::from_secs(5);

/// How long an answer about a topic waits for a proof, and then for the node of its bundle. Its client tries again.
const PROOF_TIMEOUT: Duration = Duration::from_secs(3);

/// The pauses of a request whose bundle has changed its owner at the wrong moment, before each further attempt.
const RETRY_DELAYS_MS: [u64; 8] = [0, 5, 10, 20, 50, 100, 200, 500];

/// Whether this broker may still pass a bundle on to a better broker.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum BrokerChoice {
    /// No broker has been chosen yet, so this one may ask another to take the bundle.
    Undecided,
    /// This broker has already been chosen. It passes the bundle on only to the destination of a handover, so requests
    /// cannot loop.
    ThisBroker,
}

/// Tells the present owners of many topics, and reads that of each bundle only once. It assigns no bundle.
pub struct BundleOwners<'a> {
    owners: &'a Owners,
    known: HashMap<Bundle, Option<String>>,
}

impl BundleOwners<'_> {
    /// Returns the id of the broker that owns the topic's bundle, or `None` if none does.
    ///
    /// # Errors
    /// The namespace does not exist, or the metadata store cannot be read.
    pub async fn owner_of(&mut self, topic: &TopicName) -> Result<Option<String>, BrokerError> {
        let namespace = self.owners.catalog.namespace_of(topic).await?;
        let bundle = namespace.bundles.of(topic.namespace_str(), topic.bundle_hash());
        if let Some(owner) = self.known.get(&bundle) {
            return Ok(owner.clone());
        }
        let owner = self.owners.id_of_owner(&bundle).await?;
        self.known.insert(bundle, owner.clone());
        Ok(owner)
    }
}

/// Finds the owners of bundles, and acquires bundles for this broker.
pub struct Owners {
    /// Set if fast failover is enabled.
    failover: OnceLock<Arc<Failover>>,
    lifecycle: Arc<Lifecycle>,
    /// Set while this broker cannot reach the bookies although another one can.
    is_without_bookies: AtomicBool,
    polled: Mutex<Polled>,
    searches: Searches<Result<Option<Arc<NamespaceEphemeralData>>, BrokerError>>,
    config: Arc<BrokerConfig>,
    settings: Arc<Settings>,
    storage: Context,
    tenancy: Arc<Tenancy>,
    ownership: Arc<OwnershipDriver>,
    shards: Arc<Shards>,
    peers: Arc<PeerClient>,
    catalog: Arc<Catalog>,
    followed: Arc<FollowedNamespaces>,
    placement: Arc<Placement>,
    load_manager: Arc<LoadManager>,
}

impl Owners {
    pub(crate) fn new(
        resources: &Resources,
        catalog: &Arc<Catalog>,
        followed: &Arc<FollowedNamespaces>,
        placement: &Arc<Placement>,
        load_manager: &Arc<LoadManager>,
    ) -> Arc<Self> {
        // The former owner of a bundle may still answer for its topics, and nobody tells it.
        let proof = resources.registration.lifecycle.proof.clone();
        resources.ownership.on_acquired(move || proof.note_change(&BTreeSet::new()));
        Arc::new(Self {
            failover: OnceLock::new(),
            lifecycle: resources.registration.lifecycle.clone(),
            is_without_bookies: AtomicBool::new(false),
            polled: Mutex::default(),
            searches: Searches::new(),
            config: resources.config.clone(),
            settings: resources.settings.clone(),
            storage: resources.storage.clone(),
            tenancy: resources.tenancy.clone(),
            ownership: resources.ownership.clone(),
            shards: resources.shards.clone(),
            peers: resources.peers.clone(),
            catalog: catalog.clone(),
            followed: followed.clone(),
            placement: placement.clone(),
            load_manager: load_manager.clone(),
        })
    }

    /// From now on, takes the bundles of a broker whose process has ended without waiting for its metadata session to
    /// expire.
    pub(crate) fn enable_fast_failover(&self) -> Arc<Failover> {
        let prober = Box::new(TcpProber(self.peers.liveness.clone()));
        self.failover.get_or_init(|| Failover::new(self.ownership.clone(), prober)).clone()
    }

    /// While this is set, the broker acquires no bundles. Returns the previous value.
    pub(crate) fn set_without_bookies(&self, is_without: bool) -> bool {
        self.is_without_bookies.swap(is_without, Ordering::Relaxed)
    }

    /// See [`OwnershipDriver::keep_bundles_without_session`].
    pub fn keep_bundles_without_session(&self) {
        self.ownership.keep_bundles_without_session();
    }

    /// See [`OwnershipDriver::give_up_until_reconnected`].
    pub fn give_up_bundles_until_reconnected(&self) {
        self.ownership.give_up_until_reconnected();
    }

    /// Fails if a topic of an owned bundle is not open, and cannot be opened without a metadata session or after a pause.
    pub(crate) async fn check_servable(&self, topic: &TopicName, namespace: &Namespace) -> Result<(), BrokerError> {
        let bundle = namespace.bundles.of(topic.namespace_str(), topic.bundle_hash());
        let may_open = self.ownership.may_open_topics(&bundle);
        if may_open && !self.storage.metadata.has_lease() && !self.catalog.is_open(topic).await {
            // Opening the topic would fence its rightful owner, which would go on giving answers without the next messages.
            return Box::pin(self.prove_ownership(topic)).await;
        }
        if may_open || self.catalog.is_open(topic).await {
            return Ok(());
        }
        Err(not_ready(format!("{topic} cannot be loaded until this broker has its metadata session back")))
    }

    /// Fails with `ServiceNotReady` if another broker may have taken a topic that is open here. Call it before a final
    /// answer about what the topic does not have, such as its end. A write needs no such check, because it is fenced.
    pub async fn prove_ownership(&self, topic: &TopicName) -> Result<(), BrokerError> {
        self.prove_ownership_within(topic, PROOF_TIMEOUT).await
    }

    /// Like [`Self::prove_ownership`], for a client that waits longer.
    pub async fn prove_ownership_within(&self, topic: &TopicName, patience: Duration) -> Result<(), BrokerError> {
        if !self.lifecycle.proof.is_required() {
            return Ok(());
        }
        self.lifecycle.proof.require(patience).await?;
        if self.has_owner_node(topic).await {
            return Ok(());
        }
        Err(not_ready(format!("this broker may no longer own {topic}")))
    }

    /// Like [`Self::prove_ownership`], for a caller that has neither read from the topic nor opened it yet. It also succeeds
    /// if this broker has nothing of the topic, because the caller will then find or become the owner.
    pub async fn prove_no_former_owner(&self, topic: &TopicName) -> Result<(), BrokerError> {
        if self.lifecycle.proof.is_required() && (self.owns_locally(topic).await || self.catalog.is_open(topic).await) {
            self.prove_ownership(topic).await?;
        }
        Ok(())
    }

    async fn owns_locally(&self, topic: &TopicName) -> bool {
        self.bundle_of(topic).await.is_some_and(|bundle| matches!(self.ownership.local_ownership(&bundle), Ok(Some(_))))
    }

    /// Whether this broker had the node of the topic's bundle when its watches last caught up. No answer counts as no.
    async fn has_owner_node(&self, topic: &TopicName) -> bool {
        let store = &self.storage.metadata;
        let reading = async { store.get_as_synced(&self.bundle_of(topic).await?.owner_path()).await.ok()? };
        matches!(timeout(PROOF_TIMEOUT, Box::pin(reading)).await, Ok(Some(node)) if node.stat.mine)
    }

    async fn bundle_of(&self, topic: &TopicName) -> Option<Bundle> {
        Some(self.catalog.namespace_of(topic).await.ok()?.bundles.of(topic.namespace_str(), topic.bundle_hash()))
    }

    fn is_leaving(&self) -> bool {
        self.lifecycle.is_leaving() || self.is_without_bookies.load(Ordering::Relaxed)
    }

    /// Returns why a broker that is leaving takes no bundle.
    fn refusal(&self) -> BrokerError {
        match self.lifecycle.is_leaving() {
            true => BrokerError::stopping(),
            false => not_ready("this broker cannot reach the bookies".to_owned()),
        }
    }

    /// Begins to look up owners. The result does not notice later changes, so it is for one request.
    pub fn bundle_owners(&self) -> BundleOwners<'_> {
        BundleOwners { owners: self, known: HashMap::default() }
    }

    /// Returns the id of the broker that owns the bundle, as far as this one knows.
    pub(crate) async fn id_of_owner(&self, bundle: &Bundle) -> Result<Option<String>, BrokerError> {
        if self.ownership.local_ownership(bundle)?.is_some() {
            return Ok(Some(self.config.broker_id.clone()));
        }
        // A broker's id is the host and port of its admin REST API.
        let id = |url: &str| url.split_once("://").map_or(url, |(_, id)| id).to_owned();
        Ok(self.ownership.last_known_other_owner(bundle).await?.map(|other| id(other.name())))
    }

    /// Returns for each of these topics of one namespace the index of the first one in its bundle. One lookup serves those
    /// with the same index.
    pub async fn first_in_bundle(&self, topics: &[TopicName]) -> Result<Vec<usize>, BrokerError> {
        let Some(first) = topics.first() else { return Ok(Vec::new()) };
        let (namespace, mut firsts) = (self.catalog.namespace_of(first).await?, HashMap::<usize, usize>::default());
        let first_of = |(index, topic): (usize, &TopicName)| {
            *firsts.entry(namespace.bundles.index_of(topic.bundle_hash())).or_insert(index)
        };
        Ok(topics.iter().enumerate().map(first_of).collect())
    }

    /// Returns the topic's namespace and the owner of its bundle, assigning an owner if there is none.
    pub(crate) async fn owner(&self, topic: &TopicName) -> Result<(Arc<Namespace>, Owner), BrokerError> {
        self.resolve_owner(topic, BrokerChoice::Undecided).await
    }

    /// Like [`Self::owner`], with `choice` saying whether another broker may be asked to take the bundle.
    pub(crate) async fn resolve_owner(
        &self,
        topic: &TopicName,
        choice: BrokerChoice,
    ) -> Result<(Arc<Namespace>, Owner), BrokerError> {
        let (ownership, mut retries) = (&self.ownership, 0);
        loop {
            let namespace = self.catalog.namespace_of(topic).await?;
            let bundle = namespace.bundles.of(topic.namespace_str(), topic.bundle_hash());
            if let Some(owner) = ownership.local_ownership(&bundle)? {
                return Ok((namespace, owner));
            }
            // The futures are boxed because this path is rare, and every topic request would otherwise carry their size.
            let place = || self.place_elsewhere(topic, &namespace, &bundle, choice);
            let placed = match choice {
                BrokerChoice::Undecided => Box::pin(self.searches.share(&bundle, place)).await,
                // The broker that has chosen this one waits, and a search here may be waiting for that broker.
                BrokerChoice::ThisBroker => place().await,
            };
            match placed {
                Ok(Some(other)) => return Ok((namespace, Owner::Other(other))),
                Ok(None) => {}
                Err(error) => {
                    Box::pin(self.hold(&bundle, error, retries)).await?;
                    retries += 1;
                    continue;
                }
            }
            // Bundles of a namespace that is being deleted are released, and a reconnecting client must not make this
            // broker acquire one again.
            if namespace.policies.deleted && !self.catalog.is_stored_or_open(topic).await? {
                return Err(broker_types::topic_not_found(topic));
            }
            let owner = match ownership.owner(&bundle).await {
                Err(error) if !error.is_stopping() => {
                    Box::pin(self.hold(&bundle, error, retries)).await?;
                    retries += 1;
                    continue;
                }
                owner => owner?,
            };
            // A split that this broker learns of after this check is handled by `give_up_split_bundles`.
            if !self.catalog.namespace_of(topic).await?.bundles.is_split(&bundle) {
                return Ok((namespace, owner));
            }
            ownership.release_split(&bundle).await;
        }
    }

    /// Waits before another attempt if the bundle has been given an owner or been split since `error`, and otherwise returns it.
    async fn hold(&self, bundle: &Bundle, error: BrokerError, retries: usize) -> Result<(), BrokerError> {
        let Some(delay_ms) = RETRY_DELAYS_MS.get(retries).filter(|_| error.kind == BrokerErrorKind::ServiceNotReady)
        else {
            return Err(error);
        };
        let is_answerable = async {
            matches!(self.tenancy.address_of_owner(bundle).await, Ok(Some(_)))
                || matches!(self.ownership.next_owner(bundle).await, Ok(Some(_)))
                || matches!(self.tenancy.has_been_split(bundle).await, Ok(true))
        };
        // A store that has just failed to answer is not given the full time again.
        if !timeout(Duration::from_secs(1), is_answerable).await.unwrap_or(false) {
            return Err(error);
        }
        sleep(Duration::from_millis(*delay_ms)).await;
        Ok(())
    }

    /// Returns the other broker that owns the bundle or has just been asked to take it. `None` means that this broker
    /// may take it.
    fn place_elsewhere<'a>(
        &'a self,
        topic: &'a TopicName,
        namespace: &'a Namespace,
        bundle: &'a Bundle,
        choice: BrokerChoice,
    ) -> BoxFuture<'a, Result<Option<Arc<NamespaceEphemeralData>>, BrokerError>> {
        Box::pin(async move {
            let ownership = &self.ownership;
            if self.config.initializes_cluster || self.catalog.is_heartbeat(&topic.namespace()) {
                return Ok(None);
            }
            ownership.wait_while_unloading(bundle).await;
            let owner = async {
                match choice {
                    BrokerChoice::Undecided => {
                        self.confirmed(bundle, ownership.last_known_other_owner(bundle).await?).await
                    }
                    BrokerChoice::ThisBroker => self.live_owner(bundle).await,
                }
            };
            if let Some(other) = with_metadata_timeout(owner).await? {
                if choice == BrokerChoice::ThisBroker {
                    self.prepare_for_handover(topic, namespace, bundle).await;
                }
                return Ok(Some(other));
            }
            if ownership.local_ownership(bundle)?.is_some() {
                return Ok(None);
            }
            // Other brokers take a node of this broker's previous process for this broker's, so none of them can be chosen.
            if with_metadata_timeout(ownership.is_named_owner(bundle)).await? {
                return Ok(None);
            }
            // This is read after the owner, because a handover is announced before the bundle is released.
            match with_metadata_timeout(ownership.next_owner(bundle)).await? {
                Some(next) if self.is_own_address(&next) && !self.is_leaving() => return Ok(None),
                Some(next) if !self.is_own_address(&next) => match self.ask_to_take_bundle(&next, topic).await {
                    Ok(()) => return self.owner_that_was_asked(bundle).await.map(Some),
                    Err(error) => {
                        tracing::debug!(%bundle, %error, "the destination of a handover does not take the bundle")
                    }
                },
                Some(_) | None => {}
            }
            match choice {
                _ if !self.is_leaving() => self.place_unowned(topic, namespace, bundle, choice).await,
                BrokerChoice::Undecided => self.place_while_leaving(topic, bundle).await.map(Some),
                BrokerChoice::ThisBroker => Err(self.refusal()),
            }
        })
    }

    /// Returns the other broker that owns the bundle now. A bundle whose owner's process has ended is freed.
    pub(crate) async fn live_owner(&self, bundle: &Bundle) -> Result<Option<Arc<NamespaceEphemeralData>>, BrokerError> {
        self.confirmed(bundle, self.ownership.other_owner(bundle).await?).await
    }

    async fn confirmed(
        &self,
        bundle: &Bundle,
        owner: Option<Arc<NamespaceEphemeralData>>,
    ) -> Result<Option<Arc<NamespaceEphemeralData>>, BrokerError> {
        match (owner, self.failover.get()) {
            (Some(owner), Some(failover)) => failover.confirm_owner(bundle, owner).await,
            (owner, _) => Ok(owner),
        }
    }

    /// Asks another broker to acquire the topic's bundle, unless the bundle has an owner.
    pub(crate) async fn ask_to_take_bundle(&self, broker: &WebAddress, topic: &TopicName) -> Result<(), BrokerError> {
        let peers = self.peers.get().ok_or_else(|| not_ready("this broker is starting".to_owned()))?;
        let url = peer_url(&**peers, &broker.url, broker.url_tls.as_deref())?;
        let taken = timeout(PLACEMENT_TIMEOUT, self.peers.unless_gone(broker, peers.take_bundle(url, topic))).await;
        taken.map_err(|_| not_ready(format!("the broker at {url} does not answer")))?
    }

    /// Returns the owner of a bundle after [`Self::ask_to_take_bundle`] has succeeded.
    pub(crate) async fn owner_that_was_asked(
        &self,
        bundle: &Bundle,
    ) -> Result<Arc<NamespaceEphemeralData>, BrokerError> {
        let changing = || not_ready(format!("the owner of bundle `{bundle}` is changing"));
        self.ownership.other_owner(bundle).await?.ok_or_else(changing)
    }

    pub(crate) fn is_own_address(&self, address: &WebAddress) -> bool {
        let config = &self.config;
        address.url == config.web_service_url && address.url_tls == config.web_service_url_tls
    }

    /// Returns the redirect error if another broker owns the topic. Never acquires the bundle.
    pub(crate) async fn redirect_to_owner(&self, topic: &TopicName) -> Result<Option<BrokerError>, BrokerError> {
        Ok(self.other_owner_of(topic).await?.map(|other| served_elsewhere_error(topic, &other)))
    }

    pub(crate) async fn other_owner_of(
        &self,
        topic: &TopicName,
    ) -> Result<Option<Arc<NamespaceEphemeralData>>, BrokerError> {
        // A namespace that does not exist has no owner.
        let Some(namespace) = self.catalog.served_namespace(&topic.namespace()).await? else { return Ok(None) };
        let bundle = namespace.bundles.of(topic.namespace_str(), topic.bundle_hash());
        self.confirmed(&bundle, self.ownership.last_known_other_owner(&bundle).await?).await
    }

    /// Finds a bundle by its range. Fails if another broker owns the bundle.
    pub(crate) async fn own_bundle(&self, namespace: &NamespaceName, range: &str) -> Result<Bundle, BrokerError> {
        let bundle = self.catalog.bundle(namespace, range).await?;
        match self.live_owner(&bundle).await? {
            Some(other) => {
                let message = format!("bundle {bundle} is served by another broker");
                Err(BrokerError::served_elsewhere(message, other.web_address()))
            }
            None => Ok(bundle),
        }
    }

    /// Releases owned bundles that have been split. A broker that learns of a split late may have acquired the parent
    /// after its owner released it.
    pub(crate) async fn give_up_split_bundles(&self, name: &NamespaceName) -> Result<(), BrokerError> {
        for bundle in self.ownership.owned_in(name.as_str()) {
            if self.tenancy.namespace(name).await?.is_some_and(|now| now.bundles.is_split(&bundle)) {
                let ownership = self.ownership.clone();
                self.shards.spawn(TaskKind::Critical("bundle unloading"), move || async move {
                    ownership.release_split(&bundle).await
                });
            }
        }
        Ok(())
    }

    /// Disconnects the clients of a namespace from which this cluster has been removed. Its data is kept.
    pub(crate) fn stop_serving(&self, name: &NamespaceName, namespace: &Namespace) {
        let bundles =
            if self.catalog.is_served_here(namespace) { Vec::new() } else { self.ownership.owned_in(name.as_str()) };
        if !bundles.is_empty() {
            tracing::warn!(namespace = %name, "this cluster is not among the namespace's clusters: its topics are not served, and their data is kept until they are deleted");
        }
        for bundle in bundles {
            let ownership = self.ownership.clone();
            self.shards
                .spawn(TaskKind::Critical("bundle unloading"), move || async move { ownership.unload(&bundle).await });
        }
    }
}

pub(crate) async fn with_metadata_timeout<T>(
    read: impl Future<Output = Result<T, BrokerError>>,
) -> Result<T, BrokerError> {
    timeout(PLACEMENT_TIMEOUT, read).await.map_err(|_| not_ready("the metadata store does not answer".to_owned()))?
}

impl GrantIssuer for Owners {
    fn still_owns<'a>(&'a self, topic: &'a TopicName) -> BoxFuture<'a, bool> {
        Box::pin(async {
            let proof = &self.lifecycle.proof;
            if !proof.is_required() && self.owns_locally(topic).await {
                return true;
            }
            // An error here costs only a second opening by the rightful owner, so the lease is enough. The bundle may also be
            // unloading, which waits for its topics to open.
            (self.storage.metadata.has_lease() || proof.require(PROOF_TIMEOUT).await.is_ok())
                && self.has_owner_node(topic).await
        })
    }
}

pub(crate) fn not_ready(message: String) -> BrokerError {
    BrokerError::new(BrokerErrorKind::ServiceNotReady, message)
}

pub(crate) fn served_elsewhere_error(topic: &TopicName, owner: &NamespaceEphemeralData) -> BrokerError {
    let message = format!("Namespace bundle for topic ({topic}) not served by this instance");
    BrokerError::served_elsewhere(message, owner.web_address())
}
