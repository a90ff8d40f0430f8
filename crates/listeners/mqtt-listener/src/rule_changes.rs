//! Keeps the mapping rules the same on all brokers, and changes them while clients run.
//!
//! A change is three writes of one node, and any broker finishes one that it finds. After the first, sessions begin to
//! read the new topics. After the second, the publishers of the names that move wait, and the routers read what is
//! stored and begin an epoch. The third makes the new rules apply. So each session has a name's old messages in its
//! queue before a new one exists. A change that cannot go on is undone, which moves no name. It waits only for the
//! publishes and topics of the namespaces whose rules it changes.
//!
//! Each partition of the log has a copy of the rules before a message is stored by them. It is used only if the metadata
//! store has been restored from an older backup.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use broker::api::{BrokerError, BrokerErrorKind, Deleted, DeletingNodes, SubscriptionFlag, TopicName};
use futures_util::future::try_join_all;
use metadata::{Expected, MetadataStore};
use runtime::BackgroundJob;
use tokio::sync::{Notify, watch};
use tokio::time::timeout;
use tracing::{debug, info, warn};

use crate::calls::{self, Request, RuleStep, SyncRules};
use crate::listener::Shared;
use crate::partition::{Slot, index_of};
use crate::refusal::unavailable;
use crate::router::{self, Audience};
use crate::rules::{Rule, RuleChange, RuleText, Rules, StoredRules};
use crate::session::Notice;
use crate::topic_index::Waiting;

const NODE: &str = "/hulse/mqtt-rules";

/// For how long the readers may prepare, and for how long publishers wait, before a change is undone.
const PREPARING_PATIENCE: Duration = Duration::from_secs(120);
const SWITCHING_PATIENCE: Duration = Duration::from_secs(20);

/// How long a broker leaves a step to the one that has begun the change.
const TAKEOVER_DELAY: Duration = Duration::from_secs(3);

/// Every message is compared with each rule.
const MAX_RULES: usize = 256;

pub(crate) struct RuleStore {
    store: Arc<dyn MetadataStore>,
    current: watch::Sender<Rules>,
    /// The version of `current`, which is cheaper to read.
    version: AtomicU64,
    /// This broker has begun a change.
    begun: Notify,
}

impl RuleStore {
    pub(crate) fn new(store: Arc<dyn MetadataStore>, configured: Rules) -> RuleStore {
        RuleStore { store, current: watch::Sender::new(configured), version: AtomicU64::new(0), begun: Notify::new() }
    }

    pub(crate) fn get(&self) -> Rules {
        self.current.borrow().clone()
    }

    #[inline]
    pub(crate) fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    #[inline]
    pub(crate) fn is_newer_than(&self, copy: &Rules) -> bool {
        self.version() > copy.version()
    }

    /// Updates a copy of the rules, and returns whether it has changed.
    #[inline]
    pub(crate) fn refresh(&self, copy: &mut Rules) -> bool {
        let is_outdated = self.is_newer_than(copy);
        if is_outdated {
            *copy = self.get();
        }
        is_outdated
    }

    /// Returns the first rules that meet a condition.
    pub(crate) async fn wait_for(&self, condition: impl FnMut(&Rules) -> bool) -> Rules {
        self.current.subscribe().wait_for(condition).await.expect("this has the sender").clone()
    }
}

/// Reads the rules before the first client is served. A standalone also begins to apply its key.
pub(crate) async fn load(shared: &Arc<Shared>) -> Result<(), BrokerError> {
    reload(shared).await?;
    if shared.peers.is_none() {
        // `follow` tries again.
        let _ = apply_key(shared).await;
    }
    Ok(())
}

/// Reads the rules before a partition is opened, and stores the copy from its log if that is newer.
pub(crate) async fn recover(shared: &Shared, copy: Option<StoredRules>) -> Result<(), BrokerError> {
    let (mut rules, mut expected) = reload(shared).await?;
    while let Some(copy) = copy.as_ref().filter(|copy| copy.version > rules.version()) {
        let (outcome, found) = (put(shared, copy.clone(), expected).await, rules.version());
        (rules, expected) = reload(shared).await?;
        match outcome {
            Ok(()) => {
                info!(found, version = copy.version, "MQTT's mapping rules were recovered from the log of sessions")
            }
            // Another partition was first.
            Err(_) if rules.version() > found => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Deletes the mapping rules of a namespace. See [`broker::api::Broker::on_deletion`].
pub fn delete_nodes<'a>(store: &'a dyn MetadataStore, deleted: Deleted<'a>) -> DeletingNodes<'a> {
    Box::pin(async move {
        let Deleted::Namespace(namespace) = deleted else { return Ok(()) };
        // Its topics are gone, so no name has an order to keep.
        while let Some(node) = store.get(NODE).await? {
            let stored = StoredRules::decode(&node.value).inspect_err(
                |why| warn!(%namespace, why, "cannot read MQTT's mapping rules: those of the namespace stay"),
            );
            let Some(next) = stored.ok().and_then(|stored| stored.without_namespace(namespace)) else { break };
            match store.put(NODE, next.encode(), Expected::Version(node.stat.version)).await {
                Err(error) if error.is_bad_version() => {}
                outcome => return outcome.map(drop),
            }
        }
        Ok(())
    })
}

/// Follows the stored rules, applies this broker's key once, and finishes changes.
pub(crate) async fn follow(shared: &Arc<Shared>) {
    let store = &shared.rule_store;
    let watching = async {
        let changes = store.store.watch(NODE).into_stream();
        BackgroundJob::new("read the mapping rules of MQTT")
            .run(changes, || async { reload(shared).await.map(drop) })
            .await;
    };
    // A broker that was cut off has taken no part in a change.
    let discovering = async {
        let mut known = store.get().version();
        loop {
            known = store.wait_for(|rules| rules.version() > known).await.version();
            // Any write updates the copy in the log.
            shared.partitions.here().for_each(|partition| drop(partition.checkpoint()));
            let keepers: Vec<_> = shared.partitions.here().map(|partition| partition.keeper.audience).collect();
            for audience in keepers.into_iter().chain([Audience::CONNECTIONS]) {
                let mut job = BackgroundJob::new("find the topics of MQTT sessions");
                job.retry(|| router::discover(shared, audience)).await;
            }
        }
    };
    let configuring = async {
        let mut backoff = runtime::Backoff::from_millis(20, 5000);
        while !apply_key(shared).await.is_ok_and(|is_applied| is_applied) {
            let settled = store.wait_for(|rules| rules.stored().change.is_none()).await;
            // Another broker may apply its own key next, which this one must not undo.
            if settled.version() > 0 && settled.stored().configured == shared.settings.rules.stored().configured {
                break;
            }
            backoff.wait().await;
        }
    };
    let driving = async {
        loop {
            let found = store.wait_for(|rules| rules.stored().change.is_some()).await.version();
            let is_own = timeout(TAKEOVER_DELAY, store.begun.notified()).await.is_ok();
            if (is_own || store.get().version() == found)
                && let Err(error) = drive(shared).await
            {
                debug!(%error, "cannot continue a change of MQTT's mapping rules");
            }
        }
    };
    let ((), (), (), ()) = futures_util::future::join4(watching, discovering, configuring, driving).await;
}

/// Changes the rules, and returns when they apply. The change goes on if this future is dropped.
pub(crate) async fn change(
    shared: &Arc<Shared>,
    edit: impl FnOnce(&mut Vec<RuleText>) -> Result<(), BrokerError>,
) -> Result<Rules, BrokerError> {
    let is_settled = |rules: &Rules| rules.version() > 0 && rules.stored().change.is_none();
    let _ = timeout(2 * TAKEOVER_DELAY, shared.rule_store.wait_for(is_settled)).await;
    let (rules, expected) = reload(shared).await?;
    if rules.version() == 0 {
        return Err(refusal("the mapping rules can be changed once all brokers with MQTT are upgraded and answer"));
    } else if !is_settled(&rules) {
        return Err(refusal("another change of the mapping rules is in progress: try again"));
    }
    let (mut stored, mut wanted) = (rules.stored().clone(), rules.stored().rules.clone());
    edit(&mut wanted)?;
    if wanted == stored.rules {
        return Ok(rules);
    } else if wanted.len() > MAX_RULES.max(stored.rules.len()) {
        return Err(refusal(format!("a cluster can have {MAX_RULES} mapping rules")));
    }
    for text in &wanted {
        let target = target_of(text)?;
        if !rules.is_target(&target) {
            check_new_target(shared, &target).await?;
        }
    }
    for text in std::mem::take(&mut stored.retired) {
        let found = shared.gateway.partitions(&target_of(&text)?, false).await;
        let is_deleted = found.is_err_and(|error| error.kind == BrokerErrorKind::TopicNotFound);
        stored.retired.extend((!is_deleted).then_some(text));
    }
    stored.change =
        Some(RuleChange { rules: wanted.clone(), configured: stored.configured.clone(), is_switching: false });
    write(shared, stored, expected).await?;
    shared.rule_store.begun.notify_one();
    let outcome = shared.rule_store.wait_for(is_settled).await;
    let undone = || unavailable("the change was undone, because a broker or a topic is unavailable: see the log");
    (outcome.stored().rules == wanted).then_some(outcome).ok_or_else(undone)
}

/// Makes sure that this broker has at least a version of the rules.
pub(crate) async fn reach(shared: &Shared, version: u64) -> Result<(), BrokerError> {
    if shared.rules().version() < version { reload(shared).await.map(drop) } else { Ok(()) }
}

/// Answers [`Request::SyncRules`].
pub(crate) async fn answer(shared: &Arc<Shared>, request: &SyncRules) -> Result<(), BrokerError> {
    reach(shared, request.version).await?;
    let slots = shared.partitions.all();
    match request.step() {
        RuleStep::Load => {}
        RuleStep::Adopt => adopt(slots).await,
        RuleStep::FlushConnections => router::flush(shared, Audience::CONNECTIONS).await?,
        RuleStep::FlushPartition => {
            let slot = slots.get(request.partition as usize).ok_or_else(|| unavailable("no such partition"))?;
            let partition = slot.open(shared).await?;
            // The partition may have been closed when its broker adopted the rules.
            adopt(std::slice::from_ref(slot)).await;
            router::flush(shared, partition.keeper.audience).await?;
            drop(partition.checkpoint());
            partition.check_tenure(shared).await?;
        }
    }
    Ok(())
}

/// Reads the stored rules, and also returns what a write must expect.
pub(crate) async fn reload(shared: &Shared) -> Result<(Rules, Expected), BrokerError> {
    let node = shared.rule_store.store.get(NODE).await.map_err(|error| unavailable(error.to_string()))?;
    let Some(node) = node else { return Ok((shared.rules(), Expected::Absent)) };
    let rules =
        StoredRules::decode(&node.value).and_then(|stored| Rules::of(stored).map_err(|error| error.to_string()));
    let rules = rules.map_err(|why| unavailable(format!("cannot read MQTT's mapping rules in {NODE}: {why}")))?;
    install(shared, &rules);
    Ok((rules, Expected::Version(node.stat.version)))
}

async fn write(shared: &Shared, mut stored: StoredRules, expected: Expected) -> Result<(), BrokerError> {
    stored.version += 1;
    put(shared, stored, expected).await
}

async fn put(shared: &Shared, stored: StoredRules, expected: Expected) -> Result<(), BrokerError> {
    let json = stored.encode();
    let rules = Rules::of(stored).map_err(|error| refusal(error.to_string()))?;
    shared.rule_store.store.put(NODE, json, expected).await.map_err(|error| unavailable(error.to_string()))?;
    install(shared, &rules);
    Ok(())
}

fn install(shared: &Shared, rules: &Rules) {
    let is_new = shared.rule_store.current.send_if_modified(|current| {
        let is_new = current.version() < rules.version();
        if is_new {
            *current = rules.clone();
            shared.router.set_rules(rules.clone());
            shared.rule_store.version.store(rules.version(), Ordering::Release);
        }
        is_new
    });
    if is_new {
        tell(shared.partitions.all(), &Waiting::new().0);
    }
}

/// Returns when the sessions read all topics of the rules, and have stored their messages whose names may move.
async fn adopt(slots: &[Slot]) {
    let (waiting, mut all_dropped) = Waiting::new();
    tell(slots, &waiting);
    drop(waiting);
    all_dropped.recv().await;
}

fn tell(slots: &[Slot], waiting: &Waiting) {
    slots.iter().flat_map(Slot::tasks).for_each(|session| session.send(Notice::Rules(waiting.clone())));
}

/// Stores this broker's key, or begins the change to it. Returns whether it applies.
async fn apply_key(shared: &Arc<Shared>) -> Result<bool, BrokerError> {
    if shared.peers.as_ref().is_some_and(|peers| !peers.is_registered()) {
        return Ok(false);
    }
    let ((rules, expected), key) = (reload(shared).await?, &shared.settings.rules.stored().configured);
    let mut stored = rules.stored().clone();
    if stored.version == 0 {
        // An earlier release refuses this request, and could not read the records of routed sessions.
        ask_brokers(shared, 0, RuleStep::Load).await?;
        return write(shared, stored, expected).await.map(|()| true);
    } else if stored.change.is_some() || stored.configured == *key {
        return Ok(stored.change.is_none());
    }
    // The first client of a standalone already publishes by the new rules.
    let is_switching = shared.peers.is_none();
    stored.change = Some(RuleChange { rules: stored.with_key(key), configured: key.clone(), is_switching });
    write(shared, stored, expected).await?;
    shared.rule_store.begun.notify_one();
    Ok(false)
}

async fn drive(shared: &Arc<Shared>) -> Result<(), BrokerError> {
    loop {
        let (rules, expected) = reload(shared).await?;
        let mut stored = rules.stored().clone();
        let Some(is_switching) = stored.change.as_ref().map(|change| change.is_switching) else { return Ok(()) };
        let patience = if is_switching { SWITCHING_PATIENCE } else { PREPARING_PATIENCE };
        let outcome = calls::persist(patience, || synchronize(shared, rules.version())).await;
        match &outcome {
            Ok(()) => stored.advance().map_err(|error| refusal(error.to_string()))?,
            Err(_) => stored.change = None,
        }
        write(shared, stored, expected).await?;
        match outcome {
            Ok(()) if is_switching => info!(version = rules.version() + 1, "MQTT's mapping rules have changed"),
            Ok(()) => {}
            Err(error) => {
                warn!(%error, "a change of MQTT's mapping rules is undone: a broker or a topic is unavailable")
            }
        }
    }
}

async fn synchronize(shared: &Arc<Shared>, version: u64) -> Result<(), BrokerError> {
    ask_brokers(shared, version, RuleStep::Adopt).await?;
    let flush = async |slot: &Slot| {
        let request = SyncRules { version, step: RuleStep::FlushPartition as i32, partition: index_of(&slot.topic) };
        calls::ask_owner(shared, &slot.topic, &Request::SyncRules(request)).await
    };
    let flushes: Vec<_> = shared.partitions.all().iter().map(flush).collect();
    try_join_all(flushes).await?;
    ask_brokers(shared, version, RuleStep::FlushConnections).await
}

async fn ask_brokers(shared: &Arc<Shared>, version: u64, step: RuleStep) -> Result<(), BrokerError> {
    let (request, mut brokers) =
        (Request::SyncRules(SyncRules { version, step: step as i32, partition: 0 }), vec![None]);
    if let Some(peers) = &shared.peers {
        // A broker that is stopping still has clients.
        let running = peers.running(&calls::CALLS).await.map_err(|error| unavailable(error.to_string()))?;
        brokers.extend(running.into_iter().map(Some));
    }
    let calls: Vec<_> = brokers.iter().map(|broker| calls::ask_broker(shared, broker, &request)).collect();
    try_join_all(calls).await.map(drop)
}

/// Fails unless the topic exists or may be created. The subscription of a group has another name on a target, so one
/// that exists would lose its members.
async fn check_new_target(shared: &Shared, target: &TopicName) -> Result<(), BrokerError> {
    shared.gateway.partitions(target, true).await?;
    let names = match shared.broker.subscriptions(target).await {
        Err(error) if error.kind == BrokerErrorKind::TopicNotFound => Vec::new(),
        names => names?,
    };
    for name in names.iter().filter(|name| !name.contains('/')).collect::<Vec<_>>() {
        let properties = shared.broker.subscription_properties(target, name).await;
        if properties.is_ok_and(|properties| SubscriptionFlag::Temporary.is_in(&properties)) {
            return Err(refusal(format!(
                "the MQTT group `{name}` reads {target} by its own name: choose another topic"
            )));
        }
    }
    Ok(())
}

fn target_of(text: &RuleText) -> Result<TopicName, BrokerError> {
    Rule::of(text).map(|rule| rule.target).map_err(|error| refusal(error.to_string()))
}

fn refusal(why: impl Into<String>) -> BrokerError {
    BrokerError::new(BrokerErrorKind::PreconditionFailed, why)
}
