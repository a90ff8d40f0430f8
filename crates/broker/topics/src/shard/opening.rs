//! Opens topics: requests wait for the load, few loads run at once, and a failure is remembered for a while.

use std::sync::Arc;

use broker_types::{BrokerError, BrokerErrorKind, is_system, layout_path, partitioned_path, topic_not_found};
use ledger::ErrorChain;
use managed_ledger::{Context, FirstLedger, ManagedLedger, ManagedLedgerConfig, Now, OpenError, OpenOptions, Revision};
use policies::PartitionedTopicMetadata;
use pulsar_proto::{Domain, TopicName};
use runtime::TaskKind;

use super::load_queue::Requester;
use super::{Completion, ServiceState, Shard, ShardRuntime, TopicSlot};
use crate::ack_log;
use crate::backoff::Backoff;
use crate::deleting::check_incarnation;
use crate::formats::cleaning::initial_properties;
use crate::mailbox::{OwnershipGrant, TopicRequest};
use crate::ownership::open_log;
use crate::placement::ShardPin;
use crate::topic::{ShardContext, Topic, TopicLog};

/// The stored state of a topic that has just been opened.
pub(super) struct OpenedStorage {
    ledger: Box<ManagedLedger>,
    /// Subscriptions that have a log of pending acknowledgements.
    ack_logs: Vec<String>,
}

/// The last error from opening a topic, and when opening may be retried.
pub(super) struct FailedOpening {
    error: BrokerError,
    backoff: Backoff,
    /// The settings at the last request since the first failure.
    config: Option<Arc<ManagedLedgerConfig>>,
    /// Another shard would not know the backoff.
    _pin: ShardPin,
}

/// Maximum number of topics whose failure to open is remembered.
const MAX_FAILED: usize = 10_000;

impl<G: ShardRuntime> Shard<G> {
    /// Passes a request to its topic, after opening the topic if necessary.
    pub(super) fn open(&mut self, name: TopicName, grant: OwnershipGrant, request: TopicRequest, now: Now) {
        assert_eq!(grant.pin.shard(), self.env.shard, "topic {name} is pinned to another shard");
        if self.is_shutting_down() {
            return request.refuse(BrokerError::stopping());
        }
        if self.is_revoked(&name, &grant) {
            let message = format!("topic {name} is not owned by this broker any more");
            return request.refuse(BrokerError::new(BrokerErrorKind::ServiceNotReady, message));
        }
        match self.names.get_mut(&name) {
            Some(TopicSlot::Open(key)) => {
                let key = *key;
                if let Some(waiting) = self.evictions.queue_of(key) {
                    return waiting.push((grant, request));
                }
                self.with_topic(key, now, |topic, ctx| {
                    let open = topic.stored_revision().unwrap_or(Revision::NOT_STORED).incarnation;
                    if let Err(error) = check_incarnation(grant.incarnation, open, || topic_not_found(&name)) {
                        return request.refuse(error);
                    }
                    topic.note_partitions(grant.partitions, ctx);
                    topic.request(request, ctx);
                });
            }
            Some(TopicSlot::Loading(waiting)) => {
                self.loads.promote(&name, requester(&request));
                waiting.push((grant, request));
            }
            Some(TopicSlot::Deleting) => {
                let message = format!("topic {name} is being deleted");
                request.refuse(BrokerError::new(BrokerErrorKind::ServiceNotReady, message));
            }
            // A non-persistent topic has nothing to load, so it opens immediately.
            None if !name.is_persistent() && grant.create => {
                self.next_key += 1;
                self.register_topic(self.next_key, &name, &grant, TopicLog::NonPersistent(Box::default()), now);
                self.open(name, grant, request, now);
            }
            None if !name.is_persistent() => request.refuse(topic_not_found(&name)),
            None => {
                if let Some(error) = self.remembered_failure(&name, &grant, now) {
                    return request.refuse(error);
                }
                self.env.memory.evicted.note_loading(&name);
                self.loads.push(name.clone(), requester(&request), grant.clone());
                self.names.insert(name, TopicSlot::Loading(vec![(grant, request)]));
                self.load_queued(now);
            }
        }
    }

    pub(super) fn load_queued(&mut self, now: Now) {
        let max_loads = self.env.config.max_concurrent_topic_loads;
        while let Some((name, grant)) = self.loads.start(self.next_key + 1, max_loads, now.monotonic_ms) {
            self.next_key += 1;
            let key = self.next_key;
            let (context, completions) = (self.context.clone(), self.completions.clone());
            let policies = grant.policies.enforced_on(&name);
            let options = OpenOptions {
                owner: key,
                create_if_missing: grant.create,
                config: Some(self.ledger_config(&name, &policies)),
                properties: initial_properties(&policies),
                now,
            };
            let is_producer = |(_, request): &(_, TopicRequest)| matches!(request, TopicRequest::CreateProducer { .. });
            let expects_adds =
                matches!(self.names.get(&name), Some(TopicSlot::Loading(waiting)) if waiting.iter().any(is_producer));
            let has_transactions = self.env.config.transactions.is_some();
            self.runtime.spawn(TaskKind::Critical("opening a topic"), async move {
                let opened = async {
                    let log_name = name.managed_ledger_name();
                    let first = if expects_adds { FirstLedger::AtOnce } else { FirstLedger::AtFirstAdd };
                    let opening = open_log(&context, &log_name, options, first, &name, grant.issuer.as_deref());
                    let ledger = Box::new(opening.await?);
                    let revision = ledger.revision();
                    if revision.version == 0 {
                        Box::pin(yield_to_scalable(&context, &name, revision)).await?;
                        if grant.partitions > 0 && ledger.next_index() == 0 {
                            Box::pin(yield_to_deletion(&context, &name, revision)).await?;
                        }
                    }
                    let ack_logs =
                        if has_transactions { ack_log::find(&context, &name, &ledger).await? } else { Vec::new() };
                    Ok(OpenedStorage { ledger, ack_logs })
                };
                let result = opened.await;
                completions.push(Completion::Opened { key, name, grant, result });
            });
        }
    }

    /// Creates the topic's state machine and registers the topic as open.
    fn register_topic(&mut self, key: u64, name: &TopicName, grant: &OwnershipGrant, log: TopicLog, now: Now) {
        tracing::info!(topic = %name, "topic opened");
        let policies = grant.policies.enforced_on(name);
        let config = self.ledger_config(name, &policies);
        let mut ctx = ShardContext {
            now,
            effects: &mut self.effects,
            out: &mut self.out,
            env: &self.env,
            background_tasks: &mut self.background_tasks,
            next_key: &mut self.next_key,
            traces: &mut self.traces,
        };
        let mut topic = Topic::new(key, name.clone(), grant, policies.clone(), log, &mut ctx);
        topic.tenure = self.released.tenure_now(name, &grant.namespace.bundles, grant.tenure).unwrap_or(grant.tenure);
        self.topics.insert(key, Box::new(topic));
        self.names.insert(name.clone(), TopicSlot::Open(key));
        let group = grant.policies.group();
        self.with_topic(key, now, |topic, ctx| topic.set_policies(policies, group, config, ctx));
    }

    pub(super) fn opened(
        &mut self,
        key: u64,
        name: TopicName,
        grant: OwnershipGrant,
        result: Result<OpenedStorage, OpenError>,
        now: Now,
    ) {
        let waiting = match self.names.remove(&name) {
            Some(TopicSlot::Loading(waiting)) => waiting,
            Some(TopicSlot::Open(_) | TopicSlot::Deleting) | None => {
                unreachable!("a topic stays in its loading slot until its opening ends")
            }
        };
        match result {
            // The bundle was lost meanwhile. Its new owner has fenced the ledger, or will.
            Ok(_) if self.is_shutting_down() || self.is_revoked(&name, &grant) => {
                let error =
                    BrokerError::new(BrokerErrorKind::ServiceNotReady, format!("topic {name} is not owned any more"));
                waiting.into_iter().for_each(|(_, request)| request.refuse(error.clone()));
            }
            Ok(OpenedStorage { ledger, ack_logs }) => {
                self.failed.remove(&name);
                // Policies may have changed during the load; the grants of the waiting requests have been updated.
                let newest = waiting.first().map_or(&grant, |(grant, _)| grant);
                self.register_topic(key, &name, newest, TopicLog::Managed(ledger), now);
                if let Some(oldest) = self.oldest_transactions.clone() {
                    self.with_topic(key, now, |topic, ctx| topic.end_transactions_before(&oldest, ctx));
                }
                for subscription in ack_logs {
                    self.with_topic(key, now, |topic, ctx| topic.read_ack_log(&subscription, ctx));
                }
                let record = self.env.memory.evicted.remove(&name);
                self.with_topic(key, now, |topic, ctx| topic.resume_upkeep(record, ctx));
                for (grant, request) in waiting {
                    self.open(name.clone(), grant, request, now);
                }
            }
            Err(OpenError::NotFound { .. }) => {
                // A request that may create the topic can have arrived during a load for one that may not.
                let (may_create, may_not_create): (Vec<_>, Vec<_>) =
                    waiting.into_iter().partition(|(later, _)| later.create && !grant.create);
                for (_, request) in may_not_create {
                    let message = format!("Topic {name} not found");
                    request.refuse(BrokerError::new(BrokerErrorKind::TopicNotFound, message));
                }
                for (grant, request) in may_create {
                    self.open(name.clone(), grant, request, now);
                }
            }
            Err(error) => {
                tracing::warn!(topic = %name, error = %ErrorChain(&error), "cannot open topic");
                let is_of_storage = !matches!(error, OpenError::NotOwner { .. });
                let kind = match &error {
                    OpenError::Contended { .. } | OpenError::NotOwner { .. } => BrokerErrorKind::ServiceNotReady,
                    OpenError::Ledger { .. } => BrokerErrorKind::Persistence,
                    _ => BrokerErrorKind::Metadata,
                };
                let error = BrokerError::new(kind, format!("cannot open topic {name}: {}", ErrorChain(&error)));
                waiting.into_iter().for_each(|(_, request)| request.refuse(error.clone()));
                // A survey may have passed the topic because it was loading.
                self.env.memory.evicted.note_changed(&name);
                if is_of_storage {
                    self.opening_failed(name, grant.pin, error, now);
                }
            }
        }
    }

    /// Returns why a topic has failed to open, unless it is time to try again. That time comes at once when the topic's
    /// policies ask for other bookies, because those that it lacked may have been the cause.
    fn remembered_failure(&mut self, name: &TopicName, grant: &OwnershipGrant, now: Now) -> Option<BrokerError> {
        let config =
            self.failed.contains_key(name).then(|| self.ledger_config(name, &grant.policies.enforced_on(name)))?;
        let failed = self.failed.get_mut(name)?;
        if failed.config.as_ref().is_some_and(|old| old.quorums != config.quorums || old.groups != config.groups) {
            failed.backoff = Backoff::default();
        }
        failed.config = Some(config);
        (!failed.backoff.is_due(now.monotonic_ms)).then(|| failed.error.clone())
    }

    fn opening_failed(&mut self, name: TopicName, pin: ShardPin, error: BrokerError, now: Now) {
        if self.failed.len() >= MAX_FAILED {
            self.failed.retain(|_, failed| !failed.backoff.is_stale(now.monotonic_ms));
        }
        let (mut backoff, config) =
            self.failed.get(&name).map(|old| (old.backoff, old.config.clone())).unwrap_or_default();
        if backoff.is_stale(now.monotonic_ms) {
            backoff = Backoff::default();
        }
        backoff.failed(now.monotonic_ms);
        if self.failed.len() < MAX_FAILED || self.failed.contains_key(&name) {
            self.failed.insert(name, FailedOpening { error, backoff, config, _pin: pin });
        }
    }

    fn is_shutting_down(&self) -> bool {
        !matches!(self.service, ServiceState::Running)
    }

    /// Whether the grant has been invalidated by a new term or by unloading its bundle.
    fn is_revoked(&self, name: &TopicName, grant: &OwnershipGrant) -> bool {
        grant.term < self.term || self.released.tenure_now(name, &grant.namespace.bundles, grant.tenure).is_none()
    }
}

fn requester(request: &TopicRequest) -> Requester {
    match request {
        // The last two precede a producer or consumer that has a schema.
        TopicRequest::CreateProducer { .. }
        | TopicRequest::Subscribe { .. }
        | TopicRequest::OpenLog { .. }
        | TopicRequest::EndTransaction { .. }
        | TopicRequest::Touch { .. }
        | TopicRequest::IsIdle { .. } => Requester::Client,
        _ => Requester::Administrator,
    }
}

/// Deletes a topic that has just been created, if a scalable one has taken its name meanwhile. The creation of that one
/// also looks again after its write, so at least one of the two sees the other.
async fn yield_to_scalable(context: &Context, topic: &TopicName, created: Revision) -> Result<(), OpenError> {
    if topic.domain() != Domain::Persistent || topic.is_partition() || topic.cluster().is_some() || is_system(topic) {
        return Ok(());
    }
    if !matches!(context.metadata.get(&layout_path(topic)).await, Ok(Some(layout)) if !layout.value.is_empty()) {
        return Ok(());
    }
    undo_creation(context, topic, created).await
}

/// Deletes a partition that has just been created, if the deletion of its topic has begun since the grant. That may have
/// passed the partition already.
async fn yield_to_deletion(context: &Context, partition: &TopicName, created: Revision) -> Result<(), OpenError> {
    let lacks_it =
        |topic: PartitionedTopicMetadata| topic.deleted || partition.partition_index() >= Some(topic.partitions);
    let node = context.metadata.get(&partitioned_path(&partition.partitioned_topic())).await;
    let is_gone =
        node.is_ok_and(|node| node.is_none_or(|node| serde_json::from_slice(&node.value).is_ok_and(lacks_it)));
    if is_gone { undo_creation(context, partition, created).await } else { Ok(()) }
}

#[expect(clippy::disallowed_methods, reason = "the node has version 0, so the topic has never had a message")]
async fn undo_creation(context: &Context, topic: &TopicName, created: Revision) -> Result<(), OpenError> {
    let name = topic.managed_ledger_name();
    ManagedLedger::delete_closed(context, &name, created, &context.config.offload.store).await?;
    Err(OpenError::NotFound { name })
}
