//! The etcd watch, which delivers the changes of each subtree in revision order and resumes after a broken connection.
//!
//! One stream has a range for each subtree. A range without changes says nothing, so whoever waits for a revision makes
//! the stream ask for its *progress*. Old servers answer that before they have sent all events, and etcd's gRPC proxy does not
//! answer. There, a stream that is waited for has one range with the whole tree instead, whose events show how far it has come.

use std::ops::{ControlFlow, Range};
use std::sync::Arc;
use std::time::Duration;

use metadata::backend::Watchers;
use metadata::backend::path::is_covered;
use metadata::{Event, parent_of};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until, timeout};
use tonic::Status;

use super::wire::proto::event::Type;
use super::wire::proto::watch_request::RequestUnion;
use super::wire::proto::{Empty, Event as Change, WatchCreateRequest, WatchRequest, WatchResponse};
use super::wire::{Etcd, Failure, below, key};
use crate::remote::BACKOFF;

/// After an attempt that lasted this long, the next one is started without the delay of earlier failures.
const WORKING_AFTER: Duration = Duration::from_secs(5);

/// The maximum number of changes of one revision that are kept until its last fragment arrives. Only the deletion of a
/// large subtree has more, and it is reported as [`Event::Resync`].
const MAX_HELD_CHANGES: usize = 100_000;

/// A server ignores a request for progress while a range is behind, so it is repeated after this time.
const ASK_AGAIN_AFTER: Duration = Duration::from_millis(50);

/// The id of the first subtree's range. A proxy gives itself away by choosing its own ids, which count from 0.
const FIRST_RANGE: i64 = 1 << 32;

/// The id in a response that concerns all ranges of its stream.
const ALL_RANGES: i64 = -1;

/// How far a watch has come, for those who wait for it.
#[derive(Default)]
pub(super) struct Delivery {
    /// The last revision that has been published completely.
    revision: watch::Sender<i64>,
    /// The highest revision that anybody has waited for.
    awaited: watch::Sender<i64>,
}

impl Delivery {
    /// Returns when the watch has published this revision. A watch that has failed is started again at once.
    pub(super) async fn until(&self, revision: i64) {
        self.awaited.send_modify(|awaited| *awaited = revision.max(*awaited));
        // The sender lives as long as `self`.
        let _ = self.revision.subscribe().wait_for(|published| *published >= revision).await;
    }
}

/// Background task that publishes the changes at and below `roots` until it is aborted. `next` is the first revision
/// to receive.
pub(super) async fn follow(
    etcd: Etcd,
    roots: Vec<String>,
    watchers: Arc<Watchers>,
    next: i64,
    delivery: Option<Arc<Delivery>>,
) {
    let is_awaited = delivery.is_some();
    let delivery = delivery.unwrap_or_default();
    let mut progress = Progress::new(roots, next);
    let mut backoff = BACKOFF;
    delivery.revision.send_replace(progress.published());
    loop {
        let began = Instant::now();
        let before = progress.published();
        let stream = async {
            progress.ranges = match progress.ranges {
                _ if !is_awaited => Ranges::OneSubtree,
                Ranges::Proxied => Ranges::Proxied,
                _ if can_ask_for_progress(&etcd).await? => Ranges::EachSubtree,
                _ => Ranges::WholeTree,
            };
            follow_stream(&etcd, &watchers, &mut progress, &delivery).await
        };
        if let Err(error) = etcd.members.until_left(stream).await {
            tracing::debug!(%error, "an etcd watch failed and is started again");
        }
        progress.held = Vec::new();
        if progress.published() > before || began.elapsed() >= WORKING_AFTER {
            backoff = BACKOFF;
        }
        let mut awaited = delivery.awaited.subscribe();
        // Either branch only ends the pause.
        runtime::select! {
            () = backoff.wait() => {}
            _ = awaited.changed() => {}
        }
    }
}

/// Whether the server reports progress only after the events that come before it.
async fn can_ask_for_progress(etcd: &Etcd) -> Result<bool, Status> {
    match timeout(WORKING_AFTER, etcd.status()).await {
        Ok(Ok(status)) => Ok(reports_progress_in_order(&status.version)),
        // Some releases tell their status only to root.
        Ok(Err(status)) if Failure::of(&status) == Failure::Refused => Ok(false),
        Ok(Err(status)) => Err(status),
        Err(_) => Err(Status::deadline_exceeded("no answer")),
    }
}

fn reports_progress_in_order(version: &str) -> bool {
    matches!(super::wire::release(version), Some((3, 4, 31..) | (3, 5, 13..) | (3, 6.., _) | (4.., _, _)))
}

/// Starts one stream and publishes its changes until it ends.
async fn follow_stream(
    etcd: &Etcd,
    watchers: &Watchers,
    progress: &mut Progress,
    delivery: &Delivery,
) -> Result<(), Status> {
    let can_ask = progress.ranges == Ranges::EachSubtree;
    let ranges = progress.requests();
    let mut uncreated = ranges.len();
    let (requests, receiver) = mpsc::channel(ranges.len() + 1);
    // There is room for all ranges, and a request for progress that does not fit has another one before it.
    let send = |request| drop(requests.try_send(WatchRequest { request_union: Some(request) }));
    ranges.into_iter().map(RequestUnion::CreateRequest).for_each(send);
    let mut responses = etcd.watch(receiver).await?;
    let mut awaited = delivery.awaited.subscribe();
    let mut ask_at = Instant::now();
    loop {
        // An answer covers only the ranges that exist.
        let should_ask = can_ask && uncreated == 0 && *awaited.borrow_and_update() > progress.published();
        if should_ask && ask_at <= Instant::now() {
            send(RequestUnion::ProgressRequest(Empty {}));
            ask_at = Instant::now() + ASK_AGAIN_AFTER;
        }
        // All branches are cancel-safe. A response may make a request unnecessary.
        let response = runtime::select! {
            biased;
            response = responses.message() => response?,
            _ = awaited.changed(), if can_ask => {
                ask_at = Instant::now();
                continue;
            }
            () = sleep_until(ask_at), if should_ask => continue,
        };
        let Some(response) = response else { return Ok(()) };
        uncreated = uncreated.saturating_sub(response.created.into());
        let flow = progress.on_response(response, watchers);
        delivery.revision.send_replace(progress.published());
        if flow.is_break() {
            return Ok(());
        }
    }
}

/// How far the subtrees have come.
struct Progress {
    subtrees: Vec<Subtree>,
    ranges: Ranges,
    /// The changes of a revision that may continue in the next fragment. No other response comes between two fragments.
    held: Vec<Change>,
}

/// What the present stream watches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Ranges {
    EachSubtree,
    /// The only subtree, for which nobody waits.
    OneSubtree,
    WholeTree,
    /// The whole tree, also in later streams.
    Proxied,
}

struct Subtree {
    root: String,
    /// The first revision that has not been published completely. The next stream starts there.
    next: i64,
}

impl Progress {
    fn new(roots: Vec<String>, next: i64) -> Progress {
        let subtrees = Vec::from_iter(roots.into_iter().map(|root| Subtree { root, next }));
        Progress { subtrees, ranges: Ranges::EachSubtree, held: Vec::new() }
    }

    /// Returns the last revision that has been published for all subtrees.
    fn published(&self) -> i64 {
        self.subtrees.iter().map(|subtree| subtree.next - 1).min().unwrap_or_default()
    }

    fn requests(&self) -> Vec<WatchCreateRequest> {
        match self.ranges {
            Ranges::EachSubtree | Ranges::OneSubtree => {
                Vec::from_iter(self.subtrees.iter().zip(FIRST_RANGE..).map(|(one, id)| range(id, &one.root, one.next)))
            }
            Ranges::WholeTree | Ranges::Proxied => vec![range(FIRST_RANGE, "/", self.published() + 1)],
        }
    }

    /// Returns the indexes of the subtrees that a response is about, unless its id is unknown.
    fn served_by(&self, watch_id: i64) -> Option<Range<usize>> {
        if self.ranges != Ranges::EachSubtree || watch_id == ALL_RANGES {
            return Some(0..self.subtrees.len());
        }
        let index = usize::try_from(watch_id.checked_sub(FIRST_RANGE)?).ok()?;
        (index < self.subtrees.len()).then_some(index..index + 1)
    }

    /// Publishes the revisions that `response` completes. Breaks if the stream must be started again.
    fn on_response(&mut self, response: WatchResponse, watchers: &Watchers) -> ControlFlow<()> {
        if response.canceled {
            if response.compact_revision > 0 {
                // etcd has compacted the earlier revisions, including changes that this watch missed.
                advance(&mut self.subtrees, response.compact_revision);
                watchers.publish(&[Event::Resync]);
            }
            return ControlFlow::Break(());
        }
        let Some(served) = self.served_by(response.watch_id) else {
            self.ranges = Ranges::Proxied;
            return ControlFlow::Break(());
        };
        let subtrees = &mut self.subtrees[served];
        // A response without events is a progress notification: all changes up to its revision have been delivered.
        if response.events.is_empty() && !response.created && self.held.is_empty() {
            advance(subtrees, response.header.map_or(0, |header| header.revision));
        }
        self.held.extend(response.events);
        let unfinished = self.held.last().map(revision).filter(|_| response.fragment);
        let complete = self.held.partition_point(|change| Some(revision(change)) != unfinished);
        for together in self.held[..complete].chunk_by(|one, other| revision(one) == revision(other)) {
            let new = together.iter().filter(|change| subtrees.iter().any(|subtree| subtree.lacks(change)));
            watchers.publish_at(revision(&together[0]), &translate(new));
            advance(subtrees, revision(&together[0]));
        }
        self.held = self.held.split_off(complete);
        if self.held.len() > MAX_HELD_CHANGES {
            advance(subtrees, revision(&self.held[0]));
            watchers.publish(&[Event::Resync]);
            return ControlFlow::Break(());
        }
        ControlFlow::Continue(())
    }
}

impl Subtree {
    /// The range of a root also has siblings such as `root-2`, which sort between it and its children.
    fn lacks(&self, change: &Change) -> bool {
        let path = change.kv.as_ref().and_then(|kv| str::from_utf8(&kv.key).ok());
        revision(change) >= self.next && path.is_some_and(|path| is_covered(path, &self.root))
    }
}

fn advance(subtrees: &mut [Subtree], published: i64) {
    subtrees.iter_mut().for_each(|subtree| subtree.next = subtree.next.max(published + 1));
}

fn range(watch_id: i64, root: &str, next: i64) -> WatchCreateRequest {
    WatchCreateRequest {
        watch_id,
        key: key(root),
        range_end: below(root).1,
        // Before 3.4.34 and 3.5.16, a compaction drops the deletions of its own revision, and a watch that starts there is
        // not told. One that starts a revision earlier is.
        start_revision: (next - 1).max(1),
        progress_notify: true,
        // Otherwise a watch that is behind gets up to 1000 revisions with their values in one response.
        fragment: true,
    }
}

fn revision(change: &Change) -> i64 {
    change.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}

/// Converts the changes of one transaction to events. etcd lists deletions in key order, so they are reversed to put
/// children before their parents.
fn translate<'a>(changes: impl Iterator<Item = &'a Change>) -> Vec<Event> {
    let (removals, writes): (Vec<&Change>, Vec<&Change>) = changes.partition(|change| change.r#type() == Type::Delete);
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
    use super::super::wire::proto::{KeyValue, ResponseHeader};
    use super::*;

    fn deletions(changes: &[(i64, &'static str)], fragment: bool) -> WatchResponse {
        let deletion = |(mod_revision, key): &(i64, &'static str)| Change {
            r#type: Type::Delete.into(),
            kv: Some(KeyValue { key: (*key).into(), mod_revision: *mod_revision, ..KeyValue::default() }),
        };
        WatchResponse {
            watch_id: FIRST_RANGE,
            events: changes.iter().map(deletion).collect(),
            fragment,
            ..WatchResponse::default()
        }
    }

    #[test]
    fn a_revision_that_spans_fragments_is_published_whole() {
        let (watchers, mut progress) = (Watchers::default(), Progress::new(vec!["/".into()], 1));
        let mut watch = watchers.watch("/");
        let mut check = |response, expected: &[&str], next| {
            assert!(progress.on_response(response, &watchers).is_continue());
            let events: Vec<_> = std::iter::from_fn(|| watch.try_next()).collect();
            let deleted = events.iter().filter(|event| matches!(event, Event::Deleted { .. })).filter_map(Event::path);
            assert_eq!((&deleted.collect::<Vec<_>>()[..], progress.published() + 1), (expected, next));
        };
        check(deletions(&[(4, "/x"), (5, "/a")], true), &["/x"], 5);
        check(deletions(&[(5, "/a/b")], true), &[], 5);
        check(deletions(&[(5, "/a/c"), (6, "/y")], false), &["/a/c", "/a/b", "/a", "/y"], 7);

        let huge = deletions(&vec![(9, "/z"); MAX_HELD_CHANGES + 1], true);
        assert!(progress.on_response(huge, &watchers).is_break());
        assert_eq!((watch.try_next(), progress.published()), (Some(Event::Resync), 9));
    }

    #[test]
    fn each_change_is_published_once_and_the_slowest_subtree_counts() {
        let watchers = Watchers::default();
        let mut watch = watchers.watch("/");
        let mut progress = Progress::new(vec!["/a".into(), "/a-2".into()], 1);
        let mut check = |ranges, watch_id, changes: &[_], expected: &[&str], published| {
            progress.ranges = ranges;
            let header = Some(ResponseHeader { revision: 9 });
            let response = WatchResponse { watch_id, header, ..deletions(changes, false) };
            assert!(progress.on_response(response, &watchers).is_continue());
            let events = Vec::from_iter(std::iter::from_fn(|| watch.try_next()));
            let deleted = events.iter().filter(|event| matches!(event, Event::Deleted { .. })).filter_map(Event::path);
            assert_eq!((&Vec::from_iter(deleted)[..], progress.published()), (expected, published));
        };
        check(Ranges::EachSubtree, FIRST_RANGE, &[(2, "/a-2/x"), (4, "/a/x")], &["/a/x"], 0);
        check(Ranges::EachSubtree, FIRST_RANGE + 1, &[(2, "/a-2/x")], &["/a-2/x"], 2);
        // The stream is started again on an old server, and then on a new one.
        let again = [(2, "/a-2/x"), (3, "/a-2/y"), (4, "/a/x"), (5, "/b")];
        check(Ranges::WholeTree, FIRST_RANGE, &again, &["/a-2/y"], 5);
        check(Ranges::EachSubtree, FIRST_RANGE, &[], &[], 5);
        check(Ranges::EachSubtree, ALL_RANGES, &[], &[], 9);

        let of_proxy = WatchResponse { watch_id: 0, created: true, ..WatchResponse::default() };
        assert!(progress.on_response(of_proxy, &watchers).is_break());
        assert_eq!(Vec::from_iter(progress.requests().into_iter().map(|range| range.key)), ["/"]);
    }

    #[test]
    fn only_fixed_releases_are_asked_for_their_progress() {
        for version in ["3.4.31", "3.5.13", "3.6.0", "4.0.0"] {
            assert!(reports_progress_in_order(version), "{version}");
        }
        for version in ["", "3.3.99", "3.4.30", "3.5.12", "3.6.0-alpha.0"] {
            assert!(!reports_progress_in_order(version), "{version}");
        }
    }
}
