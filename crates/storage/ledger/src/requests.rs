//! A set of concurrent requests whose results are taken in the order of completion.

use std::pin::Pin;
use std::task::Poll;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;

type Request<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// Number of newest requests that are polled on every wake-up, which works with any executor. Usually there are hardly
/// more requests than bookies.
const POLLED: usize = 64;

/// The in-flight requests of one operation. Dropping the set cancels them.
pub(crate) struct Requests<'a, T> {
    newest: Vec<Request<'a, T>>,
    /// Older requests, polled only when they are woken. During recovery, a bookie that hangs accumulates two per entry.
    older: Option<FuturesUnordered<Request<'a, T>>>,
}

impl<'a, T> Requests<'a, T> {
    pub(crate) fn new() -> Requests<'a, T> {
        Requests { newest: Vec::new(), older: None }
    }

    pub(crate) fn push(&mut self, request: impl Future<Output = T> + Send + 'a) {
        if self.newest.len() == POLLED {
            self.older.get_or_insert_default().push(self.newest.remove(0));
        }
        self.newest.push(Box::pin(request));
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.newest.is_empty() && self.older.as_ref().is_none_or(FuturesUnordered::is_empty)
    }

    /// Waits for the next result. Cancel-safe.
    pub(crate) async fn next(&mut self) -> T {
        assert!(!self.is_empty(), "an operation waits although no request is in flight");
        std::future::poll_fn(|context| {
            if let Some(Poll::Ready(Some(answer))) = self.older.as_mut().map(|older| older.poll_next_unpin(context)) {
                return Poll::Ready(answer);
            }
            for index in 0..self.newest.len() {
                if let Poll::Ready(answer) = self.newest[index].as_mut().poll(context) {
                    drop(self.newest.remove(index));
                    return Poll::Ready(answer);
                }
            }
            Poll::Pending
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn hanging_requests_are_not_polled_forever_and_still_complete() {
        let (polls, mut owed) = (&AtomicUsize::new(0), Vec::new());
        let mut requests = Requests::new();
        for number in 0..1000 {
            let (answer, mut answered) = oneshot::channel();
            owed.push(answer);
            requests.push(std::future::poll_fn(move |context| {
                polls.fetch_add(1, Ordering::Relaxed);
                Pin::new(&mut answered).poll(context).map(Result::unwrap)
            }));
            requests.push(async move { number });
            assert_eq!(requests.next().await, number);
        }
        assert!(polls.load(Ordering::Relaxed) < 1000 * 2 * POLLED, "{polls:?}");
        owed.into_iter().for_each(|answer| answer.send(1).unwrap());
        let mut answers = 0;
        while !requests.is_empty() {
            answers += requests.next().await;
        }
        assert_eq!(answers, 1000);
    }
}
