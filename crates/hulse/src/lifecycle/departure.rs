//! Decides whether a broker or node can be stopped now: whether the others can serve all topics without it.
//!
//! What cannot be found out counts against the stop. The answer reserves nothing, so two callers may both get a yes.

use std::sync::Arc;
use std::time::Duration;

use auto_recovery::fragments::Presence;
use auto_recovery::{Catalog, UnderReplication};
use bookkeeper_proto::BookieId;
use broker::StopCheck;
use cluster_version::PULSAR_BROKERS;
use futures_util::future::join_all;
use metadata::MetadataStore;
use peers::{Member, Peers};
use tokio::time::timeout;

use super::SERVICE;
use crate::process::AnyError;

const CALL_TIMEOUT: Duration = Duration::from_secs(3);
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);

/// What a broker needs to judge its own stop.
pub(crate) struct Departure {
    pub(crate) broker: String,
    pub(crate) store: Arc<dyn MetadataStore>,
    pub(crate) peers: Peers,
    /// The bookie of a node.
    pub(crate) bookie: Option<BookieId>,
    pub(crate) catalog: Catalog,
    pub(crate) ack_quorum: usize,
}

impl Departure {
    pub(crate) fn into_check(self) -> StopCheck {
        let own = Arc::new(self);
        Box::new(move || Box::pin(own.clone().reasons_against()))
    }

    async fn reasons_against(self: Arc<Self>) -> Vec<String> {
        match timeout(CHECK_TIMEOUT, self.find_reasons()).await {
            Ok(Ok(reasons)) => reasons,
            Ok(Err(error)) => vec![format!("the metadata store cannot be read: {error}")],
            Err(_) => vec!["the metadata store does not answer".to_owned()],
        }
    }

    async fn find_reasons(&self) -> Result<Vec<String>, AnyError> {
        let mut reasons = Vec::new();
        if self.store.children(PULSAR_BROKERS).await?.iter().all(|id| *id == self.broker) {
            reasons.push("no other broker is running".to_owned());
        }
        let members = self.peers.members().await?;
        reasons.extend(join_all(members.iter().map(|member| self.ask(member))).await.into_iter().flatten());
        if let Some(own) = &self.bookie {
            self.check_replicas(own, &members, &mut reasons).await?;
        }
        Ok(reasons)
    }

    async fn ask(&self, member: &Member) -> Option<String> {
        let id = &member.id;
        if member.offer(&SERVICE).is_none() {
            return (!member.is_serving).then(|| format!("{id} is leaving"));
        }
        match timeout(CALL_TIMEOUT, self.peers.call(&SERVICE, &member.as_owner(), &[])).await {
            Ok(Ok(why)) => (!why.is_empty()).then(|| format!("{id} {}", String::from_utf8_lossy(&why))),
            Ok(Err(_)) | Err(_) => Some(format!("{id} does not answer")),
        }
    }

    async fn check_replicas(
        &self,
        own: &BookieId,
        members: &[Member],
        reasons: &mut Vec<String>,
    ) -> Result<(), AnyError> {
        let Catalog { store, root } = &self.catalog;
        let registered = self.catalog.registered().await?;
        for id in store.children(&root.cookies()).await?.into_iter().map(BookieId).filter(|id| id != own) {
            if registered.presence(&id) == Presence::Gone {
                reasons.push(format!("{id} is down"));
            } else if let Some(broker) = store.get(&format!("{}/{id}", broker::NODE_BROKERS)).await?
                && members.iter().all(|member| broker.value != member.id)
            {
                // The bookie of a node starts before its broker, and stops after it.
                reasons.push(format!("{id} is starting or leaving"));
            }
        }
        if registered.writable.contains(own) && registered.writable.len() <= self.ack_quorum {
            reasons.push(format!("fewer than {} writable nodes would be left", self.ack_quorum));
        }
        // The list can be long, so it is read last.
        if reasons.is_empty()
            && let count @ 1.. = UnderReplication::new(store.clone(), root).list().await?.len()
        {
            reasons.push(format!("{count} ledgers lack replicas"));
        }
        Ok(())
    }
}
