//! The etcd watch, which delivers every change in revision order and resumes after a broken connection.

use std::sync::Arc;

use tonic::Streaming;

use super::session::EtcdSession;
use super::wire::proto::event::Type;
use super::wire::proto::{Event as Change, WatchResponse};
use crate::remote::Backoff;
use crate::{Event, parent_of};

/// Background task that runs the watch for the lifetime of the store. `next` is the first revision to receive.
pub(super) async fn follow(session: Arc<EtcdSession>, mut next: i64) {
    let mut backoff = Backoff::new();
    loop {
        match session.etcd.watch(next).await {
            Ok(changes) => {
                let began = next;
                publish_changes(&session, changes, &mut next).await;
                if next > began {
                    backoff = Backoff::new();
                }
            }
            Err(error) => tracing::debug!(%error, "cannot start the etcd watch"),
        }
        backoff.wait().await;
    }
}

/// Publishes events until the stream ends, and advances `next` past the last published revision.
async fn publish_changes(session: &EtcdSession, mut changes: Streaming<WatchResponse>, next: &mut i64) {
    while let Ok(Some(response)) = changes.message().await {
        let store_revision = response.header.map_or(0, |header| header.revision);
        if response.canceled {
            if response.compact_revision > 0 {
                // etcd has compacted the earlier revisions, including changes that this watch missed.
                *next = response.compact_revision.max(*next);
                session.watchers.publish(&[Event::Resync]);
            }
            return;
        }
        let mut rest = response.events.as_slice();
        while let Some(first) = rest.first() {
            let revision = revision(first);
            let (together, later) =
                rest.split_at(rest.iter().take_while(|one| self::revision(one) == revision).count());
            session.watchers.publish_at(revision, &translate(together));
            *next = revision + 1;
            rest = later;
        }
        // A response without events is a progress notification: all changes up to its revision have been delivered.
        if response.events.is_empty() && !response.created {
            *next = (*next).max(store_revision + 1);
        }
    }
}

fn revision(change: &Change) -> i64 {
    change.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}

/// Converts the changes of one transaction to events. etcd lists deletions in key order, so they are reversed to put
/// children before their parents.
fn translate(changes: &[Change]) -> Vec<Event> {
    let (removals, writes): (Vec<&Change>, Vec<&Change>) =
        changes.iter().partition(|change| change.r#type() == Type::Delete);
    let mut events = Vec::new();
    for change in removals.into_iter().rev().chain(writes) {
        let Some(kv) = &change.kv else { continue };
        // Other programs may use arbitrary bytes as keys. Such keys are not nodes of this store.
        let Ok(path) = std::str::from_utf8(&kv.key) else { continue };
        let event = match change.r#type() {
            Type::Put if kv.version == 1 => Event::Created { path: path.into() },
            Type::Put => {
                events.push(Event::Modified { path: path.into() });
                continue;
            }
            Type::Delete => Event::Deleted { path: path.into() },
        };
        events.push(event);
        if let Some(parent) = parent_of(path) {
            events.push(Event::ChildrenChanged { path: parent.into() });
        }
    }
    events
}
