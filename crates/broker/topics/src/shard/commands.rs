//! What a shard does for each command of its mailbox.

use broker_types::{BrokerError, BrokerErrorKind, Bundle};
use managed_ledger::Now;
use pulsar_proto::{Domain, TopicName};
use runtime::TaskKind;
use tokio::sync::oneshot;

use super::rounds::RoundOperation;
use super::{ServiceState, Shard, ShardRuntime, TopicSlot, per_shard_config, topics_of_namespace, topics_with_prefix};
use crate::mailbox::{Command, TopicRequest};
use crate::moves::{MoveEnd, MovingTopics};
use crate::stats::ShardInspector;
use crate::topic::Topic;

impl<G: ShardRuntime> Shard<G> {
    pub(super) fn command(&mut self, command: Command, now: Now) {
        match command {
            Command::Publish { topic, producer, publish } => {
                self.with_topic(topic, now, |topic, ctx| topic.on_publish(producer, publish, ctx));
            }
            Command::Log { topic, reader, command } => {
                self.with_topic(topic, now, |topic, ctx| topic.log_command(reader, command, ctx));
            }
            Command::Dropped { topic, producer, publish } => {
                self.with_topic(topic, now, |topic, ctx| topic.dropped(producer, publish, ctx));
            }
            Command::Consumer { topic, consumer, command } => {
                self.with_topic(topic, now, |topic, ctx| topic.consumer_command(consumer, command, ctx));
            }
            Command::CloseProducer { topic, producer, reply } => {
                self.with_topic(topic, now, |topic, ctx| topic.close_producer(producer, reply, ctx));
            }
            Command::Added(done) => self.added(done, now),
            Command::Open { topic, grant, request } => self.open(topic, grant, request, now),
            Command::Unload { topic, reply } => match self.names.get_mut(&topic) {
                Some(TopicSlot::Open(key)) => {
                    let key = *key;
                    self.with_topic(key, now, |topic, ctx| topic.close(reply, ctx));
                }
                // Queue the close after the waiting requests; there is always at least one.
                Some(TopicSlot::Loading(waiting)) if !waiting.is_empty() => {
                    let grant = waiting[0].0.clone();
                    waiting.push((grant, TopicRequest::Close { reply }));
                }
                Some(TopicSlot::Loading(_) | TopicSlot::Deleting) => {
                    let message = format!("topic {topic} is being deleted");
                    drop(reply.send(Err(BrokerError::new(BrokerErrorKind::ServiceNotReady, message))));
                }
                None => {
                    // The cause of the failure may have been repaired, so the next request retries immediately.
                    self.failed.remove(&topic);
                    drop(reply.send(Ok(())));
                }
            },
            Command::NonPersistentTopics { namespace, reply } => {
                let found = topics_of_namespace(&mut self.names, Domain::NonPersistent, &namespace);
                drop(reply.send(found.map(|(name, _)| name.clone()).collect()));
            }
            // The caller may have stopped waiting.
            Command::IsOpen { topic, reply } => _ = reply.send(self.names.contains_key(&topic)),
            Command::OpenTopics { reply } => {
                // Iterating over the names has far better memory locality than iterating over the topics.
                let key = |slot: &TopicSlot| if let TopicSlot::Open(key) = slot { Some(*key) } else { None };
                drop(reply.send(self.names.values().filter_map(key).collect()));
            }
            Command::Inspect(inspect) => {
                let key_of = &|name: &TopicName| {
                    if let TopicSlot::Open(key) = self.names.get(name)? { Some(*key) } else { None }
                };
                inspect(&ShardInspector { topics: &self.topics, key_of, env: &self.env, now });
            }
            Command::CheckQuotas { reply } => self.visit_all(RoundOperation::CheckQuotas(reply)),
            Command::OldestTransactions(oldest) => {
                self.visit_all(RoundOperation::OldestTransactions(oldest.clone()));
                self.oldest_transactions = Some(oldest);
            }
            Command::Moving { topics, end } => self.announce_move(&topics, &end),
            Command::Policies { name, namespace, policies } => {
                self.new_policies(&name, namespace.as_ref(), &policies, now)
            }
            Command::Answer { topic, asked, policies } => {
                let Some(open) = self.topics.get(&topic) else { return };
                let stored = policies.as_ref().map(|all| all.enforced_on(&open.name));
                // The answer may have overtaken the push of a change.
                if let Some(policies) = policies.filter(|_| stored.as_ref() != Some(&open.policies)) {
                    self.apply_policies(topic, &policies, now);
                }
                self.with_topic(topic, now, |topic, ctx| asked.on_answer(stored.as_deref(), topic, ctx));
            }
            Command::TopicPolicies { topic, policies } => {
                let is_one = |(name, slot): (&TopicName, &mut TopicSlot)| match slot {
                    TopicSlot::Open(key) if name.partitioned_topic() == topic => Some(*key),
                    // A topic that is being opened gets its policies once it is open.
                    TopicSlot::Open(_) | TopicSlot::Loading(_) | TopicSlot::Deleting => None,
                };
                // The bare name is no prefix to search by, because any number of other names may begin with it.
                let mut open = Vec::from_iter(self.names.get_mut(&topic).and_then(|slot| is_one((&topic, slot))));
                let segments = format!("segment://{}/{}/", topic.namespace_str(), topic.local_name());
                for prefix in [format!("{topic}-partition-"), segments] {
                    open.extend(topics_with_prefix(&mut self.names, prefix).filter_map(is_one));
                }
                open.into_iter().for_each(|key| self.apply_policies(key, &policies, now));
            }
            Command::MigrationTarget(to) => {
                self.env.migration_target = to;
                // Consumers of migrated topics may be waiting for the address.
                let open: Vec<u64> = self.topics.keys().copied().collect();
                open.into_iter().for_each(|key| self.mark_dirty(key));
            }
            Command::Settings(config, limits) => {
                self.env.limits = limits;
                self.env.config = per_shard_config((*config).clone(), self.shard_count);
                let open: Vec<u64> = self.topics.keys().copied().collect();
                for key in open {
                    self.with_topic(key, now, Topic::apply_settings);
                }
            }
            Command::CloseBundle { bundle, tenure, reply } => self.close_bundle(bundle, tenure, reply, now),
            Command::SplitBundle { bundle, tenure, parts } => self.split_bundle(bundle, tenure, parts, now),
            Command::CheckBundle(bundle) => self.check_bundle(&bundle),
            Command::NewTerm { term } => {
                self.term = self.term.max(term);
                self.failed.clear();
                self.close_all(now, |topic| topic.term < term);
            }
            Command::Resume { outbox } => {
                for topic in self.out.resumed(outbox) {
                    self.mark_dirty(topic);
                }
            }
            Command::Dispatch { topic } => self.mark_dirty(topic),
            // Not awaited here: a listener owns the task and ends it before the shard stops.
            Command::Spawn(kind, make) => self.runtime.spawn(kind, make()),
            Command::DisconnectClients { reply } => {
                match &mut self.service {
                    ServiceState::Running => self.service = ServiceState::Draining(vec![reply]),
                    ServiceState::Draining(waiting) => waiting.push(reply),
                    // Dropping the sender notifies the caller.
                    ServiceState::Stopping => {}
                }
                self.close_all(now, |_| true);
            }
            Command::Stop => {
                self.service = ServiceState::Stopping;
                self.close_all(now, |_| true);
            }
        }
    }

    fn announce_move(&mut self, topics: &MovingTopics, end: &MoveEnd) {
        match topics {
            MovingTopics::Topic(name) => {
                if let Some(TopicSlot::Open(key)) = self.names.get(name)
                    && let Some(topic) = self.topics.get_mut(key)
                {
                    topic.will_move(end);
                }
            }
            MovingTopics::Bundle(bundle) | MovingTopics::HandedOver(bundle) => {
                for topic in self.topics.values_mut().filter(|topic| bundle.covers(&topic.name)) {
                    topic.will_move(end);
                    topic.is_handed_over = matches!(topics, MovingTopics::HandedOver(_));
                }
            }
        }
    }

    fn close_bundle(&mut self, bundle: Bundle, tenure: u64, reply: oneshot::Sender<()>, now: Now) {
        let keys: Vec<u64> =
            self.topics.values().filter(|topic| bundle.covers(&topic.name)).map(|topic| topic.key).collect();
        let mut closing = Vec::new();
        // A load that is in progress is waited for: it would fence the next owner. It ends by refusing its requests.
        for domain in [Domain::Persistent, Domain::Segment] {
            for (_, slot) in topics_with_prefix(&mut self.names, format!("{domain}://{}/", bundle.namespace()))
                .filter(|(name, _)| bundle.covers(name))
            {
                if let TopicSlot::Loading(waiting) = slot
                    && let Some((grant, _)) = waiting.first().filter(|(grant, _)| grant.tenure <= tenure)
                {
                    let (reply, is_closed) = oneshot::channel();
                    waiting.push((grant.clone(), TopicRequest::Close { reply }));
                    closing.push(is_closed);
                }
            }
        }
        self.released.record(bundle, tenure, Vec::new(), now.monotonic_ms);
        for key in keys {
            let (closed, is_closed) = oneshot::channel();
            self.with_topic(key, now, |topic, ctx| topic.close(closed, ctx));
            closing.push(is_closed);
        }
        self.runtime.spawn(TaskKind::Critical("closing topics"), async move {
            for is_closed in closing {
                // The topic is closed, whatever the result.
                let _ = is_closed.await;
            }
            // The caller may have stopped waiting.
            let _ = reply.send(());
        });
    }

    fn split_bundle(&mut self, bundle: Bundle, tenure: u64, parts: Vec<(Bundle, u64)>, now: Now) {
        for topic in self.topics.values_mut() {
            if let Some((_, tenure)) = parts.iter().find(|(part, _)| part.covers(&topic.name)) {
                topic.tenure = *tenure;
            }
        }
        self.released.record(bundle, tenure, parts, now.monotonic_ms);
    }

    pub(super) fn close_all(&mut self, now: Now, which: impl Fn(&Topic) -> bool) {
        let keys: Vec<u64> = self.topics.values().filter(|topic| which(topic)).map(|topic| topic.key).collect();
        for key in keys {
            // No caller waits for an individual topic.
            let (reply, _) = oneshot::channel();
            self.with_topic(key, now, |topic, ctx| topic.close(reply, ctx));
        }
    }
}
