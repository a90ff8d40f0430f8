//! Upper bounds on the number of stored topics in namespaces, so that a limit does not cost a listing for each new topic.
//!
//! A bound starts from a listing and only rises. It can admit a topic, but only a listing refuses one.

use std::collections::VecDeque;

use metadata::{Event, MetadataStore, Watch};
use parking_lot::Mutex;
use pulsar_proto::NamespaceName;

use crate::topic_list::stored_path;

/// This close to its limit, a namespace is listed, because the topics of other brokers are reported with a delay.
const MARGIN: u64 = 500;

/// Each bound holds a watch and its queue of events.
const MAX_NAMESPACES: usize = 16;

/// The bounds of the namespaces that were listed last.
#[derive(Default)]
pub(crate) struct TopicCounts(Mutex<VecDeque<Bound>>);

struct Bound {
    /// The parent of the namespace's stored topics.
    path: String,
    watch: Watch,
    /// A topic that this broker has admitted counts at once, and again when it is stored.
    topics: u64,
}

impl TopicCounts {
    /// Returns whether `more` new topics keep the namespace within `max`. `count` lists it, and is awaited only if needed.
    pub(crate) async fn admit<E>(
        &self,
        store: &dyn MetadataStore,
        namespace: &NamespaceName,
        more: u64,
        max: u64,
        count: impl Future<Output = Result<u64, E>>,
    ) -> Result<bool, E> {
        let path = stored_path(namespace);
        if self.0.lock().iter_mut().any(|bound| bound.path == path && bound.raise(more).saturating_add(MARGIN) <= max) {
            return Ok(true);
        }
        // The watch starts first, so that no topic is missed by both.
        let watch = (max > MARGIN).then(|| store.watch(&path));
        let topics = count.await? + more;
        let mut bounds = self.0.lock();
        bounds.retain(|bound| bound.path != path);
        if let Some(watch) = watch {
            bounds.push_front(Bound { path, watch, topics });
            bounds.truncate(MAX_NAMESPACES);
        }
        Ok(topics <= max)
    }
}

impl Bound {
    /// Adds `more` and the topics that have been stored since the last call, and returns the bound.
    fn raise(&mut self, more: u64) -> u64 {
        self.topics = self.topics.saturating_add(more);
        while let Some(event) = self.watch.try_next() {
            self.topics = self.topics.saturating_add(match event {
                // Deeper nodes are cursors.
                Event::Created { path } => u64::from(metadata::parent_of(&path) == Some(&self.path)),
                Event::Modified { .. } | Event::Deleted { .. } | Event::ChildrenChanged { .. } => 0,
                Event::Resync => u64::MAX,
            });
        }
        self.topics
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use bytes::Bytes;
    use metadata::{Expected, MemoryStore};

    use super::*;

    #[tokio::test]
    async fn a_namespace_is_listed_again_only_near_its_limit_or_after_lost_events() {
        let (store, counts) = (MemoryStore::new(), TopicCounts::default());
        let (namespace, stored, listings) = (NamespaceName::parse("a/n").unwrap(), Cell::new(0), Cell::new(0));
        let create = async |topics| {
            for _ in 0..topics {
                let path = format!("{}/t{}", stored_path(&namespace), stored.replace(stored.get() + 1));
                store.put(&path, Bytes::new(), Expected::Absent).await.unwrap();
            }
        };
        let admit = async |max| {
            let count = async {
                listings.set(listings.get() + 1);
                Ok::<_, ()>(stored.get())
            };
            counts.admit(&store, &namespace, 1, max, count).await.unwrap()
        };
        // Other brokers create nine of ten topics.
        while admit(3000).await {
            assert!(stored.get() > 2000 || listings.get() == 1);
            create(10).await;
        }
        assert_eq!(stored.get(), 3000);

        listings.set(0);
        assert_eq!((admit(5000).await, listings.get()), (true, 0));
        // These overflow the queue of the watch.
        create(2000).await;
        assert_eq!((admit(5000).await, listings.get()), (false, 1));
    }
}
