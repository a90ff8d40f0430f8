//! Splits a bundle (a hash range of a namespace's topics, owned by one broker) into smaller ones, so that its topics
//! can be spread over more brokers.
//!
//! The owner acquires the new bundles before any other broker knows of them, so no topic is ever open on two brokers.
//! Storing the new boundaries commits the split. The parent bundle is released afterwards, and its topics stay open.
//! They also stay open if the split is known to have failed.

use std::sync::Arc;

use broker_types::{BrokerError, BrokerErrorKind, Bundle, Bundles};
use policies::{LocalPolicies, Policies};
use pulsar_proto::{NamespaceName, TopicName};
use runtime::TaskKind;
use tenancy::Owner;
use tokio::sync::oneshot;

use super::BundleMoves;

/// Selects where a bundle is split.
#[derive(Clone, Debug)]
pub enum SplitPoint {
    InTheMiddle,
    /// At the hash that gives both parts the same number of topics.
    BetweenTopics,
    /// Wherever it takes to keep each part within the limits of message rate and throughput.
    ByTraffic,
    /// At each of these hashes that lies inside the bundle.
    At(Vec<u32>),
}

impl BundleMoves {
    /// Splits a bundle. Nothing changes if there is no valid split point. The new bundles stay on this broker unless
    /// `unload` is set. Fails like [`Self::unload_bundle`].
    pub async fn split_bundle(
        self: &Arc<Self>,
        namespace: &NamespaceName,
        range: &str,
        cut: SplitPoint,
        unload: bool,
    ) -> Result<(), BrokerError> {
        let bundle = self.owners.own_bundle(namespace, range).await?;
        let cuts = match cut {
            SplitPoint::InTheMiddle => vec![bundle.middle()],
            SplitPoint::At(hashes) => hashes,
            SplitPoint::ByTraffic => {
                let topics = self.load_manager.measure_topics(&bundle).await;
                load_balancer::boundaries_by_traffic(topics, &self.settings.current().load_balancing.splitting)
            }
            SplitPoint::BetweenTopics => {
                let topics = self.catalog.all_topics(namespace).await?;
                let mut hashes: Vec<u32> =
                    topics.iter().filter(|topic| bundle.covers(topic)).map(TopicName::bundle_hash).collect();
                hashes.sort_unstable();
                let (lower, upper) = hashes.split_at(hashes.len() / 2);
                lower.last().zip(upper.first()).map(|(below, above)| below.midpoint(*above)).into_iter().collect()
            }
        };
        let parts = bundle.parts(cuts);
        if parts.len() < 2 {
            return Ok(());
        }
        let present = self.catalog.existing_namespace(namespace).await?.bundles.all(namespace.as_str()).count();
        Bundles::check_count(present + parts.len() - 1)?;
        let (moves, namespace, (reply, done)) = (self.clone(), namespace.clone(), oneshot::channel());
        // This runs in its own task, because the caller may be cancelled half-way.
        self.shards.spawn(TaskKind::Critical("bundle split"), move || async move {
            let _ = reply.send(moves.split_into(&namespace, &bundle, &parts, unload).await);
        });
        done.await.unwrap_or_else(|_| Err(BrokerError::stopping()))
    }

    /// Must not be cancelled while the broker keeps running.
    async fn split_into(
        &self,
        namespace: &NamespaceName,
        bundle: &Bundle,
        parts: &[Bundle],
        unload: bool,
    ) -> Result<(), BrokerError> {
        let _turn = self.splitting.lock().await;
        let ownership = &self.ownership;
        let is_ours = |bundle: &Bundle| matches!(ownership.local_ownership(bundle), Ok(Some(_)));
        // If this broker did not own the parent, the parts are released and placed like any unowned bundle.
        let was_ours = is_ours(bundle);
        // A split that has just been made in the same way has the same parts.
        let new_parts = Vec::from_iter(parts.iter().filter(|part| !is_ours(part)));
        let result = self.commit_split(namespace, bundle, parts).await;
        let outcome = if result.is_ok() { Ok(true) } else { self.tenancy.has_been_split(bundle).await };
        let is_split = matches!(outcome, Ok(true));
        if is_split {
            ownership.release_split(bundle).await;
        } else if !was_ours || outcome.is_err() {
            // If the boundaries are stored after all, other brokers may take the parts as soon as they are released.
            ownership.unload(bundle).await;
        }
        for part in new_parts {
            if !is_split {
                ownership.abandon_part(part, bundle).await;
            } else if unload || !was_ours {
                ownership.unload(part).await;
            }
        }
        result
    }

    async fn commit_split(
        &self,
        namespace: &NamespaceName,
        bundle: &Bundle,
        parts: &[Bundle],
    ) -> Result<(), BrokerError> {
        let changed = || {
            BrokerError::new(
                BrokerErrorKind::ServiceNotReady,
                format!("bundle {bundle} has moved or changed meanwhile"),
            )
        };
        for one in std::iter::once(bundle).chain(parts) {
            if let Owner::Other(_) = self.ownership.owner(one).await? {
                return Err(changed());
            }
        }
        let before = self.catalog.existing_namespace(namespace).await?.bundles.data();
        let split = |local: &mut LocalPolicies| {
            let bundles = Bundles::parse(local.bundles.as_ref().unwrap_or(&before)).ok();
            let bundles = bundles.filter(|bundles| !bundles.is_split(bundle)).ok_or_else(changed)?;
            let bundles = bundles.with_split(parts);
            // Otherwise the parent and its parts could have owners at the same time.
            assert!(bundles.is_split(bundle), "{bundle} still exists after its split");
            local.bundles = Some(bundles.data());
            Ok(())
        };
        self.tenancy.update_local_policies(namespace, &split).await?;
        tracing::info!(%bundle, parts = parts.len(), "bundle split");
        // Pulsar's tools and brokers read this copy of the boundaries.
        let now = self.catalog.existing_namespace(namespace).await?.bundles.clone();
        let copy = |policies: &mut Policies| {
            // Another broker may have copied a later split already.
            let copied = policies.bundles.as_ref().and_then(|data| Bundles::parse(data).ok());
            let copied = Vec::from_iter(copied.iter().flat_map(|bundles| bundles.all(namespace.as_str())));
            policies.bundles = Some(now.clone().with_split(&copied).data());
            Ok(())
        };
        self.tenancy.update_namespace(namespace, copy).await
    }

    /// Returns the range of the bundle with the most topics. Fails with `NotFound`.
    pub async fn largest_bundle(&self, namespace: &NamespaceName) -> Result<String, BrokerError> {
        let (known, topics) =
            (self.catalog.existing_namespace(namespace).await?, self.catalog.all_topics(namespace).await?);
        let size = |bundle: &Bundle| topics.iter().filter(|topic| bundle.covers(topic)).count();
        Ok(known.bundles.all(namespace.as_str()).max_by_key(size).expect("a namespace has a bundle").range())
    }
}
