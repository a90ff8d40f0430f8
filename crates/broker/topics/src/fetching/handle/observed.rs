//! Reports the fetches that fail or search for long as [symptoms](crate::symptoms). Those that go well report nothing.

use std::pin::pin;

use runtime::clock::since_start;

use super::{Fetch, FetchError, Located, LogHandle};
use crate::symptoms::{Attempt, Obstacle};

impl LogHandle {
    pub(super) async fn locate_observed(
        &mut self,
        fetch: Fetch,
        prefers_compacted: bool,
    ) -> Result<Located, FetchError> {
        if !self.is_counted {
            return self.locate(fetch, prefers_compacted).await;
        }
        self.has_struggled = true;
        let symptoms = self.log.symptoms.clone();
        let name = self.log.name.clone();
        symptoms.wait_for(|| [Attempt::fetch(&name, fetch.offset)], pin!(self.locate(fetch, prefers_compacted))).await
    }

    /// Reports the result of a client's fetch. After a failure, its next fetch searches, and so its success is reported too.
    #[cold]
    pub(super) fn report(&mut self, offset: u64, error: Option<&FetchError>) {
        self.has_struggled = false;
        let attempt = Attempt::fetch(&self.log.name, offset);
        match error {
            _ if !self.is_counted => {}
            Some(error @ (FetchError::Storage(_) | FetchError::Unindexed(_))) => {
                let obstacle = Obstacle::Unreadable { message: error.to_string(), skipping: None };
                self.log.symptoms.failed(attempt, obstacle, since_start());
            }
            None | Some(FetchError::Moved | FetchError::OutOfRange(_)) => self.log.symptoms.succeeded(attempt),
        }
    }
}
