//! Runs the *feeds* of a V5 client: requests that are answered again after each change, until the client closes them.
//!
//! The client opens a feed again only on a new connection. So a feed that breaks takes its connection with it.

use std::time::Duration;

use broker::api::{BrokerError, BrokerErrorKind};
use futures_util::future::BoxFuture;
use pulsar_proto::{Command, proto};
use runtime::Backoff;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use super::close_reason::CloseReason;
use super::connection::Connection;
use super::replies;
use super::resources::RequestOutcome;

/// The most feeds of a connection. A client has one for each producer and consumer.
const MAX_FEEDS: usize = 10_000;

/// How long a feed waits for the metadata store or another broker. Clients wait 30 seconds by default.
const PATIENCE: Duration = Duration::from_secs(20);

/// The kinds of feeds and watchers. The client numbers each kind separately.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Watched {
    TopicList,
    Layout,
    Assignment,
    ScalableTopics,
    Coordinators,
}

/// A feed between two of its steps.
pub(super) struct Feed {
    id: (Watched, u64),
    /// The id that a refusal carries. `None` once the request has been answered.
    request_id: Option<u64>,
    pushes: mpsc::Receiver<Command>,
    work: BoxFuture<'static, Result<(), BrokerError>>,
    end: Option<Result<(), BrokerError>>,
}

/// Sends the commands of a feed.
pub(super) struct Pusher(mpsc::Sender<Command>);

impl Pusher {
    pub(super) async fn push(&self, command: impl Into<Command>) {
        // The receiver lives as long as the feed.
        let _ = self.0.send(command.into()).await;
    }
}

impl Connection {
    /// Starts a feed whose work is dropped when the client closes it.
    pub(super) fn start_feed<F>(&mut self, kind: Watched, id: u64, work: impl FnOnce(Pusher) -> F)
    where
        F: Future<Output = Result<(), BrokerError>> + Send + 'static,
    {
        self.start_feed_with_close((kind, id), id, |pusher, closed| {
            let work = Box::pin(work(pusher));
            async move {
                // A closed feed sends nothing more.
                runtime::select! {
                    biased;
                    _ = closed => Ok(()),
                    ended = work => ended,
                }
            }
        });
    }

    /// Starts a feed that must end when its receiver resolves: with `Ok` if it is closed, and `Err` if it is replaced.
    pub(super) fn start_feed_with_close<F>(
        &mut self,
        id: (Watched, u64),
        request_id: u64,
        work: impl FnOnce(Pusher, oneshot::Receiver<()>) -> F,
    ) where
        F: Future<Output = Result<(), BrokerError>> + Send + 'static,
    {
        if self.watchers.len() >= MAX_FEEDS {
            let message = format!("the connection already has the maximum of {MAX_FEEDS} watchers");
            return self.answer(refusal(id.0, request_id, BrokerError::new(BrokerErrorKind::TooManyRequests, message)));
        }
        let ((close, closed), (pusher, pushes)) = (oneshot::channel(), mpsc::channel(1));
        self.watchers.insert(id, close);
        let work = Box::pin(work(Pusher(pusher), closed));
        self.start_feed_step(Box::new(Feed { id, request_id: Some(request_id), pushes, work, end: None }));
    }

    pub(super) fn close_feed(&mut self, kind: Watched, id: u64) {
        if let Some(close) = self.watchers.remove(&(kind, id)) {
            let _ = close.send(());
        }
    }

    /// Sends what the last step has pushed, and starts the next step.
    pub(super) fn continue_feed(&mut self, mut feed: Box<Feed>, pushed: Option<Command>) -> Result<(), CloseReason> {
        if let Some(command) = pushed {
            feed.request_id = None;
            self.answer(command);
        }
        if let Some(end) = feed.end.take() {
            return self.end_feed(&feed, end);
        }
        self.start_feed_step(feed);
        Ok(())
    }

    fn start_feed_step(&mut self, mut feed: Box<Feed>) {
        self.start(async move {
            // Pushes come first, so that the work never waits for them. Neither branch loses anything.
            let pushed = runtime::select! {
                biased;
                Some(command) = feed.pushes.recv() => Some(command),
                end = &mut feed.work => {
                    feed.end = Some(end);
                    feed.pushes.try_recv().ok()
                }
            };
            RequestOutcome::Fed(feed, pushed)
        });
    }

    fn end_feed(&mut self, feed: &Feed, end: Result<(), BrokerError>) -> Result<(), CloseReason> {
        // The id may belong to a newer feed by now.
        if self.watchers.get(&feed.id).is_some_and(oneshot::Sender::is_closed) {
            self.watchers.remove(&feed.id);
        }
        let Err(error) = end else { return Ok(()) };
        let must_reopen = match feed.request_id {
            Some(request_id) => {
                self.answer(refusal(feed.id.0, request_id, error.clone()));
                error.is_transient() && matches!(feed.id.0, Watched::Layout | Watched::ScalableTopics)
            }
            // A client that came back would create the deleted topic again.
            None => error.kind != BrokerErrorKind::TopicNotFound,
        };
        if must_reopen { Err(CloseReason::FeedFailed(error)) } else { Ok(()) }
    }
}

/// Repeats a request for a while if its error may pass.
pub(super) async fn patiently<T, F: Future<Output = Result<T, BrokerError>>>(
    request: impl Fn() -> F,
) -> Result<T, BrokerError> {
    let (until, mut backoff) = (Instant::now() + PATIENCE, Backoff::from_millis(20, 1000));
    loop {
        // The box keeps an open feed small.
        match Box::pin(request()).await {
            Err(error) if error.is_transient() && Instant::now() < until => {}
            result => return result,
        }
        backoff.wait().await;
    }
}

fn refusal(kind: Watched, id: u64, reason: BrokerError) -> Command {
    let (error, message) = (Some(replies::server_error(reason.kind) as i32), Some(reason.message.clone()));
    match kind {
        Watched::TopicList => replies::refused(id, reason),
        Watched::Layout => {
            proto::CommandScalableTopicUpdate { session_id: id, error, message, ..Default::default() }.into()
        }
        Watched::Assignment => {
            proto::CommandScalableTopicSubscribeResponse { request_id: id, error, message, assignment: None }.into()
        }
        Watched::ScalableTopics => {
            proto::CommandWatchScalableTopicsUpdate { watch_id: id, error, message, ..Default::default() }.into()
        }
        Watched::Coordinators => {
            proto::CommandWatchTcAssignmentsUpdate { watch_id: id, error, message, snapshot: None }.into()
        }
    }
}
