//! Topics that have outlived a metadata session, and may have had another owner since they were opened.

use std::time::Duration;

use ::runtime::TaskKind;
use broker_types::Bundle;
use managed_ledger::{ManagedLedger, Now, Revision};

use super::{Completion, Shard, ShardRuntime};

const RETRY_DELAY: Duration = Duration::from_secs(1);

impl<G: ShardRuntime> Shard<G> {
    /// Closes those topics of the bundle that another broker has opened. A topic that nobody writes to here would not
    /// notice, and its consumers would miss the other broker's messages.
    pub(super) fn check_bundle(&self, bundle: &Bundle) {
        let topics = self.topics.values().filter(|topic| bundle.covers(&topic.name));
        topics.for_each(|topic| self.read_node(topic.key, Duration::ZERO));
    }

    pub(super) fn node_was_read(&mut self, key: u64, revision: Result<Option<Revision>, ()>, now: Now) {
        match revision {
            Ok(revision) => self.visit(key, now, |topic, ctx| topic.fence_if_superseded(revision, ctx)),
            Err(()) => self.read_node(key, RETRY_DELAY),
        }
    }

    fn read_node(&self, key: u64, delay: Duration) {
        let Some(topic) = self.topics.get(&key).filter(|topic| topic.stored_revision().is_some()) else { return };
        let name = topic.name.managed_ledger_name();
        let (store, completions) = (self.context.metadata.clone(), self.completions.clone());
        let delay = self.runtime.sleep(delay);
        // The task ends by itself. Its result is dropped if the topic is closed.
        self.runtime.spawn(TaskKind::Critical("checking the node of a topic"), async move {
            delay.await;
            let revision = ManagedLedger::stored_revision(&*store, &name).await.map_err(drop);
            completions.push(Completion::NodeRead { topic: key, revision });
        });
    }
}
