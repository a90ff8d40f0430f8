//! Sends concurrent requests to ZooKeeper as the parts of one `multi` request.
//!
//! **Invariant:** a batch reports only successes, missing nodes and lost responses. After any other refusal it has had
//! no effect, and its requests are sent alone.

use bytes::Bytes;
use futures_util::future::join_all;
use tokio::sync::oneshot;
use zookeeper_client::{
    Client, CreateOptions, Error as ZkError, MultiReadResult, MultiWriteError, MultiWriteResult, Stat as ZkStat,
};

use super::requests::is_unanswered;
use super::sizes::SMALL_VALUE_BYTES;
use crate::batching::while_awaited;

/// Upper bound of the bytes that a part needs in addition to its path and value.
const PART_OVERHEAD: usize = 48;

pub(super) type Batcher = crate::batching::Batcher<Part>;

/// What a request does with its node.
enum Op {
    Get,
    List,
    Set(Bytes, Option<i32>),
    Create(Bytes, CreateOptions<'static>),
    Delete(Option<i32>),
}

/// The result of a part that has succeeded.
enum Answer {
    Read(MultiReadResult),
    Written(MultiWriteResult),
}

/// A request that waits for its batch.
pub(super) struct Part {
    client: Client,
    path: String,
    op: Op,
    /// `None` means that the request has had no effect, and is to be sent alone.
    reply: oneshot::Sender<Option<Result<Answer, ZkError>>>,
}

impl Batcher {
    pub(super) async fn get(&self, client: &Client, path: &str) -> Result<(Vec<u8>, ZkStat), ZkError> {
        match self.try_batch(client, path, Op::Get).await? {
            Some(Answer::Read(MultiReadResult::Data { data, stat })) => Ok((data, stat)),
            _ => after_sync(client, path, || client.get_data(path)).await,
        }
    }

    pub(super) async fn list(&self, client: &Client, path: &str) -> Result<Vec<String>, ZkError> {
        match self.try_batch(client, path, Op::List).await? {
            Some(Answer::Read(MultiReadResult::Children { children })) => Ok(children),
            _ => after_sync(client, path, || client.list_children(path)).await,
        }
    }

    pub(super) async fn set(
        &self,
        client: &Client,
        path: &str,
        value: &Bytes,
        version: Option<i32>,
    ) -> Result<ZkStat, ZkError> {
        match self.try_batch(client, path, Op::Set(value.clone(), version)).await? {
            Some(Answer::Written(MultiWriteResult::SetData { stat })) => Ok(stat),
            Some(_) => Err(ZkError::ConnectionLoss),
            None => client.set_data(path, value, version).await,
        }
    }

    /// Returns the full path and the stat, which is invalid with older servers, or `None` if the request is to be sent
    /// alone.
    pub(super) async fn create(
        &self,
        client: &Client,
        path: &str,
        value: &Bytes,
        options: CreateOptions<'static>,
    ) -> Result<Option<(String, ZkStat)>, ZkError> {
        match self.try_batch(client, path, Op::Create(value.clone(), options)).await? {
            Some(Answer::Written(MultiWriteResult::Create { path, stat })) => Ok(Some((path, stat))),
            Some(_) => Err(ZkError::ConnectionLoss),
            None => Ok(None),
        }
    }

    pub(super) async fn delete(&self, client: &Client, path: &str, version: Option<i32>) -> Result<(), ZkError> {
        match self.try_batch(client, path, Op::Delete(version)).await? {
            Some(_) => Ok(()),
            None => client.delete(path, version).await,
        }
    }

    async fn try_batch(&self, client: &Client, path: &str, op: Op) -> Result<Option<Answer>, ZkError> {
        if !self.is_busy() || op.bytes(path) > SMALL_VALUE_BYTES / 2 {
            return Ok(None);
        }
        let (reply, answer) = oneshot::channel();
        self.queue(Part { client: client.clone(), path: path.to_owned(), op, reply }, |parts| async move {
            join_all(pack(parts).into_iter().map(send)).await;
        });
        answer.await.unwrap_or(Some(Err(ZkError::ConnectionLoss))).transpose()
    }
}

/// Reads once the server has caught up with its leader.
pub(super) async fn after_sync<T, F: Future<Output = Result<T, ZkError>>>(
    client: &Client,
    path: &str,
    read: impl FnOnce() -> F,
) -> Result<T, ZkError> {
    // Both requests are sent at once, and the server answers them in this order.
    let caught_up = client.sync(path);
    match tokio::join!(caught_up, read()) {
        (Err(error), _) if is_unanswered(&error) => Err(error),
        (_, answer) => answer,
    }
}

/// Divides the parts into batches that belong to one session, only read or only write, and fit any server's packets.
fn pack(mut parts: Vec<Part>) -> Vec<Vec<Part>> {
    let kind = |part: &Part| (part.client.session_id().0, part.op.writes());
    parts.retain(|part| !part.reply.is_closed());
    parts.sort_by_key(kind);
    let (mut batches, mut total) = (Vec::<Vec<Part>>::new(), 0);
    for part in parts {
        let bytes = part.client.path().len() + part.op.bytes(&part.path);
        total += bytes;
        match batches.last_mut() {
            Some(batch) if total <= SMALL_VALUE_BYTES && kind(&batch[0]) == kind(&part) => batch.push(part),
            _ => {
                batches.push(vec![part]);
                total = bytes;
            }
        }
    }
    batches
}

async fn send(batch: Vec<Part>) {
    let client = batch[0].client.clone();
    let (ops, mut replies): (Vec<_>, Vec<_>) = batch.into_iter().map(|part| ((part.path, part.op), part.reply)).unzip();
    let Some(answers) = while_awaited(commit(&client, &ops), &mut replies).await else { return };
    match answers {
        Ok(answers) => {
            for (reply, answer) in replies.into_iter().zip(answers) {
                drop(reply.send(match answer {
                    Answer::Read(MultiReadResult::Error { err }) => (err == ZkError::NoNode).then_some(Err(err)),
                    answer => Some(Ok(answer)),
                }));
            }
        }
        Err(lost) => replies.into_iter().for_each(|reply| drop(reply.send(lost.clone().map(Err)))),
    }
}

/// The error is `None` after a refusal.
async fn commit(client: &Client, ops: &[(String, Op)]) -> Result<Vec<Answer>, Option<ZkError>> {
    let lost = |error| Some(error).filter(is_unanswered);
    let (mut reader, mut writer) = (client.new_multi_reader(), client.new_multi_writer());
    for (path, op) in ops {
        let added = match op {
            Op::Get => reader.add_get_data(path),
            Op::List => reader.add_get_children(path),
            Op::Set(value, version) => writer.add_set_data(path, value, *version),
            Op::Create(value, options) => writer.add_create(path, value, options),
            Op::Delete(version) => writer.add_delete(path, *version),
        };
        added.map_err(lost)?;
    }
    if !ops[0].1.writes() {
        let read = after_sync(client, "/", || reader.commit()).await.map_err(lost)?;
        return Ok(read.into_iter().map(Answer::Read).collect());
    }
    match writer.commit().await {
        Ok(written) => Ok(written.into_iter().map(Answer::Written).collect()),
        Err(MultiWriteError::OperationFailed { .. }) => Err(None),
        Err(MultiWriteError::RequestFailed { source }) => Err(lost(source)),
    }
}

impl Op {
    fn writes(&self) -> bool {
        !matches!(self, Op::Get | Op::List)
    }

    fn bytes(&self, path: &str) -> usize {
        let value = match self {
            Op::Set(value, _) | Op::Create(value, _) => value.len(),
            Op::Get | Op::List | Op::Delete(_) => 0,
        };
        PART_OVERHEAD + path.len() + value
    }
}
