//! The topics on which a share group has a subscription, as the group's node lists them.
//!
//! With this list, admin clients find a group whose members have left before its coordinator started. It has topic ids,
//! so a later topic of the same name does not belong to the group.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use broker::api::Feature;
use tracing::debug;
use uuid::Uuid;

use super::MAX_TOPICS;
use crate::group_nodes::GroupNode;
use crate::{Code, Cx, Refusal, Topic};

/// A new group looks for deleted topics in this many others, so that the nodes of abandoned groups do not accumulate.
const SWEPT_GROUPS: usize = 8;

/// Returns the listed topics that exist, and removes the others from the list.
pub(super) async fn read(cx: &Cx, group: &str) -> Result<Vec<Arc<Topic>>, Refusal> {
    let mut topics = Vec::new();
    let mut deleted = BTreeSet::new();
    for id in cx.group_node(group).await?.share_topics.iter().filter_map(|id| Uuid::parse_str(id).ok()) {
        match cx.shared.topic_by_id(id).await {
            Ok(topic) => topics.push(topic),
            Err(refusal) if refusal.code == Code::UnknownTopicId => _ = deleted.insert(id),
            Err(refusal) => return Err(refusal),
        }
    }
    if let Err(refusal) = remove(cx, group, &deleted).await {
        debug!(group, error = refusal.message, "cannot remove deleted topics from a Kafka share group");
    }
    Ok(topics)
}

/// Adds a topic on which the group has a subscription.
pub(super) async fn add(cx: &Cx, group: &str, topic: &Topic) -> Result<(), Refusal> {
    let id = topic.id.to_string();
    let listed = cx.group_node(group).await?.share_topics;
    let is_allowed = cx.broker().cluster_version().allows(Feature::KafkaShareGroupNodes);
    if !is_allowed || listed.contains(&id) || listed.len() >= MAX_TOPICS {
        return Ok(());
    }
    // The partitions of a new group come here at the same time, and only one of them sweeps.
    let is_first = AtomicBool::new(false);
    let add = |node: &mut GroupNode| {
        is_first.store(node.share_topics.is_empty(), Relaxed);
        node.share_topics.insert(id.clone());
        Ok(())
    };
    cx.change_group_node(group, add).await?;
    if is_first.into_inner() {
        let (earlier, later): (Vec<_>, Vec<_>) =
            cx.groups_with_nodes().await?.into_iter().partition(|other| other.as_str() <= group);
        for other in later.into_iter().chain(earlier).take(SWEPT_GROUPS) {
            // The next new group tries again.
            let _ = read(cx, &other).await;
        }
    }
    Ok(())
}

pub(super) async fn remove(cx: &Cx, group: &str, topics: &BTreeSet<Uuid>) -> Result<(), Refusal> {
    if topics.is_empty() {
        return Ok(());
    }
    let remove = |node: &mut GroupNode| {
        node.share_topics.retain(|id| !Uuid::parse_str(id).is_ok_and(|id| topics.contains(&id)));
        Ok(())
    };
    cx.change_group_node(group, remove).await
}
