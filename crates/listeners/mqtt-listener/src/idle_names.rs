//! Has the topics of idle names deleted also if they are closed, as most are in a large fleet and after a move.

use std::sync::Arc;
use std::time::Duration;

use broker::api::{DisposableSweep, NamespaceName};
use runtime::{BackgroundJob, HashMap};

use crate::listener::Shared;
use crate::names::has_levels;

/// Searches each namespace from its first use by an MQTT client until it has no such topics.
pub(crate) async fn sweep(shared: &Arc<Shared>) {
    let config = shared.broker.config();
    let Some(policy) = config.inactive_topics.filter(|_| !config.closes_inactive_topics) else { return };
    let mut sweeps = HashMap::<NamespaceName, DisposableSweep>::default();
    sweeps.entry(shared.settings.scope.namespace.clone()).or_default();
    let mut job = BackgroundJob::new("look for the topics of idle MQTT names");
    loop {
        // A failure in one namespace must not shorten the time that the others have between two sweeps.
        tokio::time::sleep(policy.check_interval.max(Duration::from_secs(1))).await;
        for namespace in shared.index.take_used() {
            sweeps.entry(namespace).or_default();
        }
        let mut result = Ok(());
        for (namespace, mut sweep) in std::mem::take(&mut sweeps) {
            match sweep.run(&shared.broker, &namespace, has_levels).await {
                Ok(false) => continue,
                Ok(true) => {}
                Err(error) => result = Err(format!("{namespace}: {error}")),
            }
            sweeps.insert(namespace, sweep);
        }
        job.record(result);
    }
}
