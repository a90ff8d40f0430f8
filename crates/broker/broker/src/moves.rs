//! Where producers go whose topic is unloaded.

use std::time::Duration;

use broker_types::Bundle;
use topics::{Command, Move, Moved, Moving};

use crate::serving::{Broker, Lookup};

/// After so long a client had better look for itself.
const PATIENCE: Duration = Duration::from_secs(1);

impl Broker {
    /// To be called before the topics are closed, and kept until their next owner would open them.
    pub(crate) fn begin_move(&self, topics: Moving) -> Move {
        let begun = Move::default();
        // Which of several addresses a client needs, only its lookup tells.
        if !self.config().listeners.is_empty() {
            return begun;
        }
        for shard in self.all_shards() {
            shard.post(Command::Moving { topics: topics.clone(), end: begun.end() });
        }
        begun
    }

    /// Waits for the end of the move. `None`: nobody knows, or the address depends on who asks.
    pub async fn owner_after(&self, Moved { topic, end }: Moved) -> Option<Lookup> {
        let found = tokio::time::timeout(PATIENCE, async {
            end.reached().await;
            self.lookup(&topic).await.ok()
        });
        found.await.ok().flatten().filter(|found| found.listeners.as_ref().is_none_or(|named| named.is_empty()))
    }

    /// Gives the bundle to whichever broker its clients come to. Only one that is alone knows which that will be.
    pub(crate) async fn give_back(&self, bundle: &Bundle) {
        let _move = self.config().founds_cluster.then(|| self.begin_move(Moving::Bundle(bundle.clone())));
        self.inner().ownership.unload(bundle).await;
    }
}
