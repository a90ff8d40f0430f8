//! Sends concurrent requests to etcd as the parts of one transaction.
//!
//! **Invariant:** no part of a batch writes a key that another part compares, reads or writes. etcd evaluates all
//! comparisons before it performs any part, so only then does each part get the result that it would get alone.

use std::collections::BTreeSet;

use bytes::Bytes;
use futures_util::future::join_all;
use prost::Message as _;
use tokio::sync::oneshot;
use tonic::Status;

use super::wire::proto::request_op::Request as Op;
use super::wire::proto::response_op::Response;
use super::wire::proto::{RangeRequest, RangeResponse, RequestOp, TxnRequest, TxnResponse};
use super::wire::{Etcd, Failure, when};
use crate::batching::while_awaited;

/// etcd's default `--max-txn-ops` is 128, and the operations within a part count too.
const MAX_PARTS: usize = 100;

/// With this limit, a batch stays below etcd's default `--max-request-bytes`.
const MAX_PART_BYTES: usize = 8 << 10;

pub(super) type Batcher = crate::batching::Batcher<Part>;

/// A request that waits for its batch.
pub(super) struct Part {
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

impl Batcher {
    pub(super) async fn range(&self, etcd: &Etcd, request: &RangeRequest) -> Result<RangeResponse, Status> {
        let _counted = self.count();
        match self.in_batch(etcd, || Op::Range(request.clone())).await.transpose()? {
            Some(Response::Range(answer)) => Ok(answer),
            Some(_) => Err(unanswered()),
            None => etcd.range(request.clone()).await,
        }
    }

    pub(super) async fn txn(&self, etcd: &Etcd, request: &TxnRequest) -> Result<TxnResponse, Status> {
        let _counted = self.count();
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
        let etcd = etcd.clone();
        self.queue(Part { op, keys, reply }, |parts| async move {
            // A transaction that only reads does not pass through etcd's log.
            let (reads, writes) = parts.into_iter().partition(|part| part.keys.written.is_empty());
            join_all(pack(reads).into_iter().chain(pack(writes)).map(|batch| send(&etcd, batch))).await;
        });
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
    let Some(answer) = while_awaited(etcd.txn(when(vec![], ops, vec![])), &mut replies).await else { return };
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
