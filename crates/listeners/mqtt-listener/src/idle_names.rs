//! Has the topics of idle names deleted also if they are closed, as most are in a large fleet and after a move.

use std::sync::Arc;
use std::time::Duration;

use broker::api::{DisposableSweep, NamespaceName};
use runtime::HashMap;
use tracing::debug;

use crate::listener::Shared;
use crate::names::has_levels;

/// Searches each namespace from its first use by an MQTT client until it has no such topics.
pub(crate) async fn sweep(shared: &Arc<Shared>) {
    let config = shared.broker.config();
    let Some(policy) = config.inactive_topics.filter(|_| !config.closes_inactive_topics) else { return };
    let mut sweeps = HashMap::<NamespaceName, DisposableSweep>::default();
    sweeps.entry(shared.settings.scope.namespace.clone()).or_default();
    loop {
        tokio::time::sleep(policy.check_interval.max(Duration::from_secs(1))).await;
        for namespace in shared.index.take_used() {
            sweeps.entry(namespace).or_default();
        }
        for (namespace, mut sweep) in std::mem::take(&mut sweeps) {
            match sweep.run(&shared.broker, &namespace, has_levels).await {
                Ok(false) => continue,
                Ok(true) => {}
                Err(error) => debug!(%namespace, %error, "cannot look for the topics of idle names, will try again"),
            }
            sweeps.insert(namespace, sweep);
        }
    }
}
