//! Writes the text of a page in chunks, as fast as each client reads it.
//!
//! The text is too large to be held whole. Scrapes that share their figures also share its latest chunks, and one that
//! has fallen behind those writes its own. So no client waits for another.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::{Stream, stream};
use tokio::sync::{Mutex, OwnedSemaphorePermit, Semaphore};

use super::families::FAMILIES;
use super::{Page, Rows};

/// A chunk of the response is sent when it reaches about this size.
pub(super) const CHUNK_BYTES: usize = 192 << 10;
/// The capacity of a chunk, which ends only after a whole batch of topics.
const CHUNK_CAPACITY: usize = 256 << 10;
/// A chunk is also sent after this many rows, because most rows have no value for most metric families.
const CHUNK_ROWS: usize = 8192;

/// The number of chunks that all scrapes together keep for each other.
pub(crate) const MAX_SHARED_CHUNKS: usize = 64;

/// All that a page says.
pub(crate) struct Figures {
    cluster: String,
    /// The text before that of the rows.
    head: Bytes,
    /// The rows, in the batches in which they were collected.
    rows: Vec<Rows>,
    /// The latest chunks, by where they begin.
    shared: Mutex<BTreeMap<Place, (Chunk, OwnedSemaphorePermit)>>,
    /// Has [`MAX_SHARED_CHUNKS`] permits.
    room: Arc<Semaphore>,
    _scrape_permit: Option<OwnedSemaphorePermit>,
}

/// The indexes of a family, and of a batch within that family.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Place {
    family: usize,
    batch: usize,
}

#[derive(Clone)]
struct Chunk {
    /// It may be empty.
    text: Bytes,
    end: Place,
}

/// Returns the text of a page.
pub(super) fn chunks(figures: Arc<Figures>) -> impl Stream<Item = Bytes> + Send {
    stream::unfold((figures, None), |(figures, place): (_, Option<Place>)| async move {
        // Without this yield, a fast client would monopolize the thread that serves all HTTP requests.
        tokio::task::yield_now().await;
        let chunk = match place {
            None => Chunk { text: figures.head.clone(), end: Place::default() },
            Some(place) if place.family < FAMILIES.len() => figures.chunk_at(place).await,
            Some(_) => {
                // Freeing all batches at once would take long.
                for batch in Arc::into_inner(figures)?.rows {
                    drop(batch);
                    tokio::task::yield_now().await;
                }
                return None;
            }
        };
        Some((chunk.text, (figures, Some(chunk.end))))
    })
}

impl Figures {
    pub(super) fn new(
        cluster: String,
        head: Page,
        rows: Vec<Rows>,
        room: Arc<Semaphore>,
        scrape_permit: Option<OwnedSemaphorePermit>,
    ) -> Figures {
        let head = head.0.into_text().into();
        Figures { cluster, head, rows, shared: Mutex::default(), room, _scrape_permit: scrape_permit }
    }

    async fn chunk_at(self: &Arc<Self>, place: Place) -> Chunk {
        let mut shared = self.shared.lock().await;
        if let Some((chunk, _)) = shared.get(&place) {
            return chunk.clone();
        }
        let chunk = self.write(place);
        if Arc::strong_count(self) > 1 {
            let free = self.room.clone().try_acquire_owned().ok();
            if let Some(permit) = free.or_else(|| shared.pop_first().map(|(_, (_, permit))| permit)) {
                shared.insert(place, (chunk.clone(), permit));
            }
        }
        chunk
    }

    fn write(&self, mut place: Place) -> Chunk {
        let mut page = Page::new(&self.cluster);
        page.take(CHUNK_CAPACITY);
        let mut seen = 0;
        while page.text().len() < CHUNK_BYTES && seen < CHUNK_ROWS {
            let Some(family) = FAMILIES.get(place.family) else { break };
            let Some(rows) = self.rows.get(place.batch) else {
                place = Place { family: place.family + 1, batch: 0 };
                continue;
            };
            if place.batch == 0 {
                page.family(family.name(), "gauge");
            }
            rows.of(family).iter().for_each(|row| page.values_of(family, row));
            seen += 1 + rows.of(family).len();
            place.batch += 1;
        }
        let mut text = page.0.into_text();
        // A short chunk is shrunk, so that a slow client's chunks hold no more memory than they have text.
        if text.len() < CHUNK_BYTES {
            text.shrink_to_fit();
        }
        Chunk { text: text.into(), end: place }
    }
}

#[cfg(test)]
mod tests {
    use broker::stats::TopicMetrics;
    use futures_util::StreamExt as _;

    use super::super::Row;
    use super::*;

    #[tokio::test]
    async fn scrapes_share_the_latest_chunks_and_one_that_is_behind_gets_the_same_text() {
        let room = Arc::new(Semaphore::new(2));
        let row = |number: u32| Row::new(&[("topic", &format!("{number:200}"))], TopicMetrics::default());
        let rows = Vec::from_iter((0..4).map(|batch| Rows::new((batch * 50..batch * 50 + 50).map(row).collect())));
        let figures = Arc::new(Figures::new("c".to_owned(), Page::new("c"), rows, room.clone(), None));
        let [first, second, late] = [figures.clone(), figures.clone(), figures].map(chunks);

        let pairs: Vec<(Bytes, Bytes)> = first.zip(second).skip(1).collect().await;
        assert!(pairs.len() > 4 && pairs.iter().all(|(one, other)| one.as_ptr() == other.as_ptr()));
        assert_eq!(room.available_permits(), 0);
        let own: Vec<Bytes> = late.skip(1).collect().await;
        assert!(own.iter().eq(pairs.iter().map(|(one, _)| one)));
        assert_eq!(room.available_permits(), 2);
    }
}
