//! Implements `LocalLedgers` for the bookie's storage.

use async_trait::async_trait;
use bookie::{Request, Storage};
use bookkeeper_proto::{BookieError, LedgerId};
use tokio::sync::oneshot;

use super::LocalLedgers;

#[async_trait]
impl LocalLedgers for Storage {
    fn ledgers(&self) -> Vec<LedgerId> {
        Storage::ledgers(self)
    }

    fn is_read_only(&self) -> bool {
        Storage::is_read_only(self)
    }

    async fn delete(&self, ledger: LedgerId) -> Result<(), BookieError> {
        let (reply, answer) = oneshot::channel();
        let done = Box::new(move |result| {
            // The send fails only if the collector was stopped meanwhile.
            let _ = reply.send(result);
        });
        self.post(Request::Delete { ledger, done });
        answer.await.unwrap_or(Err(BookieError::Gone { ledger }))
    }
}
