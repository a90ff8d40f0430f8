//! Reads, writes and watches layouts. Any broker does this, and any of a topic's names will do.

use std::sync::Arc;
use std::time::Duration;

use broker_types::{BrokerError, BrokerErrorKind};
use metadata::{Expected, MetadataError, Node, Revision, Watch};
use pulsar_proto::topic_name::encode_form;
use pulsar_proto::{NamespaceName, TopicName};
use runtime::TaskKind;
use scalable::{Change, Layout};
use tenancy::metadata_error;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::ScalableTopics;
use crate::finding::{Finder, Found, Scalable};
use crate::owners::not_ready;

pub use broker_types::layout_path as metadata_path;

/// How often a broker that waits for a change checks that the topic has a controller.
const RECHECK_INTERVAL: Duration = Duration::from_millis(500);

/// For how long a request waits for a change that is in progress.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(20);

/// The current layout, or `None` while the topic is not scalable. It also changes when the controller does.
pub type LayoutWatch = watch::Receiver<Option<Arc<Layout>>>;

pub(super) type LayoutSender = watch::Sender<Option<Arc<Layout>>>;

/// Returns the path of a subscription's node.
pub fn subscription_path(topic: &TopicName, subscription: &str) -> String {
    format!("{}/subscriptions/{}", metadata_path(topic), encode_form(subscription))
}

impl ScalableTopics {
    /// Returns the layout, or `None` if there is no such scalable topic. It waits for a creation that is in progress.
    pub async fn layout(&self, topic: &TopicName) -> Result<Option<Arc<Layout>>, BrokerError> {
        let Some(topic) = topic.scalable_topic() else { return Ok(None) };
        let path = metadata_path(&topic);
        let found = decode(&path, self.storage.metadata.get_from_view(&path).await)?;
        let Some((layout, _)) = found.filter(|(layout, _)| !layout.deleted) else { return Ok(None) };
        self.check_enabled()?;
        Ok(Some(Arc::new(match layout.pending {
            Some(Change::Create) => Box::pin(self.settled_layout(&topic)).await?,
            _ => layout,
        })))
    }

    /// Like [`Self::layout`], but fails with `TopicNotFound` if there is none.
    pub async fn existing_layout(&self, topic: &TopicName) -> Result<Arc<Layout>, BrokerError> {
        self.layout(topic).await?.ok_or_else(|| not_found(topic))
    }

    /// Follows a topic's layout. Meanwhile this broker sees to it that an interrupted change is finished.
    pub async fn watch_layout(self: &Arc<Self>, topic: &TopicName) -> Result<LayoutWatch, BrokerError> {
        let (current, topic) = (self.layout(topic).await?, topic.scalable_topic().unwrap_or_else(|| topic.clone()));
        let mut receiver = {
            let mut watched = self.watched.lock();
            let follower = watched.entry(topic.clone()).or_insert_with(|| {
                let (scalable, sender) = (self.clone(), watch::Sender::new(current.clone()));
                let listed = sender.clone();
                self.shards.spawn(TaskKind::Critical("layout watch"), move || scalable.follow_layout(topic, sender));
                listed
            });
            follower.subscribe()
        };
        // An older follower may be behind this read. It never catches up if the topic has been deleted since.
        let epoch = |layout: &Option<Arc<Layout>>| layout.as_ref().map(|layout| layout.epoch);
        let is_current =
            |seen: &Option<Arc<Layout>>| seen.is_some() == current.is_some() && epoch(seen) >= epoch(&current);
        drop(timeout(4 * RECHECK_INTERVAL, receiver.wait_for(is_current)).await);
        Ok(receiver)
    }

    /// Lists the scalable topics that have all these properties, sorted.
    pub async fn list(
        &self,
        namespace: &NamespaceName,
        properties: &[(String, String)],
    ) -> Result<Vec<TopicName>, BrokerError> {
        let mut topics = Vec::new();
        for topic in self.tenancy.scalable_names(namespace).await? {
            if let Some((layout, _)) = self.stored_layout(&topic).await?
                && !layout.deleted
                && properties.iter().all(|(key, value)| layout.properties.get(key) == Some(value))
            {
                topics.push(topic);
            }
        }
        topics.sort_unstable();
        Ok(topics)
    }

    /// Returns the layout once no change is in progress.
    pub(super) async fn settled_layout(&self, topic: &TopicName) -> Result<Layout, BrokerError> {
        let mut events = self.storage.metadata.watch(&metadata_path(topic));
        let settled = async {
            loop {
                let (layout, _) = self.live_layout(topic).await?;
                if layout.pending.is_none() {
                    return Ok::<_, BrokerError>(layout);
                }
                self.resume_change(topic).await?;
                let _ = timeout(RECHECK_INTERVAL, next_change(&mut events, topic)).await;
            }
        };
        let unfinished = || not_ready(format!("the segments of {topic} are still being created or sealed: try again"));
        timeout(CHANGE_TIMEOUT, settled).await.map_err(|_| unfinished())?
    }

    /// Returns the layout with the version of its node, also of a topic that is being deleted.
    pub(super) async fn stored_layout(&self, topic: &TopicName) -> Result<Option<(Layout, Revision)>, BrokerError> {
        let Some(topic) = topic.scalable_topic() else { return Ok(None) };
        let path = metadata_path(&topic);
        decode(&path, self.storage.metadata.get(&path).await)
    }

    pub(super) async fn live_layout(&self, topic: &TopicName) -> Result<(Layout, Revision), BrokerError> {
        self.stored_layout(topic).await?.filter(|(layout, _)| !layout.deleted).ok_or_else(|| not_found(topic))
    }

    /// Returns the new revision, or `None` if the node is not as expected.
    pub(super) async fn write_layout(
        &self,
        topic: &TopicName,
        layout: &Layout,
        expected: Expected,
    ) -> Result<Option<Revision>, BrokerError> {
        let path = metadata_path(topic);
        match self.storage.metadata.put(&path, layout.to_json().to_string().into(), expected).await {
            Ok(stat) => Ok(Some(stat.revision())),
            Err(error) if error.is_bad_version() => Ok(None),
            Err(error) => Err(metadata_error(&path, error)),
        }
    }

    /// Also finds a topic whose deletion was interrupted. Fails with `TopicNotFound`.
    pub async fn find_topic(&self, topic: &TopicName) -> Result<Found<Scalable>, BrokerError> {
        self.find().scalable(topic).await?.ok_or_else(|| not_found(topic))
    }

    pub(super) fn find(&self) -> Finder {
        Finder::new(&self.storage.metadata, &self.catalog)
    }

    pub(super) fn check_enabled(&self) -> Result<(), BrokerError> {
        let off = || BrokerError::new(BrokerErrorKind::NotAllowed, "scalable topics need scalableTopicsEnabled=true");
        self.config.scalable.enabled.then_some(()).ok_or_else(off)
    }

    /// Runs for as long as the watch has receivers.
    async fn follow_layout(self: Arc<Self>, topic: TopicName, sender: LayoutSender) {
        let (mut events, mut is_new_controller) = (self.storage.metadata.watch(&metadata_path(&topic)), false);
        loop {
            let mut is_settled = false;
            if let Ok(stored) = self.stored_layout(&topic).await {
                let mut layout = stored.map(|(layout, _)| layout).filter(|layout| !layout.deleted);
                let pending = layout.as_mut().and_then(|layout| layout.pending.take());
                let layout = layout.filter(|_| pending != Some(Change::Create)).map(Arc::new);
                if std::mem::take(&mut is_new_controller) || *sender.borrow() != layout {
                    sender.send_replace(layout);
                }
                is_settled = pending.is_none();
            }
            // All branches are cancel-safe, and lead to a new read.
            runtime::select! {
                is_controller = next_change(&mut events, &topic) => is_new_controller |= is_controller,
                () = sleep(RECHECK_INTERVAL), if !is_settled => {
                    Box::pin(self.depose_if_ended(&topic)).await;
                    drop(Box::pin(self.resume_change(&topic)).await);
                }
                () = sender.closed() => {
                    let mut watched = self.watched.lock();
                    if sender.is_closed() {
                        watched.remove(&topic);
                        return;
                    }
                }
            }
        }
    }
}

pub(super) fn not_found(topic: &TopicName) -> BrokerError {
    BrokerError::new(BrokerErrorKind::TopicNotFound, format!("Scalable topic not found: {topic}"))
}

/// Waits until the layout or the controller may have changed, and returns whether it may be the controller.
async fn next_change(events: &mut Watch, topic: &TopicName) -> bool {
    let root = metadata_path(topic);
    while let Some(event) = events.next().await {
        match event.path().map(|path| path.strip_prefix(&root)) {
            Some(Some("")) => return false,
            Some(Some("/controller")) | None => return true,
            Some(_) => {}
        }
    }
    std::future::pending().await
}

fn decode(path: &str, read: Result<Option<Node>, MetadataError>) -> Result<Option<(Layout, Revision)>, BrokerError> {
    // A late write below a deleted topic creates its node again, without a value.
    let node = read.map_err(|error| metadata_error(path, error))?.filter(|node| !node.value.is_empty());
    let Some(node) = node else { return Ok(None) };
    let unreadable = |why| BrokerError::new(BrokerErrorKind::Metadata, format!("cannot parse layout `{path}`: {why}"));
    Ok(Some((Layout::decode(&node.value).map_err(unreadable)?, node.stat.revision())))
}
