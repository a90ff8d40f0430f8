//! Spares the metadata store the lookups of periodic work, which every broker tries for each topic and only the owner does.

use std::time::Duration;

use broker_types::Bundle;
use pulsar_proto::TopicName;
use runtime::HashSet;
use runtime::clock::since_start;

use super::Owners;

/// The longest time for which periodic work leaves a bundle without an owner.
const INTERVAL: Duration = Duration::from_secs(3);

/// The bundles of other brokers that periodic work has looked up in the present interval.
#[derive(Default)]
pub(super) struct Polled {
    bundles: HashSet<Bundle>,
    until: Duration,
}

impl Owners {
    /// Whether periodic work should look up a topic. That is so if this broker owns it, and otherwise for one topic of
    /// each bundle every few seconds, because the lookup replaces an owner that has gone.
    pub async fn is_worth_polling(&self, topic: &TopicName) -> bool {
        let Ok(namespace) = self.catalog.namespace_of(topic).await else { return false };
        let bundle = namespace.bundles.of(topic.namespace_str(), topic.bundle_hash());
        if matches!(self.ownership.local_ownership(&bundle), Ok(Some(_))) {
            return true;
        }
        let now = since_start();
        let mut polled = self.polled.lock();
        if now >= polled.until {
            *polled = Polled { bundles: HashSet::default(), until: now + INTERVAL };
        }
        polled.bundles.insert(bundle)
    }
}
