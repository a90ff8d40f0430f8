//! The page for scrapes that accept gzip, as those of Prometheus do. It is small enough to be held whole, so the scrapes
//! that wait share one.

use std::io::Write as _;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use futures_util::{Stream, StreamExt as _};
use tokio::sync::{Mutex, OnceCell};

/// The thread serves other requests after this much text.
const PIECE_BYTES: usize = 32 << 10;

#[derive(Default)]
pub(crate) struct CompressedPages {
    /// The page that has not been begun yet. A scrape takes no earlier one, whose figures are from before its request.
    next: Mutex<Weak<OnceCell<Bytes>>>,
    /// Held while a page is made.
    turn: Mutex<()>,
}

impl CompressedPages {
    /// Returns the next page. It is made of `text`, unless another scrape makes it.
    pub(super) async fn next(&self, text: impl Stream<Item = Bytes>) -> Bytes {
        let page = {
            let mut next = self.next.lock().await;
            let page = next.upgrade().unwrap_or_default();
            *next = Arc::downgrade(&page);
            page
        };
        let make = async {
            let _turn = self.turn.lock().await;
            *self.next.lock().await = Weak::new();
            compress(text).await
        };
        page.get_or_init(|| make).await.clone()
    }
}

async fn compress(text: impl Stream<Item = Bytes>) -> Bytes {
    const INFALLIBLE: &str = "writing to a vector cannot fail";
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    let mut text = std::pin::pin!(text);
    while let Some(chunk) = text.next().await {
        for piece in chunk.chunks(PIECE_BYTES) {
            encoder.write_all(piece).expect(INFALLIBLE);
            tokio::task::yield_now().await;
        }
    }
    encoder.finish().expect(INFALLIBLE).into()
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use flate2::read::GzDecoder;
    use futures_util::future::join_all;
    use futures_util::{FutureExt as _, stream};

    use super::*;

    #[tokio::test]
    async fn scrapes_that_wait_share_a_page_that_is_begun_after_their_request() {
        let (pages, made) = (CompressedPages::default(), Cell::new(0));
        let scrape = async || {
            let text = stream::once(async {
                made.set(made.get() + 1);
                Bytes::from(made.get().to_string())
            });
            std::io::read_to_string(GzDecoder::new(&pages.next(text).await[..])).unwrap()
        };
        assert_eq!(join_all([(); 4].map(|()| scrape())).await, ["1", "2", "2", "2"]);
        assert_eq!(scrape().await, "3");

        // The client of the scrape that makes a page goes away.
        let [mut first, mut second, mut third] = [(); 3].map(|()| Box::pin(scrape()));
        assert!([&mut first, &mut second, &mut third].into_iter().all(|scrape| scrape.now_or_never().is_none()));
        drop(second);
        assert_eq!([first.await, third.await], ["4", "5"]);
    }
}
