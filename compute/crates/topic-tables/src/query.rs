//! A running query and its limits.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use datafusion::arrow::array::RecordBatch;
use datafusion::common::runtime::SpawnedTask;
use tokio::sync::mpsc;

use crate::error::{ErrorKind, QueryError};

/// The limits of each query.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// For sorts, joins, groups and compacted views.
    pub memory_bytes: usize,
    /// It includes the time for which the query waits for its turn, and for its reader.
    pub time: Option<Duration>,
    /// The part of `time` that has passed already.
    pub time_spent: Duration,
    /// The name of the setting that `time` comes from.
    pub time_setting: &'static str,
    /// For the payloads, keys and properties that are read.
    pub read_bytes: Option<u64>,
}

/// What a query has read from topics so far.
#[derive(Debug)]
pub struct Progress {
    messages: AtomicU64,
    bytes: AtomicU64,
    max_bytes: Option<u64>,
}

/// A running query. Dropping it cancels it.
pub struct Query {
    batches: mpsc::Receiver<RecordBatch>,
    /// `None` once its outcome is reported.
    task: Option<SpawnedTask<Result<(), QueryError>>>,
    progress: Arc<Progress>,
}

impl Limits {
    /// Runs `work` within the time limit.
    pub async fn timed<T>(self, work: impl Future<Output = Result<T, QueryError>>) -> Result<T, QueryError> {
        let Some(left) = self.time_left() else { return work.await };
        tokio::time::timeout(left, work).await.unwrap_or_else(|_| Err(self.late()))
    }

    /// Returns the error of a query that has exceeded the time limit.
    pub fn late(&self) -> QueryError {
        QueryError::limit(&format!("{:?}", self.time.unwrap_or_default()), self.time_setting)
    }

    pub(crate) fn time_left(&self) -> Option<Duration> {
        self.time.map(|time| time.saturating_sub(self.time_spent))
    }
}

impl Progress {
    pub fn messages(&self) -> u64 {
        self.messages.load(Ordering::Relaxed)
    }

    pub fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    pub(crate) fn add(&self, messages: usize, bytes: usize) -> Result<(), QueryError> {
        self.messages.fetch_add(messages as u64, Ordering::Relaxed);
        let total = self.bytes.fetch_add(bytes as u64, Ordering::Relaxed) + bytes as u64;
        match self.max_bytes {
            Some(max) if total > max => Err(QueryError::limit(&format!("{max} bytes read"), "--max-query-bytes")),
            Some(_) | None => Ok(()),
        }
    }
}

impl Query {
    /// Runs `work` in a task of its own, so that the time limit frees its resources even if nobody takes its rows.
    pub(crate) fn start<F>(limits: Limits, work: impl FnOnce(Arc<Progress>, mpsc::Sender<RecordBatch>) -> F) -> Self
    where
        F: Future<Output = Result<(), QueryError>> + Send + 'static,
    {
        let progress = Arc::new(Progress { messages: 0.into(), bytes: 0.into(), max_bytes: limits.read_bytes });
        let (sender, batches) = mpsc::channel(1);
        let work = work(progress.clone(), sender);
        Query { batches, task: Some(SpawnedTask::spawn(async move { limits.timed(work).await })), progress }
    }

    pub fn progress(&self) -> &Progress {
        &self.progress
    }

    /// Returns `false` once nothing is computed any more, although there may be rows left to take.
    pub fn is_running(&self) -> bool {
        !self.batches.is_closed()
    }

    /// Returns the next rows, or `None` at the end. This method is cancellation safe.
    ///
    /// # Errors
    /// The query has failed, and the rows so far are incomplete.
    pub async fn next(&mut self) -> Result<Option<RecordBatch>, QueryError> {
        if let Some(batch) = self.batches.recv().await {
            return Ok(Some(batch));
        }
        let Some(task) = &mut self.task else { return Ok(None) };
        let outcome = task.await;
        self.task = None;
        outcome.map_err(|error| QueryError::new(ErrorKind::Other, format!("the query engine failed: {error}")))??;
        Ok(None)
    }
}
