//! The etcd watch, which delivers every change in revision order and resumes after a broken connection.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use metadata::backend::Watchers;
use metadata::{Event, parent_of};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use tonic::Status;

use super::wire::Etcd;
use super::wire::proto::event::Type;
use super::wire::proto::{Event as Change, WatchResponse};
use crate::remote::BACKOFF;

/// After an attempt that lasted this long, the next one is started without the delay of earlier failures.
const WORKING_AFTER: Duration = Duration::from_secs(5);

/// The maximum number of changes of one revision that are kept until its last fragment arrives. Only the deletion of a
/// large subtree has more, and it is reported as [`Event::Resync`].
const MAX_HELD_CHANGES: usize = 100_000;

/// How far a watch has come, for those who wait for it.
#[derive(Default)]
pub(super) struct Delivery {
    /// The last revision that has been published completely.
    revision: watch::Sender<i64>,
    is_awaited: Notify,
}

impl Delivery {
    /// Returns when the watch has published this revision. A watch that has failed is started again at once.
    pub(super) async fn until(&self, revision: i64) {
        self.is_awaited.notify_waiters();
        // The sender lives as long as `self`.
        let _ = self.revision.subscribe().wait_for(|published| *published >= revision).await;
    }
}

/// Background task that publishes the changes at and below `prefix` until it is aborted. `next` is the first revision
/// to receive.
pub(super) async fn follow(
    etcd: Etcd,
    prefix: String,
    watchers: Arc<Watchers>,
    mut next: i64,
    delivery: Arc<Delivery>,
) {
    let mut backoff = BACKOFF;
    delivery.revision.send_replace(next - 1);
    loop {
        let (began, mut progress) = (Instant::now(), Progress { next, held: Vec::new() });
        let stream = follow_stream(&etcd, &prefix, &watchers, &mut progress, &delivery);
        if let Err(error) = etcd.members.until_left(stream).await {
            tracing::debug!(prefix, %error, "the etcd watch failed and is started again");
        }
        if progress.next > next || began.elapsed() >= WORKING_AFTER {
            backoff = BACKOFF;
        }
        next = progress.next;
        // Either branch only ends the pause.
        runtime::select! {
            () = backoff.wait() => {}
            () = delivery.is_awaited.notified() => {}
        }
    }
}

/// Starts one stream and publishes its changes until it ends.
async fn follow_stream(
    etcd: &Etcd,
    prefix: &str,
    watchers: &Watchers,
    progress: &mut Progress,
    delivery: &Delivery,
) -> Result<(), Status> {
    // Before 3.4.34 and 3.5.16, a compaction drops the deletions of its own revision, and a watch that starts there is not
    // told. One that starts a revision earlier is.
    let mut responses = etcd.watch(prefix, (progress.next - 1).max(1)).await?;
    while let Some(response) = responses.message().await? {
        let flow = progress.on_response(response, watchers);
        delivery.revision.send_replace(progress.next - 1);
        if flow.is_break() {
            break;
        }
    }
    Ok(())
}

/// How far one stream has come.
struct Progress {
    /// The first revision that has not been published completely. The next stream starts there.
    next: i64,
    /// The changes of a revision that may continue in the next fragment.
    held: Vec<Change>,
}

impl Progress {
    /// Publishes the revisions that `response` completes. Breaks if the stream must be started again.
    fn on_response(&mut self, response: WatchResponse, watchers: &Watchers) -> ControlFlow<()> {
        if response.canceled {
            if response.compact_revision > 0 {
                // etcd has compacted the earlier revisions, including changes that this watch missed.
                self.next = (response.compact_revision + 1).max(self.next);
                watchers.publish(&[Event::Resync]);
            }
            return ControlFlow::Break(());
        }
        // A response without events is a progress notification: all changes up to its revision have been delivered.
        if response.events.is_empty() && !response.created && self.held.is_empty() {
            self.next = self.next.max(response.header.map_or(0, |header| header.revision) + 1);
        }
        self.held.extend(response.events.into_iter().filter(|change| revision(change) >= self.next));
        let unfinished = self.held.last().map(revision).filter(|_| response.fragment);
        let complete = self.held.partition_point(|change| Some(revision(change)) != unfinished);
        for together in self.held[..complete].chunk_by(|one, other| revision(one) == revision(other)) {
            watchers.publish_at(revision(&together[0]), &translate(together));
            self.next = revision(&together[0]) + 1;
        }
        self.held = self.held.split_off(complete);
        if self.held.len() > MAX_HELD_CHANGES {
            self.next = revision(&self.held[0]) + 1;
            watchers.publish(&[Event::Resync]);
            return ControlFlow::Break(());
        }
        ControlFlow::Continue(())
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

#[cfg(test)]
mod tests {
    use super::super::wire::proto::KeyValue;
    use super::*;

    fn deletions(changes: &[(i64, &'static str)], fragment: bool) -> WatchResponse {
        let deletion = |(mod_revision, key): &(i64, &'static str)| Change {
            r#type: Type::Delete.into(),
            kv: Some(KeyValue { key: (*key).into(), mod_revision: *mod_revision, ..KeyValue::default() }),
        };
        WatchResponse { events: changes.iter().map(deletion).collect(), fragment, ..WatchResponse::default() }
    }

    #[test]
    fn a_revision_that_spans_fragments_is_published_whole() {
        let (watchers, mut progress) = (Watchers::default(), Progress { next: 1, held: Vec::new() });
        let mut watch = watchers.watch("/");
        let mut check = |response, expected: &[&str], next| {
            assert!(progress.on_response(response, &watchers).is_continue());
            let events: Vec<_> = std::iter::from_fn(|| watch.try_next()).collect();
            let deleted = events.iter().filter(|event| matches!(event, Event::Deleted { .. })).filter_map(Event::path);
            assert_eq!((&deleted.collect::<Vec<_>>()[..], progress.next), (expected, next));
        };
        check(deletions(&[(4, "/x"), (5, "/a")], true), &["/x"], 5);
        check(deletions(&[(5, "/a/b")], true), &[], 5);
        check(deletions(&[(5, "/a/c"), (6, "/y")], false), &["/a/c", "/a/b", "/a", "/y"], 7);

        let huge = deletions(&vec![(9, "/z"); MAX_HELD_CHANGES + 1], true);
        assert!(progress.on_response(huge, &watchers).is_break());
        assert_eq!((watch.try_next(), progress.next), (Some(Event::Resync), 10));
    }
}
