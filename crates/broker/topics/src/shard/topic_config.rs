//! Passes policies to open topics, and derives the settings of their managed ledgers from them.

use std::sync::Arc;

use broker_types::{EffectivePolicies, Namespace, is_coordinator_log};
use ledger::placement::Groups;
use managed_ledger::{Carrying, ManagedLedgerConfig, Now, Retention, quorums_of_policy};
use policies::Effective;
use policies::events::CHANGE_EVENTS;
use pulsar_proto::{Domain, NamespaceName, TopicName};
use transactions::formats::snapshots::SNAPSHOTS;

use super::{Shard, ShardRuntime, TopicSlot, topics_of_namespace};
use crate::cleaning::ledger_limits;
use crate::topic::offload_config;

impl<G: ShardRuntime> Shard<G> {
    pub(super) fn new_policies(
        &mut self,
        name: &NamespaceName,
        namespace: Option<&Arc<Namespace>>,
        policies: &EffectivePolicies,
        now: Now,
    ) {
        let mut open = Vec::new();
        for domain in [Domain::Persistent, Domain::NonPersistent, Domain::Segment] {
            for (_, slot) in topics_of_namespace(&mut self.names, domain, name) {
                match slot {
                    TopicSlot::Open(key) => open.push(*key),
                    TopicSlot::Loading(waiting) => {
                        let Some(namespace) = namespace else { continue };
                        waiting.iter_mut().for_each(|(grant, _)| grant.namespace = namespace.clone());
                    }
                    TopicSlot::Deleting => {}
                }
            }
        }
        open.into_iter().for_each(|key| self.apply_policies(key, policies, now));
    }

    pub(super) fn apply_policies(&mut self, topic: u64, policies: &EffectivePolicies, now: Now) {
        let Some(name) = self.topics.get(&topic).map(|topic| topic.name.clone()) else { return };
        let (policies, group) = (policies.enforced_on(&name), policies.group());
        let config = self.ledger_config(&name, &policies);
        self.with_topic(topic, now, |topic, ctx| topic.set_policies(policies, group, config, ctx));
    }

    /// The settings of the managed ledger of a topic with these policies. The logs of sessions, offsets, policies and
    /// transactions use the disks' reserve, because nobody could free a full disk without them.
    pub(super) fn ledger_config(&mut self, name: &TopicName, policies: &Effective) -> Arc<ManagedLedgerConfig> {
        let config = self.config_by_policies(policies);
        if is_coordinator_log(name) {
            // Records of finished transactions need no retention.
            let retention = Retention::default();
            return Arc::new(ManagedLedgerConfig {
                adds_entry_metadata: false,
                retention,
                uses_reserve: true,
                ..(*config).clone()
            });
        }
        // These are tables, whose readers all begin with the compacted ledger.
        let is_table = || [CHANGE_EVENTS, SNAPSHOTS].contains(&name.partitioned_topic().local_name());
        if broker_types::is_system_log(name) || broker_types::is_system(name) && is_table() {
            // Only what has been compacted is trimmed.
            let (retention, required_cursor) = (Retention::default(), Some("__compaction"));
            return Arc::new(ManagedLedgerConfig {
                retention,
                required_cursor,
                uses_reserve: true,
                ..(*config).clone()
            });
        }
        if config.write_cache_ms > 0 && broker_types::is_amqp_delayed(name) {
            // Its messages are for queues that may have no write cache.
            return Arc::new(ManagedLedgerConfig { write_cache_ms: 0, ..(*config).clone() });
        }
        config
    }

    fn config_by_policies(&mut self, policies: &Effective) -> Arc<ManagedLedgerConfig> {
        let general = &self.context.config;
        let retention = match &policies.retention {
            Some(policy) => Retention::from_policy(policy.retention_time_in_minutes, policy.retention_size_in_mb),
            None => general.retention,
        };
        let (retention, early_rollover) = ledger_limits(policies, retention);
        let lazy_cursor_interval = match &policies.persistence {
            Some(policy) => ManagedLedgerConfig::interval_of_rate(policy.managed_ledger_max_mark_delete_rate),
            None => general.lazy_cursor_interval,
        };
        let quorums = match &policies.persistence {
            Some(policy) => quorums_of_policy(
                policy.bookkeeper_ensemble,
                policy.bookkeeper_write_quorum,
                policy.bookkeeper_ack_quorum,
            ),
            None => general.quorums,
        };
        let groups = policies
            .bookie_affinity
            .as_ref()
            .and_then(|names| Groups::parse(names.primary.as_deref()?, names.secondary.as_deref().unwrap_or_default()));
        let raised = policies.log.as_ref().filter(|log| log.min_replicas > 1).and_then(|log| {
            let usual = quorums.unwrap_or(self.context.ledgers.quorums());
            // As in Kafka, the config adds no replicas: their number is the operator's choice.
            usual.raised_to(log.min_replicas.min(self.context.ledgers.cluster_size()))
        });
        let quorums = raised.or(quorums);
        let offload = offload_config(&policies.offload);
        let carrying = match policies.carries_remainders {
            Some(true) => Carrying::Always,
            Some(false) => Carrying::Never,
            None => general.carrying,
        };
        // Topics with equal settings share one allocation, because there may be many.
        let is_same = |config: &ManagedLedgerConfig| {
            (config.retention, config.lazy_cursor_interval, config.quorums, &config.groups)
                == (retention, lazy_cursor_interval, quorums, &groups)
                && config.offload == offload
                && config.carrying == carrying
                && config.early_rollover == early_rollover
                && config.write_cache_ms == policies.write_cache_ms
        };
        if is_same(general) {
            return general.clone();
        }
        if !self.last_config.as_deref().is_some_and(is_same) {
            let config = ManagedLedgerConfig {
                retention,
                early_rollover,
                lazy_cursor_interval,
                quorums,
                groups,
                offload,
                carrying,
                write_cache_ms: policies.write_cache_ms,
                ..(**general).clone()
            };
            self.last_config = Some(Arc::new(config));
        }
        self.last_config.clone().unwrap_or_else(|| self.context.config.clone())
    }
}
