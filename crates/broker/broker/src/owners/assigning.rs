//! Finds an owner for a bundle that has none. The broker that received the request asks the chosen broker to take the
//! bundle, so that the client is always given an actual owner.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use broker_types::{BrokerError, Bundle, Namespace, WebAddress};
use pulsar_proto::TopicName;
use tenancy::NamespaceEphemeralData;
use tokio::time::timeout;

use super::{BrokerChoice, Owners, not_ready, with_metadata_timeout};
use crate::liveness::addresses;
use crate::load_manager::{NONE_ALLOWED, web_address};
use crate::peer_brokers::LeaderAnswer;

/// After this many brokers have failed to take a bundle, this broker takes it if it may.
const MAX_REFUSALS: usize = 3;

/// The number of brokers to which a stopping or draining broker offers a bundle.
const MAX_OFFERS: usize = 3;

impl Owners {
    /// Returns the other broker that has just taken the bundle. `None` means that this broker may take it.
    pub(super) async fn place_unowned(
        &self,
        topic: &TopicName,
        namespace: &Namespace,
        bundle: &Bundle,
        choice: BrokerChoice,
    ) -> Result<Option<Arc<NamespaceEphemeralData>>, BrokerError> {
        let (own_id, ownership) = (&self.config.broker_id, &self.ownership);
        let cannot_place = |reason: &str| not_ready(format!("no broker can take bundle `{bundle}`: {reason}"));
        // Other brokers refuse the lookups of a namespace that is being deleted.
        if namespace.policies.deleted {
            return Ok(None);
        }
        let is_balanced = self.settings.current().load_balancing.is_enabled;
        if choice == BrokerChoice::ThisBroker || !is_balanced && namespace.local.anti_affinity_group().is_none() {
            match self.is_allowed_here(bundle).await? {
                true => return Ok(None),
                false if choice == BrokerChoice::ThisBroker => return Err(cannot_place(NONE_ALLOWED)),
                false => {}
            }
        }
        let mut proposed = None;
        match if is_balanced { self.load_manager.ask_leader(topic).await } else { None } {
            Some(LeaderAnswer::Chosen(broker)) => proposed = self.load_manager.registered_broker(&broker).await?,
            Some(LeaderAnswer::Owned) => match with_metadata_timeout(self.live_owner(bundle)).await? {
                None if ownership.local_ownership(bundle)?.is_none() => {}
                owner => return Ok(owner),
            },
            None => {}
        }
        let (mut refused, mut reason) = (Vec::new(), NONE_ALLOWED.to_owned());
        loop {
            if proposed.is_none() && refused.len() < MAX_REFUSALS {
                proposed = self.load_manager.choose_for(bundle, &refused, Some((own_id, topic))).await?;
            }
            let Some(id) = proposed.take() else {
                // This broker is no candidate while its registration is missing.
                return if self.is_allowed_here(bundle).await? { Ok(None) } else { Err(cannot_place(&reason)) };
            };
            if id == *own_id {
                return Ok(None);
            }
            match self.ask_to_take_bundle(&self.load_manager.address_of(&id).unwrap_or_default(), topic).await {
                Ok(()) => return self.owner_that_was_asked(bundle).await.map(Some),
                Err(error) => {
                    tracing::info!(%bundle, broker = id, %error, "the chosen broker did not take the bundle");
                    if error.kind == broker_types::BrokerErrorKind::ServiceNotReady {
                        self.load_manager.avoid(&id);
                    }
                    reason = format!("{id}: {error}");
                    refused.push(id);
                }
            }
        }
    }

    /// Returns whether the isolation policies let this broker own the bundle.
    async fn is_allowed_here(&self, bundle: &Bundle) -> Result<bool, BrokerError> {
        let (isolation, own_id) = (self.placement.isolation().await?, self.config.broker_id.as_str());
        if isolation.0.is_empty() {
            return Ok(true);
        }
        let registered = with_metadata_timeout(self.load_manager.read_addresses()).await?;
        let others = registered.keys().map(String::as_str).filter(|id| *id != own_id);
        Ok(isolation.allowed(bundle.namespace(), &others.chain([own_id]).collect::<Vec<_>>()).contains(&own_id))
    }

    /// Has another broker take an unowned bundle that a client has asked this stopping broker for.
    pub(super) async fn place_while_leaving(
        &self,
        topic: &TopicName,
        bundle: &Bundle,
    ) -> Result<Arc<NamespaceEphemeralData>, BrokerError> {
        let mut offered = Vec::new();
        while let Some(to) = self.next_successor(bundle, &mut offered).await? {
            // The client may reach a broker that this one does not. Its request there gives the bundle an owner.
            if self
                .peers
                .liveness
                .silence_of(&to.url)
                .unwrap_or_else(|| self.is_without_bookies.load(Ordering::Relaxed))
            {
                let reports = self.load_manager.other_reports().await?;
                if let Some(report) = reports.iter().find(|report| web_address(report) == to) {
                    let advertised_listeners = report.advertised_listeners.clone();
                    return Ok(Arc::new(NamespaceEphemeralData { advertised_listeners, ..addresses(report) }));
                }
            } else if self.ask_to_take_bundle(&to, topic).await.is_ok() {
                return self.owner_that_was_asked(bundle).await;
            }
        }
        Err(self.refusal())
    }

    /// Returns the best other broker to which the bundle has not been `offered` yet, and adds its id to that list.
    pub(crate) async fn next_successor(
        &self,
        bundle: &Bundle,
        offered: &mut Vec<String>,
    ) -> Result<Option<WebAddress>, BrokerError> {
        if offered.len() == MAX_OFFERS {
            return Ok(None);
        }
        let excluded: Vec<String> = offered.iter().chain([&self.config.broker_id]).cloned().collect();
        let Some(id) = self.load_manager.choose_for(bundle, &excluded, None).await? else { return Ok(None) };
        let address = self.load_manager.address_of(&id);
        offered.push(id);
        Ok(address)
    }

    /// Loads what the topics of a bundle need, if the bundle is about to be handed over to this broker.
    pub(super) async fn prepare_for_handover(&self, topic: &TopicName, namespace: &Namespace, bundle: &Bundle) {
        let prepare = async {
            if let Ok(Some((next, open_topics))) = self.ownership.handover_of(bundle).await
                && self.is_own_address(&next)
            {
                self.followed.load_effective_policies(topic, namespace).await;
                self.storage.ledgers.reserve_ids(open_topics).await;
            }
        };
        // The owner must get its answer in time. What is not loaded by then is waited for when a topic is opened.
        let _ = timeout(Duration::from_secs(2), prepare).await;
    }
}
