//! Sends concurrent requests to etcd as the parts of one transaction. A call costs both sides many times more than a
//! part does, which matters when a broker opens thousands of topics at once. While few requests are in flight, each is
//! sent alone and without delay.
//!
//! **Invariant:** no part of a batch writes a key that another part compares, reads or writes. etcd evaluates all
//! comparisons before it performs any part, so only then does each part get the result that it would get alone.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use parking_lot::Mutex;
use prost::Message as _;
use runtime::TaskKind;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tonic::Status;

use super::wire::proto::request_op::Request as Op;
use super::wire::proto::response_op::Response;
use super::wire::proto::{RangeRequest, RangeResponse, RequestOp, TxnRequest, TxnResponse};
use super::wire::{Etcd, Failure, when};

/// Requests are batched while this many are in flight.
const BUSY_REQUESTS: usize = 16;

/// How long the first request of a batch waits for others.
const LINGER: Duration = Duration::from_millis(2);

/// etcd's default `--max-txn-ops` is 128, and the operations within a part count too.
const MAX_PARTS: usize = 100;

/// With this limit, a batch stays below etcd's default `--max-request-bytes`.
const MAX_PART_BYTES: usize = 8 << 10;

/// Collects the requests of one store.
pub(super) struct Batcher {
    runtime: Handle,
    in_flight: AtomicUsize,
    /// Bounded by the store's limit on calls in flight. A task is about to take them unless there are none.
    queued: Arc<Mutex<Vec<Part>>>,
}

/// A request that waits for its batch.
struct Part {
    op: Op,
    keys: Keys,
    /// `None` means that the request has had no effect, and is to be sent alone.
    reply: oneshot::Sender<Option<Result<Response, Status>>>,
}

/// The keys that one or more requests use.
#[derive(Default)]
struct Keys {
    written: BTreeSet<Bytes>,
    /// This includes the written ones.
    used: BTreeSet<Bytes>,
    /// The half-open ranges that are compared or read.
    ranges: Vec<(Bytes, Bytes)>,
}

/// Counts a request as in flight until it is dropped.
struct Counted<'a>(&'a AtomicUsize);

impl Batcher {
    /// The batches will be sent on the current runtime.
    pub(super) fn new() -> Self {
        Batcher { runtime: Handle::current(), in_flight: AtomicUsize::new(0), queued: Arc::default() }
    }

    pub(super) fn is_busy(&self) -> bool {
        self.in_flight.load(Ordering::Relaxed) >= BUSY_REQUESTS
    }

    pub(super) async fn range(&self, etcd: &Etcd, request: &RangeRequest) -> Result<RangeResponse, Status> {
        let _counted = Counted::new(&self.in_flight);
        match self.in_batch(etcd, || Op::Range(request.clone())).await.transpose()? {
            Some(Response::Range(answer)) => Ok(answer),
            Some(_) => Err(unanswered()),
            None => etcd.range(request.clone()).await,
        }
    }

    pub(super) async fn txn(&self, etcd: &Etcd, request: &TxnRequest) -> Result<TxnResponse, Status> {
        let _counted = Counted::new(&self.in_flight);
        match self.in_batch(etcd, || Op::Txn(request.clone())).await.transpose()? {
            Some(Response::Txn(answer)) => Ok(answer),
            Some(_) => Err(unanswered()),
            None => etcd.txn(request.clone()).await,
        }
    }

    async fn in_batch(&self, etcd: &Etcd, op: impl FnOnce() -> Op) -> Option<Result<Response, Status>> {
        let (op, mut keys) = (self.is_busy().then(op)?, Keys::default());
        keys.add(&op)?;
        let (reply, answer) = oneshot::channel();
        let is_first = {
            let mut queued = self.queued.lock();
            queued.push(Part { op, keys, reply });
            queued.len() == 1
        };
        if is_first {
            let (etcd, queued) = (etcd.clone(), self.queued.clone());
            // The task ends when etcd has answered or no caller waits any more.
            runtime::spawn_on(&self.runtime, TaskKind::Job("batch of etcd requests"), async move {
                tokio::time::sleep(LINGER).await;
                let parts = std::mem::take(&mut *queued.lock());
                // A transaction that only reads does not pass through etcd's log.
                let (reads, writes) = parts.into_iter().partition(|part| part.keys.written.is_empty());
                join_all(pack(reads).into_iter().chain(pack(writes)).map(|batch| send(&etcd, batch))).await;
            });
        }
        answer.await.unwrap_or_else(|_| Some(Err(unanswered())))
    }
}

/// Divides the parts into batches, and sends back those that conflict with their batch.
fn pack(parts: Vec<Part>) -> Vec<Vec<Part>> {
    let (mut batches, mut batch, mut keys) = (Vec::new(), Vec::new(), Keys::default());
    for part in parts.into_iter().filter(|part| !part.reply.is_closed()) {
        if keys.is_changed_by(&part.keys) || part.keys.is_changed_by(&keys) {
            drop(part.reply.send(None));
            continue;
        }
        keys.add(&part.op);
        batch.push(part);
        if batch.len() == MAX_PARTS {
            batches.push(std::mem::take(&mut batch));
            keys = Keys::default();
        }
    }
    batches.extend(Some(batch).filter(|batch| !batch.is_empty()));
    batches
}

async fn send(etcd: &Etcd, batch: Vec<Part>) {
    let (ops, mut replies): (Vec<_>, Vec<_>) =
        batch.into_iter().map(|part| (RequestOp { request: Some(part.op) }, part.reply)).unzip();
    let abandoned = async {
        for reply in &mut replies {
            reply.closed().await;
        }
    };
    // Callers that have given up already take the outcome for unknown.
    let answer = runtime::select! {
        answer = etcd.txn(when(vec![], ops, vec![])) => answer,
        () = abandoned => return,
    };
    match answer {
        Ok(TxnResponse { header, responses, .. }) => {
            for (reply, part) in replies.into_iter().zip(responses) {
                drop(reply.send(Some(match part.response {
                    Some(Response::Range(range)) => Ok(Response::Range(RangeResponse { header, ..range })),
                    Some(Response::Txn(txn)) => Ok(Response::Txn(TxnResponse { header, ..txn })),
                    _ => Err(unanswered()),
                })));
            }
        }
        Err(status) => {
            // A refusal may concern one part only, or a limit that is lower than its default.
            let shared = (Failure::of(&status) != Failure::Refused).then_some(status);
            replies.into_iter().for_each(|reply| drop(reply.send(shared.clone().map(Err))));
        }
    }
}

fn unanswered() -> Status {
    Status::unknown("etcd has not answered this part of a transaction")
}

impl Keys {
    /// Returns `None` if the request does not suit a batch.
    fn add(&mut self, op: &Op) -> Option<()> {
        match op {
            Op::Range(range) if range.revision == 0 => self.read(&range.key, &range.range_end),
            // A put without a value increases a counter, which concurrent requests have in common.
            Op::Put(put) if !put.ignore_value => self.write(&put.key),
            Op::DeleteRange(delete) if delete.range_end.is_empty() => self.write(&delete.key),
            Op::Txn(txn) if txn.encoded_len() <= MAX_PART_BYTES => {
                txn.compare.iter().for_each(|compare| self.read(&compare.key, &compare.range_end));
                txn.success.iter().chain(&txn.failure).try_for_each(|op| self.add(op.request.as_ref()?))?;
            }
            Op::Range(_) | Op::Put(_) | Op::DeleteRange(_) | Op::Txn(_) => return None,
        }
        Some(())
    }

    fn read(&mut self, key: &Bytes, end: &Bytes) {
        if end <= key {
            self.used.insert(key.clone());
        } else {
            self.ranges.push((key.clone(), end.clone()));
        }
    }

    fn write(&mut self, key: &Bytes) {
        self.used.insert(key.clone());
        self.written.insert(key.clone());
    }

    fn is_changed_by(&self, other: &Keys) -> bool {
        !self.used.is_disjoint(&other.written)
            || self.ranges.iter().any(|(first, end)| other.written.range::<Bytes, _>(first..end).next().is_some())
    }
}

impl<'a> Counted<'a> {
    fn new(count: &'a AtomicUsize) -> Self {
        count.fetch_add(1, Ordering::Relaxed);
        Counted(count)
    }
}

impl Drop for Counted<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}
