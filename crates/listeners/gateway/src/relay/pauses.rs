//! Delays the new producers of a scalable topic whose messages have given way to another tenant.
//!
//! A client sends its unanswered messages again as soon as it has reconnected, and nothing leaves them in the socket. They
//! would be read and dropped several times a second.

use std::sync::Arc;
use std::time::Duration;

use broker::api::TopicName;
use parking_lot::Mutex;
use runtime::HashMap;
use tokio::time::{Instant, sleep_until};

const PAUSE: Duration = Duration::from_secs(5);

/// The end of each topic's pause. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct Pauses(Arc<Mutex<HashMap<TopicName, Instant>>>);

impl Pauses {
    pub(super) fn begin(&self, topic: TopicName) {
        let (now, mut ends) = (Instant::now(), self.0.lock());
        ends.retain(|_, end| *end > now);
        ends.insert(topic, now + PAUSE);
    }

    pub(super) async fn wait(&self, topic: &TopicName) {
        let end = self.0.lock().get(topic).copied();
        if let Some(end) = end {
            sleep_until(end).await;
        }
    }
}
