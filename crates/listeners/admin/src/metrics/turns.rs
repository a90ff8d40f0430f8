//! Lets the scrapes that wait share one result.

use std::sync::{Arc, Weak};

use tokio::sync::{Mutex, OnceCell};

pub(crate) struct Turns<T> {
    /// The result that has not been begun yet. A scrape takes no earlier one, whose figures are from before its request.
    next: Mutex<Weak<OnceCell<T>>>,
    /// Held while a result is made.
    turn: Mutex<()>,
}

impl<T: Clone> Turns<T> {
    pub(crate) fn new() -> Self {
        Turns { next: Mutex::default(), turn: Mutex::default() }
    }

    /// Returns the next result. It is that of `make`, unless another scrape makes it.
    pub(super) async fn next(&self, make: impl Future<Output = T>) -> T {
        let result = {
            let mut next = self.next.lock().await;
            let result = next.upgrade().unwrap_or_default();
            *next = Arc::downgrade(&result);
            result
        };
        let in_turn = async {
            let _turn = self.turn.lock().await;
            *self.next.lock().await = Weak::new();
            make.await
        };
        result.get_or_init(|| in_turn).await.clone()
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use futures_util::FutureExt as _;
    use futures_util::future::join_all;

    use super::*;

    #[tokio::test]
    async fn scrapes_that_wait_share_a_result_that_is_begun_after_their_request() {
        let turns = Turns::new();
        let made = Cell::new(0);
        let make = async || {
            let number = made.get() + 1;
            made.set(number);
            tokio::task::yield_now().await;
            number
        };
        let scrape = || turns.next(make());
        assert_eq!(join_all([(); 4].map(|()| scrape())).await, [1, 2, 2, 2]);
        assert_eq!(scrape().await, 3);

        // The client of the scrape that makes a result goes away.
        let [mut first, mut second, mut third] = [(); 3].map(|()| Box::pin(scrape()));
        assert!([&mut first, &mut second, &mut third].into_iter().all(|scrape| scrape.now_or_never().is_none()));
        drop(second);
        assert_eq!([first.await, third.await], [4, 5]);
    }
}
