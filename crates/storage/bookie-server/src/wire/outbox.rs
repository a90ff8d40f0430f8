//! Where other threads leave what a connection waits for.

use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use bookkeeper_proto::wire::{Response, Status};
use bookkeeper_proto::{AddDone, AddSink, BookieError, EntryHeader};
use parking_lot::Mutex;

use super::budget::Budget;
use super::status::status_of;
use super::watch::LacWatches;

/// Which request of a connection; never used twice.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(super) struct Token(pub(super) u64);

/// News for a connection.
#[derive(Debug)]
pub(super) enum News {
    /// An add, a fence, an explicit LAC or a force has ended.
    Ended { token: Token, status: Status },
    /// A read has an answer, which is charged to the budget of answers with so many bytes.
    Answer { token: Token, response: Box<Response>, charged_bytes: usize },
    /// A long poll need not wait any longer.
    LacMoved { token: Token },
    /// Take no more requests; leave when the last one is answered.
    Stopping,
}

/// A connection's mailbox. Bounded by what the connection has asked for: one item for each request, two for a long poll.
#[derive(Debug)]
pub(super) struct Outbox {
    inner: Mutex<Inner>,
    watches: Arc<LacWatches>,
    answers: Arc<Budget>,
}

#[derive(Debug, Default)]
struct Inner {
    news: Vec<News>,
    waker: Option<Waker>,
    is_closed: bool,
}

impl Outbox {
    pub(super) fn new(watches: Arc<LacWatches>, answers: Arc<Budget>) -> Outbox {
        Outbox { inner: Mutex::default(), watches, answers }
    }

    /// Swaps what is there for the empty `batch`.
    pub(super) fn take(&self, batch: &mut Vec<News>) {
        debug_assert!(batch.is_empty());
        std::mem::swap(&mut self.inner.lock().news, batch);
    }

    /// Ready when there is something to take.
    pub(super) fn poll_news(&self, cx: &mut Context<'_>) -> Poll<()> {
        let mut inner = self.inner.lock();
        if !inner.news.is_empty() {
            return Poll::Ready(());
        }
        match &mut inner.waker {
            Some(waker) => waker.clone_from(cx.waker()),
            none => *none = Some(cx.waker().clone()),
        }
        Poll::Pending
    }

    pub(super) fn ended(&self, token: Token, result: &Result<(), BookieError>) {
        let status = result.as_ref().map_or_else(status_of, |()| Status::Ok);
        self.push([News::Ended { token, status }]);
    }

    /// `charged_bytes` are charged already; they are released if nobody takes the answer.
    pub(super) fn answered(&self, token: Token, response: Box<Response>, charged_bytes: usize) {
        self.push([News::Answer { token, response, charged_bytes }]);
    }

    pub(super) fn lac_moved(&self, token: Token) {
        self.push([News::LacMoved { token }]);
    }

    pub(super) fn stop(&self) {
        self.push([News::Stopping]);
    }

    /// The connection is gone; whatever comes from now on is dropped.
    pub(super) fn close(&self) {
        let news = {
            let mut inner = self.inner.lock();
            inner.is_closed = true;
            std::mem::take(&mut inner.news)
        };
        news.into_iter().for_each(|news| self.drop_news(&news));
    }

    fn push(&self, news: impl IntoIterator<Item = News>) {
        let waker = {
            let mut inner = self.inner.lock();
            if inner.is_closed {
                drop(inner);
                news.into_iter().for_each(|news| self.drop_news(&news));
                return;
            }
            inner.news.extend(news);
            inner.waker.take()
        };
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    fn drop_news(&self, news: &News) {
        if let News::Answer { charged_bytes, .. } = news {
            self.answers.release(*charged_bytes);
        }
    }
}

impl AddSink for Outbox {
    /// One lock and one wake-up for all adds of a commit. The entries are let go here: only their LACs matter.
    fn added(&self, done: Vec<AddDone>) {
        if !self.watches.is_empty() {
            for AddDone { ledger, result, .. } in &done {
                if let Ok(Ok(header)) = result.as_ref().map(|entry| EntryHeader::decode(entry)) {
                    self.watches.moved(*ledger, header.last_add_confirmed);
                }
            }
        }
        self.push(done.into_iter().map(|AddDone { owner, result, .. }| {
            let status = result.as_ref().map_or_else(status_of, |_| Status::Ok);
            News::Ended { token: Token(owner), status }
        }));
    }
}
