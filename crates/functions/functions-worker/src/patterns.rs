//! Keeps the messages of topics that match the pattern of a function only after that was created.
//!
//! Such a function has its subscriptions before it is stored. So a matching topic without one is new, and whoever finds
//! it subscribes at its first message: an instance, or the leader. The leader also looks while no instance runs, because
//! a topic without a subscription does not keep its messages for long.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use function_model::FunctionName;
use function_model::proto::{FunctionDetails, SubscriptionPosition};
use pulsar_proto::TopicName;
use runtime::{BackgroundJob, HashSet};
use tracing::debug;

use crate::api::topics::{matching_inputs, unsubscribe};
use crate::logs::Function;
use crate::member::Member;
use crate::refusal::Refusal;

/// How often the leader lists the topics. By default a topic is deleted when it has been inactive for a minute.
const INTERVAL: Duration = Duration::from_secs(5);

pub(crate) fn has_pattern(details: &FunctionDetails) -> bool {
    details.inputs().any(|(_, is_pattern)| is_pattern)
}

impl Member {
    /// Subscribes to new topics while this worker leads. It has no timer unless there is a pattern.
    pub(crate) async fn follow_patterns(self: Arc<Self>) {
        let mut tables = self.logs.tables.subscribe();
        let mut subscribed: BTreeMap<FunctionName, HashSet<TopicName>> = BTreeMap::new();
        let mut job = BackgroundJob::new("list the inputs of functions");
        loop {
            let mut result = Ok(());
            let functions: Vec<Arc<Function>> = tables
                .borrow_and_update()
                .functions
                .values()
                .filter(|one| has_pattern(&one.details))
                .cloned()
                .collect();
            let mut before = std::mem::take(&mut subscribed);
            if self.is_leader() {
                for function in &functions {
                    let known = before.remove(&function.name).unwrap_or_default();
                    let found =
                        self.subscribe_to_new(function, &known).await.inspect_err(|Refusal { reason, .. }| {
                            result = Err(format!("{}: {reason}", function.name));
                        });
                    subscribed.insert(function.name.clone(), found.unwrap_or(known));
                }
            }
            job.record(result);
            if !functions.is_empty() {
                job.wait(INTERVAL).await;
            } else if tables.changed().await.is_err() {
                return;
            }
        }
    }

    /// Returns the matching topics that have the subscription now. Those in `known` have had it before.
    async fn subscribe_to_new(
        &self,
        function: &Function,
        known: &HashSet<TopicName>,
    ) -> Result<HashSet<TopicName>, Refusal> {
        let (details, mut subscribed) = (&function.details, HashSet::default());
        let exists = || self.logs.tables.borrow().functions.contains_key(&function.name);
        for topic in matching_inputs(self, details).await? {
            if !known.contains(&topic) && exists() {
                let created = self
                    .worker
                    .create_subscription(&topic, &details.subscription(), SubscriptionPosition::Earliest)
                    .await;
                // The deletion of the function may have passed this topic before it had the subscription.
                if !exists() {
                    return unsubscribe(self, details).await.map(|()| HashSet::default());
                }
                if let Err(Refusal { reason, .. }) = created {
                    debug!(function = %function.name, %topic, reason, "cannot subscribe to an input; retrying");
                    continue;
                }
            }
            subscribed.insert(topic);
        }
        Ok(subscribed)
    }
}
