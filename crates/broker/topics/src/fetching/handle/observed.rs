//! Reports the fetches that fail or search for long as [symptoms](crate::symptoms). Those that go well report nothing.

use std::pin::pin;
use std::sync::Arc;

use pulsar_proto::TopicName;
use runtime::clock::since_start;

use super::{Fetch, FetchError, Located, LogHandle};
use crate::symptoms::{Attempt, Obstacle, Symptoms};

/// A client's fetch that has to search storage.
struct Search {
    symptoms: Arc<Symptoms>,
    topic: TopicName,
    offset: u64,
    is_counted: bool,
}

impl Search {
    async fn run<F: Future + Unpin>(&self, work: F) -> F::Output {
        if !self.is_counted {
            return work.await;
        }
        self.symptoms.wait_for(|| [Attempt::fetch(&self.topic, self.offset)], work).await
    }
}

impl LogHandle {
    pub(super) async fn locate_observed(
        &mut self,
        fetch: Fetch,
        prefers_compacted: bool,
    ) -> Result<Located, FetchError> {
        let search = self.begin_search(fetch.offset);
        search.run(pin!(self.locate(fetch, prefers_compacted))).await
    }

    /// Reads the log start for a fetch at `offset`.
    pub(super) async fn earliest_observed(&mut self, offset: u64) -> Result<u64, FetchError> {
        let search = self.begin_search(offset);
        search.run(pin!(self.earliest())).await
    }

    /// Reports the result of a client's fetch. After a failure, its next fetch searches, and so its success is reported too.
    #[cold]
    pub(super) fn report(&mut self, offset: u64, error: Option<&FetchError>) {
        self.has_struggled = false;
        let attempt = Attempt::fetch(&self.log.name, offset);
        match error {
            _ if !self.is_counted => {}
            Some(error @ (FetchError::Storage(_) | FetchError::Corrupt(_) | FetchError::Unindexed(_))) => {
                let obstacle = Obstacle::Unreadable { message: error.to_string(), skipping: None };
                self.log.symptoms.failed(attempt, obstacle, since_start());
            }
            None | Some(FetchError::Moved | FetchError::OutOfRange(_)) => self.log.symptoms.succeeded(attempt),
        }
    }

    fn begin_search(&mut self, offset: u64) -> Search {
        self.has_struggled = true;
        Search {
            symptoms: self.log.symptoms.clone(),
            topic: self.log.name.clone(),
            offset,
            is_counted: self.is_counted,
        }
    }
}
