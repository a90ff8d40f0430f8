//! Fills one position of an ensemble with several bookies, while it is unknown which of them the metadata names.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use async_trait::async_trait;
use bookkeeper_proto::{AddDone, AddOp, AddSink, BookieError, EntryId, Fenced, LedgerId, MasterKey};
use bytes::Bytes;
use futures_util::future::try_join_all;

use crate::{BookieAccess, ExplicitLac};

/// Acknowledges an add when all its bookies have, so recovery finds the entry and fences the writer on any of them.
/// Only a writer has one: readers and recovery ask the bookies that the metadata names.
pub(crate) struct MirroredBookies(pub(crate) Vec<Arc<dyn BookieAccess>>);

/// Passes on the first failure of one add, or else its last acknowledgement.
struct JoinedAdd {
    /// The acknowledgements that are missing, or 0 once the result is passed on.
    missing: AtomicUsize,
    sink: Arc<dyn AddSink>,
}

#[async_trait]
impl BookieAccess for MirroredBookies {
    fn add(&self, op: AddOp, sink: &Arc<dyn AddSink>) {
        let joined: Arc<dyn AddSink> = Arc::new(JoinedAdd { missing: self.0.len().into(), sink: sink.clone() });
        self.0.iter().for_each(|bookie| bookie.add(op.clone(), &joined));
    }

    fn is_slow(&self) -> bool {
        self.0.iter().any(|bookie| bookie.is_slow())
    }

    async fn write_lac(&self, lac: ExplicitLac) -> Result<(), BookieError> {
        let writes = Vec::from_iter(self.0.iter().map(|bookie| bookie.write_lac(lac.clone())));
        try_join_all(writes).await.map(drop)
    }

    async fn read(&self, ledger: LedgerId, _: EntryId, _: EntryId, _: usize) -> Result<Vec<Bytes>, BookieError> {
        Err(only_writes(ledger))
    }

    async fn fence(&self, ledger: LedgerId, _: MasterKey) -> Result<Fenced, BookieError> {
        Err(only_writes(ledger))
    }

    async fn read_lac(&self, ledger: LedgerId) -> Result<EntryId, BookieError> {
        Err(only_writes(ledger))
    }

    async fn forget(&self, ledger: LedgerId) -> Result<(), BookieError> {
        Err(only_writes(ledger))
    }
}

impl AddSink for JoinedAdd {
    fn added(&self, done: Vec<AddDone>) {
        let is_decided = if done.iter().all(|done| done.result.is_ok()) {
            self.missing.try_update(Ordering::AcqRel, Ordering::Acquire, |missing| missing.checked_sub(1)) == Ok(1)
        } else {
            self.missing.swap(0, Ordering::AcqRel) > 0
        };
        if is_decided {
            self.sink.added(done);
        }
    }
}

fn only_writes(ledger: LedgerId) -> BookieError {
    BookieError::BadRequest { ledger, detail: "mirrored bookies take only writes".into() }
}
