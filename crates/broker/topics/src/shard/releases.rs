//! The bundles that this broker has released, by which a shard tells whether a grant is still valid.

use broker_types::{Bundle, Bundles};
use pulsar_proto::TopicName;
use rustc_hash::FxHashMap;

/// How long a released bundle is remembered, so that those of deleted namespaces do not add up. Grants are used within
/// seconds. One that came later still would only fence the next owner, which then opens the topic again.
const KEPT_MS: u64 = 24 * 60 * 60 * 1000;

#[derive(Default)]
pub(super) struct Releases(FxHashMap<Bundle, Release>);

/// The last tenure (period of ownership) of a bundle that has ended.
struct Release {
    tenure: u64,
    /// The bundles that have taken over its topics, with their tenures. It is empty if the topics were closed.
    successors: Vec<(Bundle, u64)>,
    at_ms: u64,
}

impl Releases {
    pub(super) fn record(&mut self, bundle: Bundle, tenure: u64, successors: Vec<(Bundle, u64)>, now_ms: u64) {
        self.0.retain(|_, release| now_ms < release.at_ms + KEPT_MS);
        self.0.insert(bundle, Release { tenure, successors, at_ms: now_ms });
    }

    /// Returns the tenure that continues the one in which a topic was granted, among these `bundles`. `None` means that the
    /// topic has been given up since.
    pub(super) fn tenure_now(&self, topic: &TopicName, bundles: &Bundles, mut tenure: u64) -> Option<u64> {
        if self.0.is_empty() {
            return Some(tenure);
        }
        let granted = bundles.of(topic.namespace_str(), topic.bundle_hash());
        let mut bundle = &granted;
        // This ends, because a successor was still owned when its predecessor was released.
        while let Some(release) = self.0.get(bundle).filter(|release| tenure <= release.tenure) {
            let next = release.successors.iter().find(|(next, _)| tenure == release.tenure && next.covers(topic))?;
            bundle = &next.0;
            tenure = next.1;
        }
        Some(tenure)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_grant_outlasts_splits_until_its_part_is_unloaded() {
        let topic = TopicName::parse("persistent://t/n/x").unwrap();
        let [whole, half, quarter] = [1, 2, 4].map(|count| Bundles::even(count).of("t/n", topic.bundle_hash()));
        let other_half = Bundles::even(2).of("t/n", !topic.bundle_hash());
        let mut releases = Releases::default();
        for (bundle, tenure, successors, expected) in [
            (&whole, 2, vec![(other_half.clone(), 3), (half.clone(), 4)], Some(4)),
            (&other_half, 3, Vec::new(), Some(4)),
            (&half, 4, vec![(quarter.clone(), 5)], Some(5)),
            (&quarter, 5, Vec::new(), None),
        ] {
            releases.record(bundle.clone(), tenure, successors, 0);
            assert_eq!([1, 2].map(|tenure| releases.tenure_now(&topic, &Bundles::even(1), tenure)), [None, expected]);
        }
        assert_eq!(releases.tenure_now(&topic, &Bundles::even(4), 6), Some(6));
    }
}
