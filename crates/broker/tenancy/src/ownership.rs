//! Who serves a bundle. Topics open only through here.
//!
//! [`Ownership`] decides; [`OwnershipShell`] talks to the metadata store and to those who wait. The node of a bundle is
//! ephemeral: who creates it first owns the bundle until its session ends. Losing the session is losing all bundles, and
//! their topics are closed before anything is owned again.
//!
//! The end of a session is heard of late: at once where the store can be reached, else when so much time has passed without a word
//! that others may soon own what was ours. Until then, and for as long as this process stood still, topics are served that may be
//! another's. Nothing is lost by that: who opens a topic first fences its ledgers and gives its nodes new versions, so that no add
//! and no change of ours can succeed any more. A shard that stood still closes its topics before it does anything else.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use broker_types::{BrokerError, BrokerErrorKind, Bundle, BundleHost, Bundles, Listener, WebAddress};
use bytes::Bytes;
use futures_util::future::{Either, select};
use metadata::{CreateMode, Event as Change, Expected, MetadataError, MetadataStore, SessionState};
use parking_lot::Mutex;
use policies::LocalPolicies;
use rustc_hash::FxHashMap;
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;
use tokio::sync::oneshot;

use crate::namespaces::local_path;

/// The value of a bundle's node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct NamespaceEphemeralData {
    pub native_url: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub native_url_tls: Option<String>,
    pub http_url: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub http_url_tls: Option<String>,
    pub disabled: bool,
    pub advertised_listeners: BTreeMap<String, Listener>,
}

impl NamespaceEphemeralData {
    /// Where the owner's admin REST is.
    pub fn web_address(&self) -> WebAddress {
        WebAddress { url: self.http_url.clone(), url_tls: self.http_url_tls.clone() }
    }
}

/// The answer to "who owns this bundle?".
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Owner {
    /// This broker, in this term. What is granted in one term is void in the next, and what is granted in one tenure of a
    /// bundle when that has been unloaded.
    Us { term: u64, tenure: u64 },
    /// Another broker.
    Other(Arc<NamespaceEphemeralData>),
}

pub(crate) type Waiter = oneshot::Sender<Result<Owner, BrokerError>>;

/// Decides which bundles are ours.
///
/// Invariant: a bundle is [`State::Owned`] only after its node was created by (or found to be of) the present session.
pub(crate) struct Ownership<W, D> {
    /// Counts lost sessions.
    term: u64,
    /// Counts bundles that became ours.
    tenures: u64,
    bundles: FxHashMap<Bundle, State<W, D>>,
}

enum State<W, D> {
    /// The node is being created for these.
    Acquiring {
        waiting: Vec<W>,
    },
    Owned {
        tenure: u64,
    },
    /// Its topics are being closed, and the node is deleted then. Whoever wants it meanwhile waits for what comes after.
    Unloading {
        waiting: Vec<W>,
        done: Vec<D>,
    },
}

pub(crate) enum Event<W, D> {
    /// Somebody needs the owner.
    Wanted {
        bundle: Bundle,
        waiter: W,
    },
    /// The answer to [`Effect::Acquire`]. The term is the one it was asked in.
    Acquired {
        bundle: Bundle,
        term: u64,
        result: Result<Held, BrokerError>,
    },
    /// The bundle is to be given back; anybody may take it then, this broker among them.
    Unload {
        bundle: Bundle,
        done: D,
    },
    /// The answer to [`Effect::Release`].
    Released {
        bundle: Bundle,
        term: u64,
    },
    SessionLost,
}

/// Whose node it is.
pub(crate) enum Held {
    Us,
    Other(Arc<NamespaceEphemeralData>),
}

pub(crate) enum Effect<W, D> {
    /// Create the bundle's node, or find out whose it is.
    Acquire {
        bundle: Bundle,
        term: u64,
    },
    Answer {
        waiter: W,
        result: Result<Owner, BrokerError>,
    },
    /// Close the bundle's topics that were opened in this tenure or before, and delete its node.
    Release {
        bundle: Bundle,
        term: u64,
        tenure: u64,
    },
    /// The bundle is unloaded.
    Unloaded(D),
    /// Close every topic opened in an earlier term than this.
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
            Event::Wanted { bundle, waiter } => match self.bundles.get_mut(&bundle) {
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
            // Asked for in a session that is over: its node is gone, and its waiters were refused.
            Event::Acquired { term, .. } if term != self.term => {}
            Event::Acquired { bundle, term, result } => {
                // Only `Acquiring` has an answer to come, and only a lost session takes that state away.
                let Some(State::Acquiring { waiting }) = self.bundles.remove(&bundle) else { return };
                let answer = match result {
                    Ok(Held::Us) => {
                        self.tenures += 1;
                        let tenure = self.tenures;
                        self.bundles.insert(bundle, State::Owned { tenure });
                        Ok(Owner::Us { term, tenure })
                    }
                    // Not remembered: the other may go at any time, and only the store knows.
                    Ok(Held::Other(owner)) => Ok(Owner::Other(owner)),
                    Err(error) => Err(error),
                };
                out.extend(waiting.into_iter().map(|waiter| Effect::Answer { waiter, result: answer.clone() }));
            }
            Event::Unload { bundle, done } => match self.bundles.get_mut(&bundle) {
                Some(State::Owned { tenure }) => {
                    let (term, tenure) = (self.term, *tenure);
                    self.bundles.insert(bundle.clone(), State::Unloading { waiting: Vec::new(), done: vec![done] });
                    out.push(Effect::Release { bundle, term, tenure });
                }
                Some(State::Unloading { done: others, .. }) => others.push(done),
                // Nothing of it is open here.
                Some(State::Acquiring { .. }) | None => out.push(Effect::Unloaded(done)),
            },
            // Its topics were closed with all others, and its node went with the session.
            Event::Released { term, .. } if term != self.term => {}
            Event::Released { bundle, .. } => {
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

    /// Takes what is owned out; the caller deletes the nodes.
    fn release_all(&mut self) -> Vec<Bundle> {
        self.term += 1;
        let owned = |(bundle, state)| matches!(state, State::Owned { .. }).then_some(bundle);
        std::mem::take(&mut self.bundles).into_iter().filter_map(owned).collect()
    }

    fn owned(&self, bundle: &Bundle) -> Option<Owner> {
        match self.bundles.get(bundle) {
            Some(State::Owned { tenure }) => Some(Owner::Us { term: self.term, tenure: *tenure }),
            Some(State::Acquiring { .. } | State::Unloading { .. }) | None => None,
        }
    }
}

/// Feeds the core from the metadata store.
pub struct OwnershipShell {
    core: Mutex<Ownership<Waiter, oneshot::Sender<()>>>,
    store: Arc<dyn MetadataStore>,
    us: Bytes,
    /// Nobody knows who owns what: the store has not been heard of for too long.
    is_blind: AtomicBool,
    shards: Vec<Arc<dyn BundleHost>>,
}

impl OwnershipShell {
    pub fn new(store: Arc<dyn MetadataStore>, us: &NamespaceEphemeralData, shards: Vec<Arc<dyn BundleHost>>) -> Self {
        let us = serde_json::to_vec(us).expect("plain struct with string keys always encodes").into();
        Self { core: Mutex::new(Ownership::new()), store, us, is_blind: AtomicBool::new(false), shards }
    }

    /// This broker, if it has the bundle now. Fails where nobody could find out who else has it.
    pub fn ours(&self, bundle: &Bundle) -> Result<Option<Owner>, BrokerError> {
        if let Some(owner) = self.core.lock().owned(bundle) {
            return Ok(Some(owner));
        }
        if self.is_blind.load(Ordering::Relaxed) {
            // At once, so that clients try another broker.
            let message = "the metadata store cannot be reached from here";
            return Err(BrokerError::new(BrokerErrorKind::ServiceNotReady, message));
        }
        Ok(None)
    }

    /// The bundle's owner; this broker becomes it when there is none. Runs on any thread.
    pub async fn owner(self: &Arc<Self>, bundle: &Bundle) -> Result<Owner, BrokerError> {
        if let Some(owner) = self.ours(bundle)? {
            return Ok(owner);
        }
        let (waiter, answer) = oneshot::channel();
        self.feed(Event::Wanted { bundle: bundle.clone(), waiter });
        answer.await.unwrap_or_else(|_| Err(BrokerError::stopping()))
    }

    /// Closes the bundle's topics, tells their clients to come back, and gives the bundle to whoever they come to. Nothing is
    /// done for a bundle that is not ours.
    pub async fn unload(self: &Arc<Self>, bundle: &Bundle) {
        let (done, unloaded) = oneshot::channel();
        self.feed(Event::Unload { bundle: bundle.clone(), done });
        // A dropped sender means that the broker stops, which closes everything.
        let _ = unloaded.await;
    }

    /// Closes topics and deletes the node; what cannot be deleted stays ours, which is found out by whoever wants it.
    async fn release(&self, bundle: &Bundle, tenure: u64) {
        let closing = self.shards.iter().map(|shard| shard.close_bundle(bundle.clone(), tenure));
        for closed in closing.collect::<Vec<_>>() {
            closed.await;
        }
        let path = bundle.owner_path();
        let deleted = match self.store.get(&path).await {
            // Only our own: the session may have been lost meanwhile.
            Ok(Some(node)) if node.stat.mine => self.store.delete(&path, Expected::Version(node.stat.version)).await,
            Ok(_) => Ok(()),
            Err(error) => Err(error),
        };
        match deleted {
            Ok(()) => tracing::info!(bundle = %bundle, "bundle unloaded"),
            Err(error) => tracing::warn!(bundle = %bundle, %error, "bundle unloaded, but its node is still there"),
        }
    }

    /// Follows the session until the store is closed. Awaited by the broker. `sleep`: lets that time pass.
    ///
    /// Watches from the call on, not from the first poll: a loss in between must not be missed.
    pub fn follow_session<S: Future<Output = ()> + Send>(
        self: Arc<Self>,
        sleep: impl Fn(Duration) -> S + Send + 'static,
    ) -> impl Future<Output = ()> + Send + 'static {
        let mut watch = self.store.session();
        let mut generation = watch.current().generation;
        async move {
            // Without a word of the store for so long, what is ours is taken for lost.
            let mut patience: Option<Duration> = None;
            loop {
                let heard = match patience.take() {
                    // News that come with the end of the time count.
                    Some(patience) => match select(pin!(watch.changed()), pin!(sleep(patience))).await {
                        Either::Left((session, _)) => Some(session),
                        Either::Right(((), _)) => None,
                    },
                    None => Some(watch.changed().await),
                };
                self.is_blind.store(heard.is_none(), Ordering::Relaxed);
                match heard {
                    Some(session) if session.generation != generation || session.state == SessionState::Lost => {
                        generation = session.generation;
                        tracing::warn!(generation, "metadata session lost: closing all topics");
                        self.feed(Event::SessionLost);
                    }
                    // Stores say so before half of the session has passed since they were last heard of.
                    Some(session) if session.state == SessionState::Suspended => {
                        patience = Some(session.timeout / 2);
                    }
                    Some(_) => {}
                    None => {
                        tracing::warn!(
                            "the metadata store cannot be reached for so long that others may own our topics soon: closing them"
                        );
                        self.feed(Event::SessionLost);
                    }
                }
            }
        }
    }

    /// Follows the nodes of bundles until the store is closed: what is ours by our own account only is given up. Awaited by the
    /// broker.
    pub fn follow_nodes(self: Arc<Self>) -> impl Future<Output = ()> + Send + 'static {
        let mut watch = self.store.watch("/namespace");
        async move {
            while let Some(change) = watch.next().await {
                let suspects = match &change {
                    Change::Deleted { path } => Bundle::of_owner_path(path).into_iter().collect(),
                    Change::Resync => self.core.lock().bundles.keys().cloned().collect(),
                    Change::Created { .. } | Change::Modified { .. } | Change::ChildrenChanged { .. } => Vec::new(),
                };
                for bundle in suspects {
                    self.check(&bundle).await;
                }
            }
        }
    }

    async fn check(self: &Arc<Self>, bundle: &Bundle) {
        if self.core.lock().owned(bundle).is_none() {
            return;
        }
        match self.store.get(&bundle.owner_path()).await {
            Ok(Some(node)) if node.stat.mine => {}
            Ok(_) => {
                tracing::warn!(bundle = %bundle, "somebody has taken the node of a bundle away: closing its topics");
                self.unload(bundle).await;
            }
            // With the session all bundles go, and after an interruption there is another look.
            Err(error) => tracing::debug!(bundle = %bundle, %error, "cannot see whether the bundle is still ours"),
        }
    }

    /// Another broker that has the bundle now; `None`: nobody has, or we.
    pub async fn other_owner(&self, bundle: &Bundle) -> Result<Option<Arc<NamespaceEphemeralData>>, BrokerError> {
        let path = bundle.owner_path();
        match self.store.get(&path).await {
            Ok(Some(node)) if !node.stat.mine && node.value != self.us => parse_owner(bundle, &node.value).map(Some),
            Ok(_) => Ok(None),
            Err(error) => Err(crate::metadata_error(&path, error)),
        }
    }

    /// Gives all bundles back, so that others need not wait for the end of the session. Their topics are closed.
    pub async fn release_all(&self) {
        let bundles = self.core.lock().release_all();
        for bundle in bundles {
            // Whatever is not deleted goes with the session.
            if let Err(error) = self.store.delete(&bundle.owner_path(), Expected::Any).await {
                tracing::debug!(bundle = %bundle, %error, "bundle not released");
            }
        }
    }

    /// The bundles that are ours now, as `tenant/namespace/0xlow_0xhigh`, sorted.
    pub fn owned_bundles(&self) -> Vec<String> {
        let core = self.core.lock();
        let owned = core.bundles.iter().filter(|(_, state)| matches!(state, State::Owned { .. }));
        let mut names: Vec<String> = owned.map(|(bundle, _)| bundle.to_string()).collect();
        names.sort_unstable();
        names
    }

    /// Those of one namespace.
    pub fn owned_in(&self, namespace: &str) -> Vec<Bundle> {
        let core = self.core.lock();
        core.bundles
            .keys()
            .filter(|bundle| bundle.namespace() == namespace && core.owned(bundle).is_some())
            .cloned()
            .collect()
    }

    fn feed(self: &Arc<Self>, event: Event<Waiter, oneshot::Sender<()>>) {
        let mut effects = Vec::new();
        self.core.lock().on_event(event, &mut effects);
        for effect in effects {
            match effect {
                Effect::Acquire { bundle, term } => {
                    // Its own task: the one who asked may go away, the others who wait may not.
                    let shell = self.clone();
                    self.spawn(async move {
                        let result = shell.acquire(&bundle).await;
                        shell.feed(Event::Acquired { bundle, term, result });
                    });
                }
                // Who no longer waits needs no answer.
                Effect::Answer { waiter, result } => drop(waiter.send(result)),
                Effect::Release { bundle, term, tenure } => {
                    // Its own task, for the same reason.
                    let shell = self.clone();
                    self.spawn(async move {
                        shell.release(&bundle, tenure).await;
                        shell.feed(Event::Released { bundle, term });
                    });
                }
                Effect::Unloaded(done) => drop(done.send(())),
                Effect::CloseTopics { term } => {
                    self.shards.iter().for_each(|shard| shard.begin_term(term));
                }
            }
        }
    }

    /// On the caller's runtime, which may outlast the shards. A simulator has none: there a shard runs it.
    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        match Handle::try_current() {
            Ok(runtime) => drop(runtime.spawn(task)),
            Err(_) => self.shards[0].spawn(Box::pin(task)),
        }
    }

    /// Who has not heard of a split yet finds the whole free, while others have its parts. The boundaries were stored before it was let go.
    async fn acquire(&self, bundle: &Bundle) -> Result<Held, BrokerError> {
        let held = self.take_node(bundle).await?;
        if matches!(held, Held::Us) && self.is_split(bundle).await? {
            // If it stays, it is of a bundle that nobody asks for, and goes with the session.
            let _ = self.store.delete(&bundle.owner_path(), Expected::Any).await;
            return Err(BrokerError::new(
                BrokerErrorKind::ServiceNotReady,
                format!("bundle `{bundle}` has been split"),
            ));
        }
        Ok(held)
    }

    async fn is_split(&self, bundle: &Bundle) -> Result<bool, BrokerError> {
        let path = local_path(bundle.namespace());
        let node = self.store.get(&path).await.map_err(|error| crate::metadata_error(&path, error))?;
        let stored = node.and_then(|node| serde_json::from_slice::<LocalPolicies>(&node.value).ok()?.bundles);
        Ok(stored.is_some_and(|data| Bundles::parse(&data).is_ok_and(|bundles| bundles.divide(bundle))))
    }

    async fn take_node(&self, bundle: &Bundle) -> Result<Held, BrokerError> {
        let path = bundle.owner_path();
        // A few rounds: the node of a dying owner may vanish between the create and the read.
        for _ in 0..3 {
            match self.store.create(&path, self.us.clone(), CreateMode::Ephemeral).await {
                Ok(_) => {
                    tracing::info!(bundle = %bundle, "bundle owned");
                    return Ok(Held::Us);
                }
                Err(MetadataError::BadVersion { .. } | MetadataError::OutcomeUnknown { .. }) => {}
                Err(error) => return Err(crate::metadata_error(&path, error)),
            }
            match self.store.get(&path).await {
                Ok(Some(node)) if node.stat.mine => return Ok(Held::Us),
                // Of an earlier run of this broker, or of a session that it has lost: nobody else has its address.
                Ok(Some(node)) if node.value == self.us => {
                    match self.store.delete(&path, Expected::Version(node.stat.version)).await {
                        Err(error) if !error.is_not_found() && !error.is_bad_version() => {
                            return Err(crate::metadata_error(&path, error));
                        }
                        _ => {}
                    }
                }
                Ok(Some(node)) => return parse_owner(bundle, &node.value).map(Held::Other),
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

#[cfg(test)]
mod tests {
    use broker_types::Bundles;

    use super::*;

    /// `wN`: N wants the bundle; `us`, `other`, `fail`: the answer of the store; `uN`: N unloads it; `released`: that is done;
    /// `lost`: the session.
    /// `acquire`, `N=us`, `N=other`, `N!`, `release`, `N.` (unloaded), `close`: what comes of it.
    fn check(input: &str, expected: &str) {
        let bundle = Bundles::even(1).of("t/n", 0);
        let mut core = Ownership::<u32, u32>::new();
        let mut asked_in = 0;
        let mut seen = Vec::new();
        for word in input.split_whitespace() {
            let acquired = |result| Event::Acquired { bundle: bundle.clone(), term: asked_in, result };
            let event = match word {
                "us" => acquired(Ok(Held::Us)),
                "other" => acquired(Ok(Held::Other(Arc::default()))),
                "fail" => acquired(Err(BrokerError::stopping())),
                "lost" => Event::SessionLost,
                "released" => Event::Released { bundle: bundle.clone(), term: asked_in },
                unload if unload.starts_with('u') => {
                    Event::Unload { bundle: bundle.clone(), done: unload[1..].parse().unwrap() }
                }
                want => Event::Wanted { bundle: bundle.clone(), waiter: want[1..].parse().unwrap() },
            };
            let mut out = Vec::new();
            core.on_event(event, &mut out);
            for effect in out {
                seen.push(match effect {
                    Effect::Acquire { term, .. } => {
                        asked_in = term;
                        "acquire".to_owned()
                    }
                    Effect::Answer { waiter, result: Ok(Owner::Us { .. }) } => format!("{waiter}=us"),
                    Effect::Answer { waiter, result: Ok(Owner::Other(_)) } => format!("{waiter}=other"),
                    Effect::Answer { waiter, result: Err(_) } => format!("{waiter}!"),
                    Effect::Release { term, .. } => {
                        asked_in = term;
                        "release".to_owned()
                    }
                    Effect::Unloaded(done) => format!("{done}."),
                    Effect::CloseTopics { .. } => "close".to_owned(),
                });
            }
        }
        assert_eq!(seen.join(" "), expected, "{input}");
    }

    #[test]
    fn a_bundle_is_ours_only_within_the_session_that_holds_its_node() {
        check("w1 us w2", "acquire 1=us 2=us");
        check("w1 w2 us", "acquire 1=us 2=us");
        check("w1 other w2", "acquire 1=other acquire");
        check("w1 fail w2", "acquire 1! acquire");
        check("w1 us lost w2 us", "acquire 1=us close acquire 2=us");
        check("w1 lost us w2", "acquire close 1! acquire");
        check("w1 lost us lost us", "acquire close 1! close");
    }

    #[test]
    fn a_bundle_that_is_unloaded_is_nobodys_until_somebody_wants_it() {
        check("u1", "1.");
        check("w1 u2 us", "acquire 2. 1=us");
        check("w1 us u2 released w3 us", "acquire 1=us release 2. acquire 3=us");
        check("w1 us u2 w3 u4 w5 released us", "acquire 1=us release 2. 4. acquire 3=us 5=us");
        check("w1 us u2 w3 released other", "acquire 1=us release 2. acquire 3=other");
        check("w1 us u2 w3 lost released w4 us", "acquire 1=us release close 3! 2. acquire 4=us");
    }

    #[test]
    fn each_tenure_has_its_own_number() {
        let bundle = Bundles::even(1).of("t/n", 0);
        let mut core = Ownership::<(), ()>::new();
        let mut tenures = Vec::new();
        for _ in 0..2 {
            let mut out = Vec::new();
            core.on_event(Event::Wanted { bundle: bundle.clone(), waiter: () }, &mut out);
            core.on_event(Event::Acquired { bundle: bundle.clone(), term: 0, result: Ok(Held::Us) }, &mut out);
            tenures.extend(core.owned(&bundle));
            core.on_event(Event::Unload { bundle: bundle.clone(), done: () }, &mut out);
            assert_eq!(core.owned(&bundle), None);
            core.on_event(Event::Released { bundle: bundle.clone(), term: 0 }, &mut out);
        }
        assert_eq!(tenures, [Owner::Us { term: 0, tenure: 1 }, Owner::Us { term: 0, tenure: 2 }]);
    }

    #[tokio::test]
    async fn nobody_takes_a_bundle_that_has_been_split() {
        let store = Arc::new(metadata::MemoryStore::default());
        let shell = Arc::new(OwnershipShell::new(store.clone(), &NamespaceEphemeralData::default(), Vec::new()));
        let local = LocalPolicies { bundles: Some(Bundles::even(2).data()), ..LocalPolicies::default() };
        store.put(&local_path("t/n"), crate::encode(&local), Expected::Any).await.unwrap();
        let [whole, part] = [1, 2].map(|count| Bundles::even(count).of("t/n", 0));
        assert_eq!(shell.owner(&whole).await.err().map(|error| error.kind), Some(BrokerErrorKind::ServiceNotReady));
        assert!(store.get(&whole.owner_path()).await.unwrap().is_none());
        assert!(matches!(shell.owner(&part).await, Ok(Owner::Us { .. })));
    }
}
