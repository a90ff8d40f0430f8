//! What one call of the store means as transactions of etcd, and what their answers mean.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::SemaphorePermit;
use tokio::time::{Instant, sleep, timeout_at};
use tonic::{Code, Status};

use super::session::Keeper;
use super::wire::proto::{Compare, KeyValue, RangeRequest, RangeResponse, RequestOp, TxnRequest, TxnResponse};
use super::wire::{self, Failure, inner, key, nested, seen, when};
use crate::{CreateMode, Created, Expected, MetadataError, Node, Stat, parent_of};

/// Before something is sent again.
const RETRY_AFTER: Duration = Duration::from_millis(50);
/// Longest wait for the answer to something that can be repeated, perhaps by another server.
const TRY_WITHIN: Duration = Duration::from_secs(5);
/// Keys that are listed at once.
const PAGE_KEYS: i64 = 1000;
/// etcd's default for the largest request (`--max-request-bytes`).
const DEFAULT_MAX_REQUEST_BYTES: usize = 1_572_864;

/// One call, with its deadline.
pub(super) struct Request<'a> {
    keeper: &'a Keeper,
    deadline: Instant,
    _room: SemaphorePermit<'a>,
}

/// Why a request was not done.
enum Fault {
    /// Nothing happened.
    Refused(Status),
    /// No answer came; it may have happened.
    Unanswered(Arc<str>),
    /// It never left.
    NotSent(Arc<str>),
    /// There is nothing to say to etcd about it.
    Failed(MetadataError),
}

/// Whether a write may be sent again when its answer is lost.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Again {
    /// It names what it expects, so that success proves that it happened, and once.
    Expecting,
    /// The second could act on what others did in between.
    Never,
}

impl<'a> Request<'a> {
    /// Waits for room for a value of `bytes`.
    pub(super) async fn begin(keeper: &'a Keeper, bytes: usize) -> Result<Request<'a>, MetadataError> {
        let deadline = Instant::now() + keeper.operation_timeout;
        Ok(Request { keeper, deadline, _room: keeper.room.enter(bytes, deadline).await? })
    }

    pub(super) async fn get(self, path: &str) -> Result<Option<Node>, MetadataError> {
        let lease = self.keeper.lease()?;
        let request = RangeRequest { key: key(path), ..RangeRequest::default() };
        let answer = self.read(&request).await.map_err(|fault| of_read(path, fault))?;
        let found = answer.kvs.into_iter().next().map(|kv| Node { stat: stat(&kv, lease), value: kv.value });
        Ok(found.or_else(|| (path == "/").then(root)))
    }

    pub(super) async fn exists(self, path: &str) -> Result<bool, MetadataError> {
        self.keeper.lease()?;
        let request = RangeRequest { key: key(path), count_only: true, ..RangeRequest::default() };
        let answer = self.read(&request).await.map_err(|fault| of_read(path, fault))?;
        Ok(answer.count > 0 || path == "/")
    }

    /// In pages, of one revision; what lies below a child is passed over.
    pub(super) async fn children(self, path: &str) -> Result<Vec<String>, MetadataError> {
        self.keeper.lease()?;
        let (start, range_end) = wire::below(path);
        let skip = start.len();
        let mut names = BTreeSet::new();
        let mut request = RangeRequest {
            key: start.clone(),
            range_end,
            limit: PAGE_KEYS,
            keys_only: true,
            ..RangeRequest::default()
        };
        loop {
            let answer = match self.read(&request).await {
                // The revision was compacted under our hands.
                Err(Fault::Refused(status)) if status.code() == Code::OutOfRange && request.revision > 0 => {
                    names.clear();
                    request = RangeRequest { key: start.clone(), revision: 0, ..request };
                    continue;
                }
                other => other.map_err(|fault| of_read(path, fault))?,
            };
            let keys = answer.kvs.iter().filter_map(|kv| std::str::from_utf8(kv.key.get(skip..)?).ok());
            let name_of = |rest: &str| rest.split('/').next().unwrap_or_default().to_owned();
            names.extend(keys.map(name_of).filter(|name| !name.is_empty()));
            let Some(last) = answer.kvs.last().filter(|_| answer.more) else {
                return Ok(names.into_iter().collect());
            };
            request.revision = answer.header.map_or(0, |header| header.revision).max(request.revision);
            request.key = after(&last.key, skip);
        }
    }

    pub(super) async fn put(self, path: &str, value: &Bytes, expected: Expected) -> Result<Stat, MetadataError> {
        self.keeper.lease()?;
        let failed = |fault| of_write(path, value, fault);
        match expected {
            // In one transaction the value would travel twice.
            Expected::Any => loop {
                if let Ok(stat) =
                    self.overwrite(path, value, wire::is_there(path), Again::Never).await.map_err(failed)?
                {
                    return Ok(stat);
                }
                match self.add(path, value, 0).await.map_err(failed)? {
                    // Somebody was faster.
                    Err(error) if error.is_bad_version() => {}
                    result => return result,
                }
            },
            Expected::Absent => self.add(path, value, 0).await.map_err(failed)?,
            Expected::Version(version) => {
                // No node has a negative version, in etcd's count none below 1.
                let is_expected = wire::version_is(path, if version < 0 { -1 } else { version.saturating_add(1) });
                let written = self.overwrite(path, value, is_expected, Again::Expecting).await.map_err(failed)?;
                written.map_err(|found| MetadataError::BadVersion { path: path.into(), expected, found })
            }
        }
    }

    /// Another value for a node as expected; otherwise the version that was found.
    async fn overwrite(
        &self,
        path: &str,
        value: &Bytes,
        is_expected: Compare,
        again: Again,
    ) -> Result<Result<Stat, Option<i64>>, Fault> {
        let lease = self.keeper.lease().map_err(Fault::Failed)?;
        let txn = when(vec![is_expected], vec![wire::look(path), wire::overwrite(path, value)], vec![wire::look(path)]);
        let answer = self.write(again, &txn).await?;
        let before = answer.responses.first().and_then(seen);
        match (answer.succeeded, before) {
            (true, Some(before)) => Ok(Ok(Stat { version: before.version, ..stat(before, lease) })),
            (true, None) => Err(Fault::Failed(nonsense(path))),
            (false, found) => Ok(Err(found.map(|kv| kv.version - 1))),
        }
    }

    pub(super) async fn create(self, path: &str, value: &Bytes, mode: CreateMode) -> Result<Created, MetadataError> {
        let lease = if mode.is_ephemeral() { self.keeper.lease()? } else { 0 };
        if mode.is_sequential() {
            return self.create_numbered(path, value, lease).await;
        }
        let stat = if mode.is_ephemeral() {
            self.add_ephemeral(path, value, lease).await?
        } else {
            self.add(path, value, lease).await.map_err(|fault| of_write(path, value, fault))??
        };
        Ok(Created { path: path.into(), stat })
    }

    /// A number is taken for good before the node is added: whatever happens then, nobody gets it again.
    async fn create_numbered(&self, prefix: &str, value: &Bytes, lease: i64) -> Result<Created, MetadataError> {
        let parent = match prefix.strip_suffix('/') {
            Some("") => "/",
            Some(parent) => parent,
            None => parent_of(prefix).unwrap_or("/"),
        };
        loop {
            let number = self.take_number(parent).await?;
            let path = format!("{prefix}{number:010}");
            let txn = when(vec![], vec![nested(self.adding(&path, value, lease))], vec![]);
            let answer = self.write(Again::Never, &txn).await.map_err(|fault| of_write(&path, value, fault))?;
            match added(&path, inner(answer.responses.first()), lease, lease) {
                Ok(stat) => return Ok(Created { path, stat }),
                // The parent was deleted once, and counts from 0 again.
                Err(error) if error.is_bad_version() => {}
                Err(error) => return Err(error),
            }
        }
    }

    async fn take_number(&self, parent: &str) -> Result<i64, MetadataError> {
        let counted = when(vec![wire::is_not_ephemeral(parent)], vec![wire::look(parent), wire::touch(parent)], vec![]);
        let nothing = Bytes::new();
        let first = nested(self.adding(parent, &nothing, 0));
        let txn = when(vec![wire::is_there(parent)], vec![nested(counted)], vec![first]);
        // A lost number is no harm, so this may be repeated.
        let answer = self.repeat(&txn).await.map_err(|fault| of_write(parent, &nothing, fault))?;
        let answered = inner(answer.responses.first());
        if !answer.succeeded {
            return added(parent, answered, 0, 0).map(|stat| stat.version);
        }
        match answered {
            Some(counted) if counted.succeeded => {
                counted.responses.first().and_then(seen).map(|before| before.version).ok_or_else(|| nonsense(parent))
            }
            _ => Err(MetadataError::EphemeralParent { path: parent.into() }),
        }
    }

    /// A node that must not be there yet.
    async fn add(&self, path: &str, value: &Bytes, lease: i64) -> Result<Result<Stat, MetadataError>, Fault> {
        let txn = when(vec![], vec![nested(self.adding(path, value, lease))], vec![]);
        let answer = self.write(Again::Expecting, &txn).await?;
        Ok(added(path, inner(answer.responses.first()), lease, lease))
    }

    async fn add_ephemeral(&self, path: &str, value: &Bytes, lease: i64) -> Result<Stat, MetadataError> {
        let attempts = &self.keeper.attempts;
        attempts.begin(path);
        let fault = match self.add(path, value, lease).await {
            Ok(result) => {
                if result.is_err() {
                    attempts.refused(path);
                }
                return result;
            }
            Err(fault) => fault,
        };
        match &fault {
            Fault::Refused(_) | Fault::NotSent(_) => attempts.refused(path),
            Fault::Unanswered(_) if attempts.was_only_one(path) => {
                let look = RangeRequest { key: key(path), keys_only: true, ..RangeRequest::default() };
                if let Ok(found) = self.read(&look).await
                    && let Some(kv) = found.kvs.first().filter(|kv| kv.lease == lease)
                    && attempts.was_only_one(path)
                {
                    return Ok(stat(kv, lease));
                }
            }
            _ => {}
        }
        Err(of_write(path, value, fault))
    }

    pub(super) async fn delete(self, path: &str, expected: Expected) -> Result<(), MetadataError> {
        self.keeper.lease()?;
        let is_expected = match expected {
            Expected::Any => wire::is_there(path),
            Expected::Version(version) if version >= 0 => wire::version_is(path, version.saturating_add(1)),
            // No node has such a version.
            Expected::Absent | Expected::Version(_) => wire::version_is(path, -1),
        };
        loop {
            // If it takes effect late, it must not remove what somebody has put in the node's place, like the next holder's lock.
            let known = self.keeper.revision();
            let txn = when(
                vec![is_expected.clone(), wire::is_not_newer(path, known), wire::has_nothing_below(path)],
                vec![wire::remove(path)],
                vec![wire::look(path), wire::look_below(path)],
            );
            let answer = self.write(Again::Expecting, &txn).await;
            let answer = answer.map_err(|fault| of_write(path, &Bytes::new(), fault))?;
            if answer.succeeded {
                self.keeper.attempts.forget(path);
                return Ok(());
            }
            let Some(found) = answer.responses.first().and_then(seen) else {
                return Err(MetadataError::NotFound { path: path.into() });
            };
            if found.create_revision > known {
                // Created by others since we last heard of the server. By now we have.
                continue;
            }
            let found = found.version - 1;
            let as_expected = match expected {
                Expected::Any => true,
                Expected::Version(version) => version == found,
                Expected::Absent => false,
            };
            if as_expected {
                return Err(MetadataError::NotEmpty { path: path.into() });
            }
            return Err(MetadataError::BadVersion { path: path.into(), expected, found: Some(found) });
        }
    }

    /// At once, and as often as one likes.
    pub(super) async fn delete_recursive(self, path: &str) -> Result<(), MetadataError> {
        self.keeper.lease()?;
        let txn = when(vec![], vec![wire::remove(path), wire::remove_below(path)], vec![]);
        self.repeat(&txn).await.map(drop).map_err(|fault| of_write(path, &Bytes::new(), fault))
    }

    /// The transaction that adds a node and its missing parents, unless it is there or an ancestor is ephemeral. When it
    /// does not succeed, it shows the node and then its ancestors, nearest first.
    fn adding(&self, path: &str, value: &Bytes, lease: i64) -> TxnRequest {
        let ancestors = ancestors(path);
        let mut compare = vec![wire::version_is(path, 0)];
        compare.extend(ancestors.iter().map(|ancestor| wire::is_not_ephemeral(ancestor)));
        let nothing = Bytes::new();
        let add_missing = |ancestor: &&str| {
            nested(when(vec![wire::version_is(ancestor, 0)], vec![wire::add(ancestor, &nothing, 0)], vec![]))
        };
        let mut success: Vec<RequestOp> = ancestors.iter().rev().map(add_missing).collect();
        success.push(wire::add(path, value, lease));
        let mut failure = vec![wire::look(path)];
        failure.extend(ancestors.iter().map(|ancestor| wire::look(ancestor)));
        when(compare, success, failure)
    }

    /// A linearizable read, repeated until it is answered.
    async fn read(&self, request: &RangeRequest) -> Result<RangeResponse, Fault> {
        loop {
            match self.once(self.soon(), self.keeper.etcd.range(request.clone())).await {
                Ok(answer) => {
                    self.keeper.saw(answer.header.map_or(0, |header| header.revision));
                    return Ok(answer);
                }
                Err(Fault::Unanswered(_) | Fault::NotSent(_)) if !self.is_late() => sleep(RETRY_AFTER).await,
                Err(fault) => return Err(fault),
            }
        }
    }

    /// A transaction that can be done any number of times, until it is answered.
    async fn repeat(&self, txn: &TxnRequest) -> Result<TxnResponse, Fault> {
        loop {
            match self.txn(self.soon(), txn).await {
                Err(Fault::Unanswered(_) | Fault::NotSent(_)) if !self.is_late() => sleep(RETRY_AFTER).await,
                result => return result,
            }
        }
    }

    /// A transaction that writes. One that never left is sent until it does; one whose answer was lost, if it may be.
    async fn write(&self, again: Again, txn: &TxnRequest) -> Result<TxnResponse, Fault> {
        let lost = loop {
            match self.txn(self.deadline, txn).await {
                Err(Fault::NotSent(_)) if !self.is_late() => sleep(RETRY_AFTER).await,
                Err(Fault::Unanswered(lost)) if again == Again::Expecting => break lost,
                result => return result,
            }
        };
        while !self.is_late() {
            match self.txn(self.deadline, txn).await {
                Ok(answer) if happened(&answer) => return Ok(answer),
                Err(Fault::Unanswered(_) | Fault::NotSent(_)) => sleep(RETRY_AFTER).await,
                _ => break,
            }
        }
        Err(Fault::Unanswered(lost))
    }

    async fn txn(&self, deadline: Instant, txn: &TxnRequest) -> Result<TxnResponse, Fault> {
        let answer = self.once(deadline, self.keeper.etcd.txn(txn.clone())).await?;
        self.keeper.saw(answer.header.map_or(0, |header| header.revision));
        Ok(answer)
    }

    async fn once<T>(&self, deadline: Instant, call: impl Future<Output = Result<T, Status>>) -> Result<T, Fault> {
        let status = match timeout_at(deadline, call).await {
            Ok(Ok(answer)) => return Ok(answer),
            Ok(Err(status)) => status,
            Err(_) => {
                let within = self.keeper.operation_timeout;
                return Err(Fault::Unanswered(format!("etcd did not answer in time (at most {within:?})").into()));
            }
        };
        Err(match Failure::of(&status) {
            Failure::NotSent => Fault::NotSent(status.to_string().into()),
            Failure::Unanswered => Fault::Unanswered(status.to_string().into()),
            // The only lease that a request names is the session's.
            Failure::Refused if status.code() == Code::NotFound => Fault::Failed(MetadataError::SessionLost),
            Failure::Refused => Fault::Refused(status),
        })
    }

    fn soon(&self) -> Instant {
        self.deadline.min(Instant::now() + TRY_WITHIN)
    }

    fn is_late(&self) -> bool {
        Instant::now() >= self.deadline
    }
}

/// Whether a transaction that is sent for its effect has had it.
fn happened(answer: &TxnResponse) -> bool {
    // Those without a condition of their own hold one nested transaction that has one.
    answer.succeeded && inner(answer.responses.first()).is_none_or(|inner| inner.succeeded)
}

/// What [`Request::adding`] came to.
fn added(path: &str, answer: Option<&TxnResponse>, lease: i64, session: i64) -> Result<Stat, MetadataError> {
    let answer = answer.ok_or_else(|| nonsense(path))?;
    if answer.succeeded {
        let fresh = KeyValue { version: 1, lease, ..KeyValue::default() };
        return Ok(stat(&fresh, session));
    }
    if let Some(found) = answer.responses.first().and_then(seen) {
        let found = Some(found.version - 1);
        return Err(MetadataError::BadVersion { path: path.into(), expected: Expected::Absent, found });
    }
    let ephemeral = answer.responses.iter().filter_map(seen).find(|kv| kv.lease != 0);
    match ephemeral.and_then(|kv| std::str::from_utf8(&kv.key).ok()) {
        Some(parent) => Err(MetadataError::EphemeralParent { path: parent.into() }),
        None => Err(nonsense(path)),
    }
}

/// All nodes above, without the root; nearest first.
fn ancestors(path: &str) -> Vec<&str> {
    std::iter::successors(parent_of(path), |at| parent_of(at)).filter(|at| *at != "/").collect()
}

/// The first key that belongs to no child up to that of `last`, where children's names begin at `skip`.
fn after(last: &Bytes, skip: usize) -> Bytes {
    match last[skip..].iter().position(|byte| *byte == b'/') {
        // `0` comes right after `/`.
        Some(end) => [&last[..skip + end], b"0"].concat().into(),
        None => [last, &b"\0"[..]].concat().into(),
    }
}

fn stat(kv: &KeyValue, session: i64) -> Stat {
    Stat {
        version: kv.version - 1,
        created_ms: 0,
        modified_ms: 0,
        ephemeral: kv.lease != 0,
        mine: kv.lease != 0 && kv.lease == session,
    }
}

/// Always there, without being kept.
fn root() -> Node {
    let stat = Stat { version: 0, created_ms: 0, modified_ms: 0, ephemeral: false, mine: false };
    Node { value: Bytes::new(), stat }
}

/// The write may have had its effect, but the answer does not fit the question.
fn nonsense(path: &str) -> MetadataError {
    MetadataError::OutcomeUnknown { reason: format!("etcd's answer about `{path}` cannot be understood").into() }
}

fn of_read(path: &str, fault: Fault) -> MetadataError {
    match fault {
        Fault::Failed(error) => error,
        Fault::Unanswered(reason) | Fault::NotSent(reason) => MetadataError::Unreachable { reason },
        Fault::Refused(status) => refused(path, &status),
    }
}

fn of_write(path: &str, value: &Bytes, fault: Fault) -> MetadataError {
    match fault {
        Fault::Failed(error) => error,
        Fault::Unanswered(reason) => MetadataError::OutcomeUnknown { reason },
        Fault::NotSent(reason) => MetadataError::Unreachable { reason },
        Fault::Refused(status) if is_too_large(&status) => {
            let way_out = "; raise `--max-request-bytes` of the etcd servers";
            MetadataError::TooLarge { path: path.into(), size: value.len(), limit: DEFAULT_MAX_REQUEST_BYTES, way_out }
        }
        Fault::Refused(status) => refused(path, &status),
    }
}

fn is_too_large(status: &Status) -> bool {
    let message = status.message();
    message.contains("request is too large") || message.contains("received message larger than max")
}

fn refused(path: &str, status: &Status) -> MetadataError {
    MetadataError::Io(Arc::new(io::Error::other(format!("etcd refused `{path}`: {}", status.message()))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_listing_passes_over_what_lies_below_a_child() {
        for (last, expected) in [("/a/b", "/a/b\0"), ("/a/b/c", "/a/b0"), ("/a/b/c/d", "/a/b0"), ("/a/b-c", "/a/b-c\0")]
        {
            assert_eq!(after(&key(last), "/a/".len()), expected, "{last}");
        }
    }

    #[test]
    fn ancestors_are_named_nearest_first() {
        assert_eq!(ancestors("/a/b/c"), ["/a/b", "/a"]);
        assert_eq!(ancestors("/a"), Vec::<&str>::new());
    }
}
