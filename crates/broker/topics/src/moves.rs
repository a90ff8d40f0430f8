//! Topics that are closed to be served again at once, here or by another broker.
//!
//! Official clients wait 100 ms before they look for a topic that has closed their producer, unless they are told where it is. So they
//! hear of the closing when the move has ended, together with the owner.

use broker_types::Bundle;
use pulsar_proto::TopicName;
use tokio::sync::watch;

/// What is about to be closed.
#[derive(Clone, Debug)]
pub enum Moving {
    Topic(TopicName),
    Bundle(Bundle),
}

/// A move lasts until this is dropped.
#[derive(Default)]
#[must_use]
pub struct Move(watch::Sender<()>);

#[derive(Clone, Debug)]
pub struct MoveEnd(watch::Receiver<()>);

/// Why a producer was closed.
#[derive(Clone, Debug)]
pub struct Moved {
    pub topic: TopicName,
    pub end: MoveEnd,
}

impl Move {
    pub fn end(&self) -> MoveEnd {
        MoveEnd(self.0.subscribe())
    }
}

impl MoveEnd {
    /// Whether the move has succeeded or not.
    pub async fn reached(mut self) {
        // Nothing is ever sent.
        let _ = self.0.changed().await;
    }
}
