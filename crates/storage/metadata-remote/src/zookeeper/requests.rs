//! Translates store operations to ZooKeeper requests and interprets the responses.

use std::future::Future;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use metadata::{CreateMode, Created, Expected, Incarnation, MetadataError, Node, Revision, Stat, parent_of};
use tokio::time::{Instant, timeout_at};
use zookeeper_client::{Client, CreateMode as ZkMode, Error as ZkError, MultiWriteError, Stat as ZkStat};

use super::batching::after_sync;
use super::revisions::{self, Change};
use super::session::ZooKeeperSession;
use super::sizes::SizeLimits;
use crate::batching::Counted;
use crate::remote::InFlight;

/// Delay before a request is sent again. The client library waits for a connection by itself; this delay prevents a
/// busy loop against a server that closes connections immediately.
const RETRY_AFTER: Duration = Duration::from_millis(20);

/// Maximum number of concurrent requests of one recursive deletion.
const MAX_CONCURRENT_REQUESTS: usize = 64;

/// One store operation with its deadline.
pub(super) struct Request<'a> {
    session: &'a ZooKeeperSession,
    deadline: Instant,
    /// Whether the value is so large that a server might close the connection. Such a value is not sent twice.
    is_large: bool,
    value_bytes: usize,
    _permit: InFlight<'a>,
    _counted: Counted<'a>,
}

/// Why a ZooKeeper request failed.
enum RequestError {
    /// ZooKeeper rejected the request, which had no effect.
    Refused(ZkError),
    /// The connection broke or the deadline passed before the response arrived.
    Unanswered(Arc<str>),
    /// The final error is already known, so nothing more is sent to ZooKeeper.
    Failed(MetadataError),
}

impl<'a> Request<'a> {
    /// Starts an operation, waiting for in-flight capacity for a value of `bytes` bytes.
    pub(super) async fn begin(session: &'a ZooKeeperSession, bytes: usize) -> Result<Request<'a>, MetadataError> {
        let deadline = Instant::now() + session.operation_timeout;
        Ok(Request {
            session,
            deadline,
            is_large: SizeLimits::exceeds_default_limit(bytes),
            value_bytes: bytes,
            _permit: session.in_flight.acquire(bytes, deadline).await?,
            _counted: session.batcher.count(),
        })
    }

    pub(super) async fn get(self, path: &str) -> Result<Option<Node>, MetadataError> {
        let batcher = &self.session.batcher;
        let read =
            self.repeat(|client: Client| async move { Ok((batcher.get(&client, path).await?, client.session_id().0)) });
        match read.await {
            Ok(((value, stat), session)) => Ok(Some(Node { value: value.into(), stat: convert(&stat, session) })),
            Err(RequestError::Refused(ZkError::NoNode)) => Ok(None),
            Err(fault) => Err(read_error(path, fault)),
        }
    }

    pub(super) async fn exists(self, path: &str) -> Result<bool, MetadataError> {
        let read = self.read(path, |client: Client| async move { client.check_stat(path).await });
        read.await.map(|stat| stat.is_some()).map_err(|fault| read_error(path, fault))
    }

    /// Returns when this server has applied a transaction that was proposed after the call.
    pub(super) async fn reach_quorum(self) -> Result<(), MetadataError> {
        let commit = |client: Client| async move {
            let mut writer = client.new_multi_writer();
            writer.add_check_version("/", -1)?;
            match writer.commit().await {
                // A transaction whose check has failed, as for lack of a right, is committed too.
                Ok(_) | Err(MultiWriteError::OperationFailed { .. }) => Ok(()),
                Err(MultiWriteError::RequestFailed { source }) => Err(source),
            }
        };
        self.repeat(commit).await.map_err(|fault| read_error("/", fault))
    }

    pub(super) async fn children(self, path: &str) -> Result<Vec<String>, MetadataError> {
        match self.list(path).await {
            Ok(names) => Ok(names),
            Err(fault) => Err(read_error(path, fault)),
        }
    }

    async fn list(&self, path: &str) -> Result<Vec<String>, RequestError> {
        match self.repeat(|client: Client| async move { self.session.batcher.list(&client, path).await }).await {
            Ok(mut names) => {
                names.sort_unstable();
                Ok(names)
            }
            Err(RequestError::Refused(ZkError::NoNode)) => Ok(Vec::new()),
            Err(fault) => Err(fault),
        }
    }

    pub(super) async fn put(self, path: &str, value: &Bytes, expected: Expected) -> Result<Stat, MetadataError> {
        match expected {
            Expected::Any => loop {
                match self.set(path, value, None).await {
                    Err(RequestError::Refused(ZkError::NoNode)) => {}
                    result => return result.map_err(|fault| write_error(path, fault)),
                }
                // If another client creates the node first, the next iteration overwrites it, as if that creation had
                // preceded this call.
                match self.add(path, value, ZkMode::Persistent).await {
                    Err(RequestError::Refused(ZkError::NodeExists)) => {}
                    Ok((_, stat)) => return Ok(stat),
                    Err(fault) => return Err(self.not_added(path, fault).await),
                }
            },
            Expected::Absent => match self.add(path, value, ZkMode::Persistent).await {
                Ok((_, stat)) => Ok(stat),
                Err(RequestError::Refused(ZkError::NodeExists)) => Err(self.mismatch(path, expected).await),
                Err(fault) => Err(self.not_added(path, fault).await),
            },
            Expected::Version(version) => {
                // No node has a negative version, and ZooKeeper would read one as "any version".
                let Some(version) = i32::try_from(version).ok().filter(|version| *version >= 0) else {
                    return Err(self.mismatch(path, expected).await);
                };
                match self.set(path, value, Some(version)).await {
                    Ok(stat) => Ok(stat),
                    Err(RequestError::Refused(ZkError::BadVersion | ZkError::NoNode)) => {
                        Err(self.mismatch(path, expected).await)
                    }
                    Err(fault) => Err(write_error(path, fault)),
                }
            }
            Expected::Revision(revision) => {
                let written = Box::pin(self.change_revision(path, revision, Change::Set(value))).await?;
                written.ok_or_else(|| MetadataError::OutcomeUnknown { reason: "ZooKeeper has sent no stat".into() })
            }
        }
    }

    /// Writes or deletes exactly this revision of a node, as [`revisions`] explains. Returns the stat after a write.
    async fn change_revision(
        &self,
        path: &str,
        revision: Revision,
        change: Change<'_>,
    ) -> Result<Option<Stat>, MetadataError> {
        let counter = &*revisions::counter_of(path);
        while !self.is_past_deadline() {
            let read = self.read(path, |client: Client| async move {
                // The server answers in this order.
                let count = client.check_stat(counter);
                let node = client.check_stat(path);
                tokio::try_join!(count, node)
            });
            let (count, node) = read.await.map_err(|fault| read_error(path, fault))?;
            if node.is_none() && matches!(change, Change::Delete) {
                return Err(MetadataError::NotFound { path: path.into() });
            }
            Expected::Revision(revision).check(path, node.map(|node| convert(&node, 0).revision()))?;
            let Some((count, node)) = count.zip(node) else {
                self.add_with_parents(counter).await.map_err(|fault| read_error(counter, fault))?;
                continue;
            };
            let commit = |client: Client| async move {
                let stat = change.commit(&client, (counter, count.version), (path, node.version)).await?;
                Ok(stat.map(|stat| convert(&stat, client.session_id().0)))
            };
            match self.write(true, commit).await {
                // The next read tells whether the node has changed, or only the counter.
                Err(RequestError::Refused(ZkError::BadVersion | ZkError::NoNode)) => {}
                written => return written.map_err(|fault| write_error(path, fault)),
            }
        }
        Err(MetadataError::Unreachable { reason: "too many concurrent deletions have delayed the write".into() })
    }

    pub(super) async fn create(self, path: &str, value: &Bytes, mode: CreateMode) -> Result<Created, MetadataError> {
        let zk_mode = match mode {
            CreateMode::Persistent => ZkMode::Persistent,
            CreateMode::Ephemeral => ZkMode::Ephemeral,
            CreateMode::PersistentSequential => ZkMode::PersistentSequential,
            CreateMode::EphemeralSequential => ZkMode::EphemeralSequential,
        };
        match self.add(path, value, zk_mode).await {
            Ok((path, stat)) => Ok(Created { path, stat }),
            Err(RequestError::Refused(ZkError::NodeExists)) => Err(self.mismatch(path, Expected::Absent).await),
            Err(fault) => Err(self.not_added(path, fault).await),
        }
    }

    pub(super) async fn delete(self, path: &str, expected: Expected) -> Result<(), MetadataError> {
        let version = match expected {
            Expected::Any => None,
            Expected::Version(version) if (0..=i64::from(i32::MAX)).contains(&version) => Some(version as i32),
            Expected::Absent | Expected::Version(_) => return Err(self.mismatch_of_existing(path, expected).await),
            Expected::Revision(revision) => {
                Box::pin(self.change_revision(path, revision, Change::Delete)).await?;
                self.session.attempts.forget(path);
                return Ok(());
            }
        };
        let (may_resend, batcher) = (version.is_some(), &self.session.batcher);
        match self.write(may_resend, |client: Client| async move { batcher.delete(&client, path, version).await }).await
        {
            Ok(()) => {
                self.session.attempts.forget(path);
                Ok(())
            }
            Err(RequestError::Refused(ZkError::BadVersion)) => Err(self.mismatch_of_existing(path, expected).await),
            Err(fault) => Err(write_error(path, fault)),
        }
    }

    /// Deletes the subtree level by level, leaves first. Every step is safe to repeat, so lost responses are harmless.
    pub(super) async fn delete_recursive(self, path: &str) -> Result<(), MetadataError> {
        let failed = |fault| write_error(path, fault);
        loop {
            let mut levels = vec![vec![path.to_owned()]];
            while let Some(level) = levels.last().filter(|level| !level.is_empty()) {
                let lists: Vec<_> = level.iter().map(|parent| self.paths_below(parent)).collect();
                let below = stream::iter(lists).buffered(MAX_CONCURRENT_REQUESTS).try_collect::<Vec<_>>().await;
                levels.push(below.map_err(failed)?.concat());
            }
            let mut all_deleted = true;
            for level in levels.iter().rev() {
                let deletions: Vec<_> = level.iter().map(|node| self.delete_leaf(node)).collect();
                let gone = stream::iter(deletions).buffered(MAX_CONCURRENT_REQUESTS).try_collect::<Vec<_>>().await;
                all_deleted &= gone.map_err(failed)?.iter().all(|gone| *gone);
            }
            if all_deleted {
                return Ok(());
            }
        }
    }

    async fn paths_below(&self, parent: &str) -> Result<Vec<String>, RequestError> {
        Ok(self.list(parent).await?.into_iter().map(|child| format!("{parent}/{child}")).collect())
    }

    /// Deletes a node and returns whether it is gone. It is not if another client has added a child in the meantime.
    async fn delete_leaf(&self, path: &str) -> Result<bool, RequestError> {
        match self.repeat(|client: Client| async move { client.delete(path, None).await }).await {
            Ok(()) | Err(RequestError::Refused(ZkError::NoNode)) => {
                self.session.attempts.forget(path);
                Ok(true)
            }
            Err(RequestError::Refused(ZkError::NotEmpty)) => Ok(false),
            Err(fault) => Err(fault),
        }
    }

    /// Overwrites a node.
    async fn set(&self, path: &str, value: &Bytes, version: Option<i32>) -> Result<Stat, RequestError> {
        let set = |client: Client| async move {
            self.session
                .batcher
                .set(&client, path, value, version)
                .await
                .map(|stat| convert(&stat, client.session_id().0))
        };
        self.write(version.is_some(), set).await
    }

    /// Adds a node after adding its missing parents, and returns its full path.
    async fn add(&self, path: &str, value: &Bytes, mode: ZkMode) -> Result<(String, Stat), RequestError> {
        loop {
            let added = match mode {
                ZkMode::Ephemeral => self.add_ephemeral(path, value).await,
                _ => self.add_once(path, value, mode).await,
            };
            match added {
                Err(RequestError::Refused(ZkError::NoNode)) => {
                    let parent = match path.strip_suffix('/') {
                        Some(parent) => parent,
                        None => parent_of(path).unwrap_or("/"),
                    };
                    self.add_with_parents(parent).await?;
                }
                result => return result,
            }
        }
    }

    /// Adds an empty, persistent node and its parents, unless they exist.
    async fn add_with_parents(&self, path: &str) -> Result<(), RequestError> {
        let options = &self.session.connector.new_node(ZkMode::Persistent);
        self.repeat(|client: Client| async move { client.mkdir(path, options).await }).await
    }

    async fn add_once(&self, path: &str, value: &Bytes, mode: ZkMode) -> Result<(String, Stat), RequestError> {
        let sequential = matches!(mode, ZkMode::PersistentSequential | ZkMode::EphemeralSequential);
        let create = |client: Client| async move {
            let (batcher, options) = (&self.session.batcher, self.session.connector.new_node(mode));
            if let Some((path, stat)) = batcher.create(&client, path, value, options.clone()).await? {
                let stat = match stat.is_invalid() {
                    true => batcher.get(&client, &path).await.ok().map(|(_, stat)| stat),
                    false => Some(stat),
                };
                // The next write of a persistent node needs its incarnation. Any other creation has succeeded without it.
                if stat.is_none() && matches!(mode, ZkMode::Persistent) {
                    return Err(ZkError::ConnectionLoss);
                }
                let found = stat.map(|stat| convert(&stat, 0));
                let incarnation = found.map_or(Incarnation::NOT_STORED, |found| found.incarnation);
                let created_ms = found.map_or(0, |found| found.created_ms);
                let ephemeral = matches!(mode, ZkMode::Ephemeral | ZkMode::EphemeralSequential);
                let stat =
                    Stat { incarnation, version: 0, created_ms, modified_ms: created_ms, ephemeral, mine: ephemeral };
                return Ok((path, stat));
            }
            let (stat, sequence) = client.create(path, value, &options).await?;
            let path = if sequential { format!("{path}{sequence}") } else { path.to_owned() };
            Ok((path, convert(&stat, client.session_id().0)))
        };
        self.write(!sequential, create).await
    }

    /// Adds an ephemeral node. If the response is lost, the node's owner may still show that the request succeeded.
    async fn add_ephemeral(&self, path: &str, value: &Bytes) -> Result<(String, Stat), RequestError> {
        self.session.attempts.begin(path);
        let added = self.add_once(path, value, ZkMode::Ephemeral).await;
        match &added {
            Err(RequestError::Refused(_)) => self.session.attempts.refused(path),
            Err(RequestError::Unanswered(_)) if self.session.attempts.was_single_attempt(path) => {
                let found = self.read(path, |client: Client| async move {
                    Ok(client.check_stat(path).await?.map(|stat| convert(&stat, client.session_id().0)))
                });
                if let Ok(Some(stat)) = found.await
                    && stat.mine
                    && self.session.attempts.was_single_attempt(path)
                {
                    return Ok((path.to_owned(), stat));
                }
            }
            _ => {}
        }
        added
    }

    /// Converts the error of a failed creation. ZooKeeper does not say which ancestor is ephemeral, so this finds the
    /// nearest one that exists.
    async fn not_added(&self, path: &str, fault: RequestError) -> MetadataError {
        if !matches!(fault, RequestError::Refused(ZkError::NoChildrenForEphemerals)) {
            return write_error(path, fault);
        }
        let mut at = parent_of(path).unwrap_or("/");
        while let Ok(None) = self.read(at, |client: Client| async move { client.check_stat(at).await }).await {
            at = parent_of(at).unwrap_or("/");
        }
        MetadataError::EphemeralParent { path: at.into() }
    }

    /// Reads the node's current version to build the `BadVersion` error.
    async fn mismatch(&self, path: &str, expected: Expected) -> MetadataError {
        match self.read(path, |client: Client| async move { client.check_stat(path).await }).await {
            Ok(stat) => {
                let found = stat.map(|stat| i64::from(stat.version));
                MetadataError::BadVersion { path: path.into(), expected, found }
            }
            Err(fault) => read_error(path, fault),
        }
    }

    /// Works like [`Request::mismatch`], but reports a missing node as `NotFound`.
    async fn mismatch_of_existing(&self, path: &str, expected: Expected) -> MetadataError {
        match self.mismatch(path, expected).await {
            MetadataError::BadVersion { path, found: None, .. } => MetadataError::NotFound { path },
            other => other,
        }
    }

    /// Performs a `sync` and a read, retrying until there is a response or the deadline passes.
    async fn read<T, F: Future<Output = Result<T, ZkError>>>(
        &self,
        path: &str,
        read: impl Fn(Client) -> F,
    ) -> Result<T, RequestError> {
        self.repeat(|client: Client| {
            // The future sends nothing until it is polled.
            let answer = read(client.clone());
            async move { after_sync(&client, path, || answer).await }
        })
        .await
    }

    /// Performs a request that is safe to repeat, retrying until there is a response or the deadline passes.
    async fn repeat<T, F: Future<Output = Result<T, ZkError>>>(
        &self,
        call: impl Fn(Client) -> F,
    ) -> Result<T, RequestError> {
        loop {
            match self.once(call(self.session.client().map_err(RequestError::Failed)?)).await {
                Err(RequestError::Unanswered(_)) if !self.is_past_deadline() => tokio::time::sleep(RETRY_AFTER).await,
                result => return result,
            }
        }
    }

    /// Performs a write. With `may_resend` it is sent again after a lost response, and then only success settles the
    /// outcome.
    async fn write<T, F: Future<Output = Result<T, ZkError>>>(
        &self,
        may_resend: bool,
        call: impl Fn(Client) -> F,
    ) -> Result<T, RequestError> {
        let client = self.session.client().map_err(RequestError::Failed)?;
        let lost = match self.once(call(client.clone())).await {
            Err(RequestError::Unanswered(lost)) if may_resend && !self.is_large => lost,
            result => return result,
        };
        while !self.is_past_deadline() {
            match self.once(call(client.clone())).await {
                Ok(done) => return Ok(done),
                Err(RequestError::Unanswered(_)) => {
                    let probing = Box::pin(self.session.sizes.finds_low_limit(self.value_bytes));
                    if matches!(timeout_at(self.deadline, probing).await, Ok(Ok(true))) {
                        break;
                    }
                    tokio::time::sleep(RETRY_AFTER).await;
                }
                Err(RequestError::Refused(_) | RequestError::Failed(_)) => break,
            }
        }
        Err(RequestError::Unanswered(lost))
    }

    /// Makes one attempt of a call, and classifies its failure.
    async fn once<T>(&self, call: impl Future<Output = Result<T, ZkError>>) -> Result<T, RequestError> {
        match timeout_at(self.deadline, self.session.connector.answer(call)).await {
            Ok(Ok(done)) => Ok(done),
            Ok(Err(ZkError::SessionExpired | ZkError::AuthFailed | ZkError::ClientClosed)) => {
                Err(RequestError::Failed(MetadataError::SessionLost))
            }
            Ok(Err(error)) if is_unanswered(&error) => Err(RequestError::Unanswered(error.to_string().into())),
            Ok(Err(error)) => Err(RequestError::Refused(error)),
            Err(_) => {
                let within = self.session.operation_timeout;
                Err(RequestError::Unanswered(format!("ZooKeeper did not answer within {within:?}").into()))
            }
        }
    }

    fn is_past_deadline(&self) -> bool {
        Instant::now() >= self.deadline
    }
}

/// An error code of ZooKeeper for which the client has no name.
const BAD_ARGUMENTS: i32 = -8;

/// Returns whether the error is anything other than a response of the server. Unknown errors count as unanswered,
/// because they must not be reported as "nothing happened".
pub(super) fn is_unanswered(error: &ZkError) -> bool {
    !matches!(
        error,
        ZkError::NoNode
            | ZkError::NoAuth
            | ZkError::BadArguments(_)
            | ZkError::BadVersion
            | ZkError::NoChildrenForEphemerals
            | ZkError::NodeExists
            | ZkError::NotEmpty
            | ZkError::InvalidAcl
            | ZkError::NotReadOnly
            | ZkError::QuotaExceeded
            | ZkError::Throttled
            | ZkError::MarshallingError
            | ZkError::Unimplemented
            | ZkError::UnexpectedErrorCode(BAD_ARGUMENTS)
            | ZkError::SessionExpired
            | ZkError::AuthFailed
            | ZkError::ClientClosed
    )
}

fn read_error(path: &str, fault: RequestError) -> MetadataError {
    match fault {
        RequestError::Failed(error) => error,
        RequestError::Unanswered(reason) => MetadataError::Unreachable { reason },
        RequestError::Refused(error) => refused(path, error),
    }
}

fn write_error(path: &str, fault: RequestError) -> MetadataError {
    match fault {
        RequestError::Failed(error) => error,
        RequestError::Unanswered(reason) => MetadataError::OutcomeUnknown { reason },
        RequestError::Refused(error) => refused(path, error),
    }
}

/// Converts the rejections that do not depend on the call's expected version.
fn refused(path: &str, error: ZkError) -> MetadataError {
    match error {
        ZkError::NoNode => MetadataError::NotFound { path: path.into() },
        ZkError::NotEmpty => MetadataError::NotEmpty { path: path.into() },
        // It must refer to the path, because all other arguments are fixed.
        ZkError::BadArguments(_) | ZkError::UnexpectedErrorCode(BAD_ARGUMENTS) => MetadataError::InvalidPath {
            path: path.into(),
            reason: "ZooKeeper does not allow control characters, or `.` and `..` as names",
        },
        other => MetadataError::Io(Arc::new(io::Error::other(format!("ZooKeeper refused `{path}`: {other}")))),
    }
}

fn convert(stat: &ZkStat, session: i64) -> Stat {
    Stat {
        incarnation: Incarnation(stat.czxid.try_into().unwrap_or_default()),
        version: stat.version.into(),
        created_ms: stat.ctime.try_into().unwrap_or_default(),
        modified_ms: stat.mtime.try_into().unwrap_or_default(),
        ephemeral: stat.ephemeral_owner != 0,
        mine: stat.ephemeral_owner == session,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_error_code_does_not_prove_a_refusal() {
        // A system error, an operation timeout, a request timeout, and bad arguments.
        let unanswered = [-1, -7, -122, -8].map(|code| is_unanswered(&ZkError::UnexpectedErrorCode(code)));
        assert_eq!(unanswered, [true, true, true, false]);
    }
}
