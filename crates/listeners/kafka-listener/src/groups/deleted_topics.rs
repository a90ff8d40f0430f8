//! Deletes the offsets of deleted topics. This need not be prompt, because such an offset is never answered.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::time::Duration;

use broker::api::TopicName;
use broker::log_rules::RECORDS;
use kafka_groups::{Request, TopicId};
use metadata::Event;
use uuid::Uuid;

use super::machine::{self, Tenure};
use crate::Shared;

/// The pause before a check, in which deletions end and accumulate.
const DELAY: Duration = Duration::from_secs(1);

/// Checks all topics of a coordinator's offsets, and from then on those whose records are deleted.
pub(super) async fn follow(shared: &Shared, tenure: &Tenure) -> Infallible {
    let mut watch = shared.store.watch(RECORDS);
    // `None` stands for all topics.
    let mut suspects: Option<BTreeSet<TopicId>> = None;
    loop {
        while suspects.as_ref().is_some_and(BTreeSet::is_empty) {
            let Some(event) = watch.next().await else { std::future::pending().await };
            note(&event, &mut suspects);
        }
        tokio::time::sleep(DELAY).await;
        while let Some(event) = watch.try_next() {
            note(&event, &mut suspects);
        }
        suspects = Some(check(shared, tenure, suspects).await);
    }
}

fn note(event: &Event, suspects: &mut Option<BTreeSet<TopicId>>) {
    match (event, suspects.as_mut()) {
        (Event::Resync, _) => *suspects = None,
        (Event::Deleted { path }, Some(ids)) => {
            ids.extend(path.rsplit('/').next().and_then(|id| Some(id.parse::<Uuid>().ok()?.as_u128())));
        }
        _ => {}
    }
}

/// Returns the topics that must be checked again.
async fn check(shared: &Shared, tenure: &Tenure, suspects: Option<BTreeSet<TopicId>>) -> BTreeSet<TopicId> {
    let topics = machine::inspect(tenure, |all| all.topics().map(|(name, id)| (id, name.to_owned())).collect()).await;
    let mut topics: BTreeMap<TopicId, String> = topics.unwrap_or_default();
    // Kafka-on-Pulsar stores no ids.
    topics.retain(|id, _| *id != 0 && suspects.as_ref().is_none_or(|ids| ids.contains(id)));
    let (mut deleted, mut undecided) = (BTreeSet::new(), BTreeSet::new());
    for (id, name) in topics {
        let Ok(name) = TopicName::parse(&name) else { continue };
        match shared.is_deleted(&name, Uuid::from_u128(id)).await {
            Ok(Some(true)) => _ = deleted.insert(id),
            Ok(Some(false)) => {}
            Ok(None) | Err(_) => _ = undecided.insert(id),
        }
    }
    if !deleted.is_empty() {
        // This fails only if the coordinator has ended, and its successor checks all topics.
        let _ = machine::ask(tenure, Request::DeleteTopics(deleted)).await;
    }
    undecided
}
