//! Stores the [settings](crate::policies) of a virtual host, and applies them to this broker's queues and exchanges.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use broker::api::Feature;
use gateway::now_ms;
use metadata::{Expected, Node};
use tokio::time::sleep;

use super::{MAX_RECORD_BYTES, VirtualHost, store_failed, unreadable};
use crate::exception::{Code, Exception};
use crate::policies::{HostSettings, Level, MAX_POLICIES, Policies};
use crate::queue::Queue;
use crate::records::{Declared, ExchangeSpec, QueueSpec};
use crate::routing::Name;
use crate::sweeping;

/// The name of their node, beside the records. No record has a name without a hyphen.
pub(super) const NODE: &str = "settings";

/// A change is dated a millisecond ahead, and is answered only when that time has come.
const DATE_AHEAD: Duration = Duration::from_millis(1);

impl VirtualHost {
    pub(crate) fn policies(&self) -> Arc<Policies> {
        self.topology.read().policies.clone()
    }

    /// Changes the settings by compare-and-set. On return the change is durable, and in effect on every broker.
    ///
    /// `change` also gets its [date](HostSettings::date_of_change).
    pub(crate) async fn change_settings<T>(
        self: &Arc<Self>,
        change: impl Fn(&mut HostSettings, Option<u64>) -> T,
    ) -> Result<T, Exception> {
        let path = self.path_of_settings();
        let outcome = loop {
            let node = self.store.get(&path).await.map_err(store_failed)?;
            let expected = Expected::unchanged(node.as_ref());
            let old = self.decode_settings(node)?;
            let mut new = old.clone();
            let outcome = change(&mut new, old.date_of_change(self.broker().cluster_version(), now_ms()));
            if new == old {
                break outcome;
            }
            if (new.policies(Level::Tenant), new.default_queue_type)
                != (old.policies(Level::Tenant), old.default_queue_type)
            {
                self.check_brokers_follow()?;
            }
            new.make_room(MAX_RECORD_BYTES);
            let value = new.encode();
            let count: usize = Level::ALL.iter().map(|level| new.policies(*level).len()).sum();
            if count > MAX_POLICIES || value.len() > MAX_RECORD_BYTES {
                let text = format!("a vhost has at most {MAX_POLICIES} policies, of {MAX_RECORD_BYTES} bytes together");
                return Err(Code::PreconditionFailed.because(text));
            }
            self.require_roster().await?;
            let written = self.store.put(&path, value, expected).await;
            self.changed_ms.store(runtime::clock::unix_ms(), Relaxed);
            match written {
                Ok(_) => break outcome,
                Err(error) if error.is_bad_version() || error.is_not_found() => {}
                Err(error) => return Err(store_failed(error)),
            }
        };
        sleep(DATE_AHEAD).await;
        self.reload_settings().await?;
        self.announce_path(&path, || format!("the settings of vhost '{}'", self.namespace.local_name())).await?;
        Ok(outcome)
    }

    /// Gives a queue the arguments of `wanted`, which must be [of its kind](QueueSpec::is_of_kind).
    pub(crate) async fn change_arguments(self: &Arc<Self>, queue: &Queue, wanted: &QueueSpec) -> Result<(), Exception> {
        self.check_brokers_follow()?;
        self.update(&Name::Queue(queue.name.clone()), |record| {
            if let Some(Declared::Queue(spec)) = record.as_mut().map(|record| &mut record.declared)
                && spec.id == queue.spec.id
            {
                let QueueSpec { id, created_topic, joined_subscription, .. } = *spec;
                let mut earlier_ttls = spec.earlier_ttls.clone();
                if self.broker().cluster_version().allows(Feature::AmqpTtlHistory) {
                    earlier_ttls.push(now_ms() + 1, spec.arguments.message_ttl_ms);
                    earlier_ttls.drop_last_if(wanted.arguments.message_ttl_ms);
                }
                *spec = QueueSpec { id, created_topic, joined_subscription, earlier_ttls, ..wanted.clone() };
            }
            Ok(())
        })
        .await?;
        sleep(DATE_AHEAD).await;
        Ok(())
    }

    /// Gives an exchange the arguments of `wanted` that have no effect, unless the two differ in others.
    pub(crate) async fn change_unparsed(self: &Arc<Self>, name: &str, wanted: &ExchangeSpec) -> Result<(), Exception> {
        let name = Name::Exchange(name.to_owned());
        self.update(&name, |record| {
            if let Some(Declared::Exchange(spec)) = record.as_mut().map(|record| &mut record.declared)
                && *wanted == (ExchangeSpec { unparsed: wanted.unparsed.clone(), ..spec.clone() })
            {
                spec.clone_from(wanted);
            }
            Ok(())
        })
        .await?;
        self.announce(&name).await
    }

    pub(super) async fn reload_settings(self: &Arc<Self>) -> Result<(), Exception> {
        let _turn = self.mirror.turn().await;
        self.load_settings(self.store.get(&self.path_of_settings()).await.map_err(store_failed)?).await
    }

    /// The caller has the turn of the mirror, so no queue or exchange is added meanwhile.
    pub(super) async fn load_settings(self: &Arc<Self>, node: Option<Node>) -> Result<(), Exception> {
        let settings = self.decode_settings(node)?;
        let former = self.policies();
        if settings == former.settings {
            return Ok(());
        }
        let compiled = runtime::blocking("AMQP policies", move || former.with(settings)).await;
        let compiled = compiled.map_err(|_| Code::InternalError.because("the broker is stopping"))?;
        let policies = Arc::new(compiled.map_err(|why| unreadable(&self.path_of_settings(), &why.text))?);
        for name in self.exchange_names() {
            let by_policy = policies.of_exchange(&name);
            self.topology.write().routes.set_policy(&name, by_policy.and_then(|(_, alternate)| alternate));
            tokio::task::coop::consume_budget().await;
        }
        for queue in self.queues() {
            self.apply_policies(&queue, queue.stored(), &policies);
            tokio::task::coop::consume_budget().await;
        }
        // A call that is cancelled before this starts over.
        self.topology.write().policies = policies;
        Ok(())
    }

    pub(super) fn apply_policies(self: &Arc<Self>, queue: &Arc<Queue>, stored: QueueSpec, policies: &Policies) {
        let by_policy = policies.of_queue(&queue.name, &stored);
        queue.change(stored, by_policy);
        if sweeping::is_needed(&queue.current()) {
            sweeping::start(self, queue);
        }
    }

    pub(super) fn path_of_settings(&self) -> String {
        format!("{}/{NODE}", self.path)
    }

    fn decode_settings(&self, node: Option<Node>) -> Result<HostSettings, Exception> {
        let decoded = node.map(|node| HostSettings::decode(&node.value)).transpose();
        Ok(decoded.map_err(|why| unreadable(&self.path_of_settings(), &why))?.unwrap_or_default())
    }

    fn check_brokers_follow(&self) -> Result<(), Exception> {
        self.require(Feature::AmqpHostSettings, "changes of policies, arguments or the default queue type")
    }
}
