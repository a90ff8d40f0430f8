//! The watch: every change of the store, in order of revision, also across broken connections.

use std::sync::Arc;

use tonic::Streaming;

use super::session::Keeper;
use super::wire::proto::event::Type;
use super::wire::proto::{Event as Change, WatchResponse};
use crate::remote::Backoff;
use crate::{Event, parent_of};

/// The task that lives as long as the store. `next` is the first revision to hear of.
pub(super) async fn follow(keeper: Arc<Keeper>, mut next: i64) {
    let mut backoff = Backoff::new();
    loop {
        match keeper.etcd.watch(next).await {
            Ok(changes) => {
                let began = next;
                take(&keeper, changes, &mut next).await;
                if next > began {
                    backoff = Backoff::new();
                }
            }
            Err(error) => tracing::debug!(%error, "no watch on etcd"),
        }
        backoff.wait().await;
    }
}

/// Publishes until the stream ends, and moves `next` past what was published.
async fn take(keeper: &Keeper, mut changes: Streaming<WatchResponse>, next: &mut i64) {
    while let Ok(Some(response)) = changes.message().await {
        let now = response.header.map_or(0, |header| header.revision);
        if response.canceled {
            if response.compact_revision > 0 {
                // What lies before is forgotten, and with it the changes that we missed.
                *next = response.compact_revision.max(*next);
                keeper.watchers.publish(&[Event::Resync]);
            }
            return;
        }
        let mut rest = response.events.as_slice();
        while let Some(first) = rest.first() {
            let revision = revision(first);
            let (together, later) =
                rest.split_at(rest.iter().take_while(|one| self::revision(one) == revision).count());
            keeper.watchers.publish_at(revision, &translate(together));
            *next = revision + 1;
            rest = later;
        }
        // Nothing to tell: a sign that all up to here has been told.
        if response.events.is_empty() && !response.created {
            *next = (*next).max(now + 1);
        }
    }
}

fn revision(change: &Change) -> i64 {
    change.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}

/// The changes of one transaction. etcd tells removals by name; children go before their parents here.
fn translate(changes: &[Change]) -> Vec<Event> {
    let (removals, writes): (Vec<&Change>, Vec<&Change>) =
        changes.iter().partition(|change| change.r#type() == Type::Delete);
    let mut events = Vec::new();
    for change in removals.into_iter().rev().chain(writes) {
        let Some(kv) = &change.kv else { continue };
        // Other programs' keys may be anything; they are none of our nodes.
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
