//! Implements `LocalLedgers` for the bookie's storage.

use async_trait::async_trait;
use bookie::{Request, RequestCallback, Storage};
use bookkeeper_proto::{BookieError, LedgerId};
use tokio::sync::oneshot;

use super::LocalLedgers;

#[async_trait]
impl LocalLedgers for Storage {
    fn ledgers(&self) -> Vec<LedgerId> {
        Storage::ledgers(self)
    }

    fn kept_fences(&self) -> Vec<LedgerId> {
        Storage::kept_fences(self)
    }

    fn is_read_only(&self) -> bool {
        Storage::is_read_only(self)
    }

    async fn delete(&self, ledger: LedgerId) -> Result<(), BookieError> {
        ask(self, ledger, |done| Request::Delete { ledger, done }).await
    }

    async fn delete_copy(&self, ledger: LedgerId) -> Result<(), BookieError> {
        ask(self, ledger, |done| Request::DeleteCopy { ledger, done }).await
    }
}

async fn ask(
    storage: &Storage,
    ledger: LedgerId,
    request: impl FnOnce(RequestCallback) -> Request,
) -> Result<(), BookieError> {
    let (reply, answer) = oneshot::channel();
    // The send fails only if the collector was stopped meanwhile.
    storage.post(request(Box::new(move |result| drop(reply.send(result)))));
    answer.await.unwrap_or(Err(BookieError::Gone { ledger }))
}
