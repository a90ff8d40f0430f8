//! Translates store operations to etcd transactions and interprets the responses.
//!
//! An ephemeral node is a key attached to the session's lease; lease 0 means persistent. etcd counts a key's versions
//! from 1, and the store counts them from 0.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::try_join_all;
use metadata::{CreateMode, Created, Expected, Incarnation, MetadataError, Node, Stat, parent_of};
use tokio::time::{Instant, sleep, timeout_at};
use tonic::{Code, Status};

use super::session::EtcdSession;
use super::wire::proto::request_op::Request as Op;
use super::wire::proto::{
    Compare, KeyValue, RangeRequest, RangeResponse, RequestOp, ResponseHeader, TxnRequest, TxnResponse,
};
use super::wire::{self, Failure, NO_SPACE, found_key, inner, key, nested, when};
use crate::remote::InFlight;

/// Delay before a request is sent again.
const RETRY_AFTER: Duration = Duration::from_millis(50);
/// Timeout of one attempt of a repeatable request. The next attempt may reach another server.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);
/// The bounds of the number of keys per page of a listing.
const MIN_PAGE_KEYS: usize = 1000;
const MAX_PAGE_KEYS: usize = 16_000;
/// etcd's default for the largest request (`--max-request-bytes`).
const DEFAULT_MAX_REQUEST_BYTES: usize = 1_572_864;

/// An empty key. Writing it cancels the writes that have been sent and not yet applied.
const BARRIER: &str = "/hulse-write-barrier";

/// One store operation with its deadline.
pub(super) struct Request<'a> {
    session: &'a EtcdSession,
    deadline: Instant,
    _permit: InFlight<'a>,
}

/// Why an etcd request failed.
enum RequestError {
    /// etcd rejected the request, which had no effect.
    Refused(Status),
    /// No response arrived, so the request may have taken effect.
    Unanswered(Arc<str>),
    /// The request had no effect and can be sent again.
    NotSent(Arc<str>),
    /// The final error is already known, so nothing more is sent to etcd.
    Failed(MetadataError),
}

/// Whether a write may be sent again when its answer is lost.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Resend {
    /// The write is conditional, so a successful retry proves that it took effect exactly once.
    Conditional,
    /// A retry could overwrite what other clients wrote in between.
    Never,
}

impl<'a> Request<'a> {
    /// Starts an operation, waiting for in-flight capacity for a value of `bytes` bytes.
    pub(super) async fn begin(session: &'a EtcdSession, bytes: usize) -> Result<Request<'a>, MetadataError> {
        let deadline = Instant::now() + session.operation_timeout;
        Ok(Request { session, deadline, _permit: session.in_flight.acquire(bytes, deadline).await? })
    }

    pub(super) async fn get(&self, path: &str) -> Result<Option<Node>, MetadataError> {
        let lease = self.session.lease()?;
        let request = RangeRequest { key: key(path), ..RangeRequest::default() };
        let answer = self.read(&request).await.map_err(|fault| read_error(path, fault))?;
        Ok(node_at(path, answer.kvs.first(), lease))
    }

    /// Reads in one transaction, which does not pass through etcd's log.
    pub(super) async fn get_all(self, paths: &[String]) -> Result<Vec<Option<Node>>, MetadataError> {
        let lease = self.session.lease()?;
        let Some(first) = paths.first() else { return Ok(Vec::new()) };
        let get = |path: &String| RequestOp {
            request: Some(Op::Range(RangeRequest { key: key(path), ..RangeRequest::default() })),
        };
        let txn = when(vec![], paths.iter().map(get).collect(), vec![]);
        let answer = self.read_with(|| self.session.etcd.txn(txn.clone()), |answer: &TxnResponse| answer.header).await;
        // An etcd that is over its quota refuses all transactions, but still serves single reads.
        if let Err(RequestError::Refused(_) | RequestError::Failed(MetadataError::OutcomeUnknown { .. })) = answer {
            return try_join_all(Vec::from_iter(paths.iter().map(|path| self.get(path)))).await;
        }
        let responses = answer.map_err(|fault| read_error(first, fault))?.responses;
        if responses.len() != paths.len() {
            return Err(unexpected_response(first));
        }
        Ok(paths.iter().zip(&responses).map(|(path, response)| node_at(path, found_key(response), lease)).collect())
    }

    pub(super) async fn exists(self, path: &str) -> Result<bool, MetadataError> {
        self.session.lease()?;
        let request = RangeRequest { key: key(path), count_only: true, ..RangeRequest::default() };
        let answer = self.read(&request).await.map_err(|fault| read_error(path, fault))?;
        Ok(answer.count > 0 || path == "/")
    }

    pub(super) async fn children(self, path: &str) -> Result<Vec<String>, MetadataError> {
        self.list(path, 1, page_keys).await
    }

    /// Nearly every key below `path` is a child or a grandchild, so small pages would skip nothing.
    pub(super) async fn grandchildren(self, path: &str) -> Result<Vec<String>, MetadataError> {
        self.list(path, 2, |_| MAX_PAGE_KEYS as i64).await
    }

    /// Lists the nodes `depth` levels below `path` in pages that all read the same revision, skipping the descendants of
    /// each. `page_keys` gives the size of the next page for the number of nodes that have been found.
    async fn list(self, path: &str, depth: usize, page_keys: fn(usize) -> i64) -> Result<Vec<String>, MetadataError> {
        self.session.lease()?;
        let (start, range_end) = wire::below(path);
        let skip = start.len();
        let mut names = BTreeSet::new();
        let mut request = RangeRequest {
            key: start.clone(),
            range_end,
            limit: page_keys(0),
            keys_only: true,
            ..RangeRequest::default()
        };
        loop {
            let answer = match self.read(&request).await {
                // The revision was compacted during the listing, so start again.
                Err(RequestError::Refused(status)) if status.code() == Code::OutOfRange && request.revision > 0 => {
                    names.clear();
                    request = RangeRequest { key: start.clone(), revision: 0, limit: page_keys(0), ..request };
                    continue;
                }
                other => other.map_err(|fault| read_error(path, fault))?,
            };
            let keys = answer.kvs.iter().filter_map(|kv| std::str::from_utf8(kv.key.get(skip..)?).ok());
            names.extend(keys.filter_map(|rest| first_names(rest, depth)).map(str::to_owned));
            let Some(last) = answer.kvs.last().filter(|_| answer.more) else {
                return Ok(names.into_iter().collect());
            };
            // A header has the store's current revision, not the one that was read, so only the first one counts.
            if request.revision == 0 {
                request.revision = answer.header.map_or(0, |header| header.revision);
            }
            (request.key, request.limit) = (after(&last.key, skip, depth), page_keys(names.len()));
        }
    }

    pub(super) async fn put(self, path: &str, value: &Bytes, expected: Expected) -> Result<Stat, MetadataError> {
        self.session.lease()?;
        let failed = |fault| write_error(path, value, fault);
        match expected {
            // A single transaction for both cases would carry the value twice.
            Expected::Any => loop {
                if let Ok(stat) =
                    self.overwrite(path, value, vec![wire::exists(path)], Resend::Never).await.map_err(failed)?
                {
                    return Ok(stat);
                }
                match self.add(path, value, 0).await.map_err(failed)? {
                    // Another client created the node in between.
                    Err(error) if error.is_bad_version() => {}
                    result => return result,
                }
            },
            Expected::Absent => self.add(path, value, 0).await.map_err(failed)?,
            Expected::Version(_) | Expected::Revision(_) => {
                let is_expected = exists_as(path, expected);
                let written = self.overwrite(path, value, is_expected, Resend::Conditional).await.map_err(failed)?;
                written.map_err(|found| MetadataError::BadVersion { path: path.into(), expected, found })
            }
        }
    }

    /// Overwrites the node if `is_expected` holds, and otherwise returns the version that was found.
    async fn overwrite(
        &self,
        path: &str,
        value: &Bytes,
        is_expected: Vec<Compare>,
        resend: Resend,
    ) -> Result<Result<Stat, Option<i64>>, RequestError> {
        let lease = self.session.lease().map_err(RequestError::Failed)?;
        let txn = when(is_expected, vec![wire::get_key(path), wire::overwrite(path, value)], vec![wire::get_key(path)]);
        let answer = self.write(resend, &txn).await?;
        let before = answer.responses.first().and_then(found_key);
        match (answer.succeeded, before) {
            (true, Some(before)) => Ok(Ok(Stat { version: before.version, ..stat(before, lease) })),
            (true, None) => Err(RequestError::Failed(unexpected_response(path))),
            (false, found) => Ok(Err(found.map(|kv| kv.version - 1))),
        }
    }

    pub(super) async fn create(self, path: &str, value: &Bytes, mode: CreateMode) -> Result<Created, MetadataError> {
        let lease = if mode.is_ephemeral() { self.session.lease()? } else { 0 };
        if mode.is_sequential() {
            return self.create_numbered(path, value, lease).await;
        }
        let stat = if mode.is_ephemeral() {
            self.add_ephemeral(path, value, lease).await?
        } else {
            self.add(path, value, lease).await.map_err(|fault| write_error(path, value, fault))??
        };
        Ok(Created { path: path.into(), stat })
    }

    /// Creates a sequential node. The number is consumed before the node is added, so it is not reused even if the
    /// addition fails.
    async fn create_numbered(&self, prefix: &str, value: &Bytes, lease: i64) -> Result<Created, MetadataError> {
        loop {
            let path = self.next_path(prefix).await?;
            let result = self.add_with(Resend::Never, &path, value, lease).await;
            match result.map_err(|fault| write_error(&path, value, fault))? {
                Ok(stat) => return Ok(Created { path, stat }),
                // The parent was deleted at some point, and its counter restarted at 0.
                Err(error) if error.is_bad_version() => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Returns `prefix` with its parent's next sequence number.
    pub(super) async fn next_path(&self, prefix: &str) -> Result<String, MetadataError> {
        let parent = match prefix.strip_suffix('/') {
            Some("") => "/",
            Some(parent) => parent,
            None => parent_of(prefix).unwrap_or("/"),
        };
        let number = self.take_number(parent).await?;
        Ok(format!("{prefix}{number:010}"))
    }

    /// Takes the next sequence number of `parent` by increasing the version of its key. A missing parent is created.
    async fn take_number(&self, parent: &str) -> Result<i64, MetadataError> {
        let counted =
            when(vec![wire::is_not_ephemeral(parent)], vec![wire::get_key(parent), wire::touch(parent)], vec![]);
        let nothing = Bytes::new();
        let first = nested(self.add_txn(parent, &nothing, 0));
        let txn = when(vec![wire::exists(parent)], vec![nested(counted)], vec![first]);
        // Skipping a number is harmless, so this transaction may be repeated.
        let answer = self.repeat(&txn).await.map_err(|fault| write_error(parent, &nothing, fault))?;
        let answered = inner(answer.responses.first());
        if !answer.succeeded {
            return added(parent, answered, answer.header, 0).map(|stat| stat.version);
        }
        match answered {
            Some(counted) if counted.succeeded => counted
                .responses
                .first()
                .and_then(found_key)
                .map(|before| before.version)
                .ok_or_else(|| unexpected_response(parent)),
            _ => Err(MetadataError::EphemeralParent { path: parent.into() }),
        }
    }

    /// Adds a node that must not exist yet.
    async fn add(&self, path: &str, value: &Bytes, lease: i64) -> Result<Result<Stat, MetadataError>, RequestError> {
        self.add_with(Resend::Conditional, path, value, lease).await
    }

    async fn add_with(
        &self,
        resend: Resend,
        path: &str,
        value: &Bytes,
        lease: i64,
    ) -> Result<Result<Stat, MetadataError>, RequestError> {
        // Transactions that may add the same ancestor cannot share a batch, and usually no ancestor is missing.
        if let Some(parent) = parent_of(path).filter(|_| self.session.batcher.is_busy()) {
            let fits = vec![wire::version_is(path, 0), wire::exists(parent), wire::is_not_ephemeral(parent)];
            let answer = self.write(resend, &when(fits, vec![wire::add(path, value, lease)], vec![])).await?;
            if answer.succeeded {
                return Ok(added(path, Some(&answer), answer.header, lease));
            }
        }
        let txn = when(vec![], vec![nested(self.add_txn(path, value, lease))], vec![]);
        let answer = self.write(resend, &txn).await?;
        Ok(added(path, inner(answer.responses.first()), answer.header, lease))
    }

    /// Adds an ephemeral node. If the response is lost, the node's lease may still show that the request succeeded.
    async fn add_ephemeral(&self, path: &str, value: &Bytes, lease: i64) -> Result<Stat, MetadataError> {
        let attempts = &self.session.attempts;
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
            RequestError::Refused(_) | RequestError::NotSent(_) => attempts.refused(path),
            RequestError::Unanswered(_) if attempts.was_single_attempt(path) => {
                let lookup = RangeRequest { key: key(path), keys_only: true, ..RangeRequest::default() };
                if let Ok(found) = self.read(&lookup).await
                    && let Some(kv) = found.kvs.first().filter(|kv| kv.lease == lease)
                    && attempts.was_single_attempt(path)
                {
                    return Ok(stat(kv, lease));
                }
            }
            _ => {}
        }
        Err(write_error(path, value, fault))
    }

    pub(super) async fn delete(self, path: &str, expected: Expected) -> Result<(), MetadataError> {
        self.session.lease()?;
        loop {
            // If the deletion takes effect late, it must not remove a node that another client has since created at
            // this path, such as the next holder's lock.
            let known = self.session.revision();
            let mut compare = exists_as(path, expected);
            compare.extend([wire::is_not_newer(path, known), wire::has_nothing_below(path)]);
            let txn =
                when(compare, vec![wire::remove(path)], vec![wire::get_key(path), wire::get_first_key_below(path)]);
            let answer = self.write(Resend::Conditional, &txn).await;
            let answer = answer.map_err(|fault| write_error(path, &Bytes::new(), fault))?;
            if answer.succeeded {
                self.session.attempts.forget(path);
                return Ok(());
            }
            let Some(found) = answer.responses.first().and_then(found_key) else {
                return Err(MetadataError::NotFound { path: path.into() });
            };
            if found.create_revision > known {
                // The node was created after the last revision that this client had seen. The response has updated that
                // revision, so retry.
                continue;
            }
            expected.check(path, Some(stat(found, 0).revision()))?;
            return Err(MetadataError::NotEmpty { path: path.into() });
        }
    }

    /// Deletes the subtree in one transaction, which is safe to repeat.
    pub(super) async fn delete_recursive(self, path: &str) -> Result<(), MetadataError> {
        self.session.lease()?;
        let txn = when(vec![], vec![wire::remove(path), wire::remove_below(path)], vec![]);
        self.repeat(&txn).await.map(drop).map_err(|fault| write_error(path, &Bytes::new(), fault))
    }

    /// Builds the transaction that adds a node and its missing parents, unless the node exists or an ancestor is
    /// ephemeral. On failure, the transaction returns the node and then its ancestors, nearest first.
    fn add_txn(&self, path: &str, value: &Bytes, lease: i64) -> TxnRequest {
        let ancestors = ancestors(path);
        let mut compare = vec![wire::version_is(path, 0)];
        compare.extend(ancestors.iter().map(|ancestor| wire::is_not_ephemeral(ancestor)));
        let nothing = Bytes::new();
        let add_missing = |ancestor: &&str| {
            nested(when(vec![wire::version_is(ancestor, 0)], vec![wire::add(ancestor, &nothing, 0)], vec![]))
        };
        let mut success: Vec<RequestOp> = ancestors.iter().rev().map(add_missing).collect();
        success.push(wire::add(path, value, lease));
        let mut failure = vec![wire::get_key(path)];
        failure.extend(ancestors.iter().map(|ancestor| wire::get_key(ancestor)));
        when(compare, success, failure)
    }

    /// Performs a linearizable read, retrying until there is a response or the deadline passes.
    async fn read(&self, request: &RangeRequest) -> Result<RangeResponse, RequestError> {
        let call = || self.session.batcher.range(&self.session.etcd, request);
        self.read_with(call, |answer: &RangeResponse| answer.header).await
    }

    /// Like [`Self::read`] for any call that changes nothing.
    async fn read_with<T: Send, F: Future<Output = Result<T, Status>>>(
        &self,
        call: impl Fn() -> F,
        header: fn(&T) -> Option<ResponseHeader>,
    ) -> Result<T, RequestError> {
        loop {
            let seen = self.session.revision();
            match self.once(self.attempt_deadline(), call()).await {
                Ok(answer) => {
                    self.session.check_revision(seen, header(&answer)).map_err(RequestError::Failed)?;
                    return Ok(answer);
                }
                Err(RequestError::Unanswered(_) | RequestError::NotSent(_)) if !self.is_past_deadline() => {
                    sleep(RETRY_AFTER).await
                }
                Err(fault) => return Err(fault),
            }
        }
    }

    /// Performs a transaction that is safe to repeat, retrying until there is a response or the deadline passes.
    async fn repeat(&self, txn: &TxnRequest) -> Result<TxnResponse, RequestError> {
        loop {
            match self.txn(self.attempt_deadline(), txn).await {
                Err(RequestError::Unanswered(_) | RequestError::NotSent(_)) if !self.is_past_deadline() => {
                    sleep(RETRY_AFTER).await
                }
                result => return result,
            }
        }
    }

    /// Performs a write transaction. It is always retried if it was never sent, but after a lost response only if
    /// `resend` allows that.
    async fn write(&self, resend: Resend, txn: &TxnRequest) -> Result<TxnResponse, RequestError> {
        let lost = loop {
            match self.txn(self.deadline, txn).await {
                Err(RequestError::NotSent(_)) if !self.is_past_deadline() => sleep(RETRY_AFTER).await,
                Err(RequestError::Unanswered(lost)) if resend == Resend::Conditional => break lost,
                result => return result,
            }
        };
        while !self.is_past_deadline() {
            match self.txn(self.deadline, txn).await {
                Ok(answer) if took_effect(&answer) => return Ok(answer),
                Err(RequestError::Unanswered(_) | RequestError::NotSent(_)) => sleep(RETRY_AFTER).await,
                _ => break,
            }
        }
        Err(RequestError::Unanswered(lost))
    }

    /// Makes one attempt of a transaction. With several members, an attempt that is reported as unanswered before the
    /// operation's deadline can no longer take effect.
    async fn txn(&self, deadline: Instant, txn: &TxnRequest) -> Result<TxnResponse, RequestError> {
        if !self.session.etcd.members.are_several() {
            return self.send(deadline, txn.clone()).await;
        }
        loop {
            let seen = self.session.revision();
            let guarded = when(vec![wire::is_unchanged_since(BARRIER, seen)], vec![nested(txn.clone())], vec![]);
            match self.send(deadline, guarded).await {
                // The response has brought a revision past the barrier.
                Ok(answer) if !answer.succeeded => {}
                Ok(answer) => {
                    let with_header = |inner: &TxnResponse| TxnResponse { header: answer.header, ..inner.clone() };
                    let answer = inner(answer.responses.first()).map(with_header);
                    return answer.ok_or_else(|| RequestError::Failed(unexpected_response(BARRIER)));
                }
                Err(lost @ RequestError::Unanswered(_)) => {
                    self.cancel_writes_sent_at(seen).await;
                    return Err(lost);
                }
                Err(fault) => return Err(fault),
            }
        }
    }

    /// Makes the barrier newer than `revision`, retrying until there is a response or the deadline passes.
    async fn cancel_writes_sent_at(&self, revision: i64) {
        let raise = wire::add(BARRIER, &Bytes::new(), 0);
        let txn = when(vec![wire::is_unchanged_since(BARRIER, revision)], vec![raise], vec![]);
        while !self.is_past_deadline()
            && let Err(RequestError::Unanswered(_) | RequestError::NotSent(_)) =
                self.send(self.attempt_deadline(), txn.clone()).await
        {
            sleep(RETRY_AFTER).await;
        }
    }

    async fn send(&self, deadline: Instant, txn: TxnRequest) -> Result<TxnResponse, RequestError> {
        let seen = self.session.revision();
        let answer = self.once(deadline, self.session.batcher.txn(&self.session.etcd, &txn)).await?;
        let unknown = |_| MetadataError::OutcomeUnknown { reason: "the metadata store went back in time".into() };
        self.session.check_revision(seen, answer.header).map_err(unknown).map_err(RequestError::Failed)?;
        Ok(answer)
    }

    /// Makes one attempt of a call, and classifies its failure.
    async fn once<T>(
        &self,
        deadline: Instant,
        call: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, RequestError> {
        let status = match timeout_at(deadline, call).await {
            Ok(Ok(answer)) => return Ok(answer),
            Ok(Err(status)) => status,
            Err(_) => {
                let within = self.session.operation_timeout;
                return Err(RequestError::Unanswered(
                    format!("etcd did not answer in time (at most {within:?})").into(),
                ));
            }
        };
        Err(match Failure::of(&status) {
            Failure::NotSent => RequestError::NotSent(status.to_string().into()),
            Failure::Unanswered => RequestError::Unanswered(status.to_string().into()),
            Failure::NoSpace => RequestError::Failed(MetadataError::OutcomeUnknown { reason: NO_SPACE.into() }),
            // The only lease that a request names is the session's.
            Failure::Refused if status.code() == Code::NotFound => RequestError::Failed(MetadataError::SessionLost),
            Failure::Refused => RequestError::Refused(status),
        })
    }

    fn attempt_deadline(&self) -> Instant {
        self.deadline.min(Instant::now() + ATTEMPT_TIMEOUT)
    }

    fn is_past_deadline(&self) -> bool {
        Instant::now() >= self.deadline
    }
}

/// Interprets what a read of `path` has found.
fn node_at(path: &str, found: Option<&KeyValue>, lease: i64) -> Option<Node> {
    found.map(|kv| Node { stat: stat(kv, lease), value: kv.value.clone() }).or_else(|| (path == "/").then(root))
}

/// Returns whether a write transaction took effect.
fn took_effect(answer: &TxnResponse) -> bool {
    // A transaction without a condition of its own wraps one nested transaction that has the condition.
    answer.succeeded && inner(answer.responses.first()).is_none_or(|inner| inner.succeeded)
}

/// Returns the conditions that a node exists and is as expected.
fn exists_as(path: &str, expected: Expected) -> Vec<Compare> {
    // No node has a negative version (below 1 in etcd's numbering), so -1 never matches.
    let has_version = |version: i64| wire::version_is(path, if version < 0 { -1 } else { version.saturating_add(1) });
    match expected {
        Expected::Any => vec![wire::exists(path)],
        Expected::Absent => vec![has_version(-1)],
        Expected::Version(version) => vec![has_version(version)],
        Expected::Revision(revision) => {
            vec![has_version(revision.version), wire::was_created_at(path, revision.incarnation.0.cast_signed())]
        }
    }
}

/// Interprets the response to [`Request::add_txn`]. `header` is that of the outermost transaction.
fn added(
    path: &str,
    answer: Option<&TxnResponse>,
    header: Option<ResponseHeader>,
    lease: i64,
) -> Result<Stat, MetadataError> {
    let answer = answer.ok_or_else(|| unexpected_response(path))?;
    if answer.succeeded {
        let create_revision = header.ok_or_else(|| unexpected_response(path))?.revision;
        return Ok(stat(&KeyValue { version: 1, create_revision, lease, ..KeyValue::default() }, lease));
    }
    if let Some(found) = answer.responses.first().and_then(found_key) {
        let found = Some(found.version - 1);
        return Err(MetadataError::BadVersion { path: path.into(), expected: Expected::Absent, found });
    }
    let ephemeral = answer.responses.iter().filter_map(found_key).find(|kv| kv.lease != 0);
    match ephemeral.and_then(|kv| std::str::from_utf8(&kv.key).ok()) {
        Some(parent) => Err(MetadataError::EphemeralParent { path: parent.into() }),
        None => Err(unexpected_response(path)),
    }
}

/// Returns the ancestors of `path` without the root, nearest first.
fn ancestors(path: &str) -> Vec<&str> {
    std::iter::successors(parent_of(path), |at| parent_of(at)).filter(|at| *at != "/").collect()
}

/// Returns the size of a listing's next page. For each page, etcd walks through all keys that remain, so the pages
/// grow with the children that are found.
fn page_keys(children: usize) -> i64 {
    children.clamp(MIN_PAGE_KEYS, MAX_PAGE_KEYS) as i64
}

/// Returns the first `depth` names of a relative path, or `None` if it has fewer.
fn first_names(path: &str, depth: usize) -> Option<&str> {
    let end = path.match_indices('/').map(|(at, _)| at).chain([path.len()]).nth(depth - 1)?;
    Some(&path[..end]).filter(|names| !names.is_empty() && !names.ends_with('/'))
}

/// Returns the key at which a listing continues after key `last`, past the subtree of a listed node if `last` is inside
/// it. Child names begin at byte `skip`, and the listed nodes are `depth` levels deep.
fn after(last: &Bytes, skip: usize, depth: usize) -> Bytes {
    match (skip..last.len()).filter(|at| last[*at] == b'/').nth(depth - 1) {
        // `0` comes right after `/`.
        Some(end) => [&last[..end], b"0"].concat().into(),
        None => [last, &b"\0"[..]].concat().into(),
    }
}

fn stat(kv: &KeyValue, session_lease: i64) -> Stat {
    Stat {
        incarnation: Incarnation(kv.create_revision.cast_unsigned()),
        version: kv.version - 1,
        created_ms: 0,
        modified_ms: 0,
        ephemeral: kv.lease != 0,
        mine: kv.lease != 0 && kv.lease == session_lease,
    }
}

/// Returns the root node, which always exists although it is not stored.
fn root() -> Node {
    Node { value: Bytes::new(), stat: stat(&KeyValue { version: 1, ..KeyValue::default() }, 0) }
}

/// Returns the error for a response that does not fit the request. The write may have taken effect.
fn unexpected_response(path: &str) -> MetadataError {
    MetadataError::OutcomeUnknown { reason: format!("unexpected response from etcd for `{path}`").into() }
}

fn read_error(path: &str, fault: RequestError) -> MetadataError {
    match fault {
        RequestError::Failed(error) => error,
        RequestError::Unanswered(reason) | RequestError::NotSent(reason) => MetadataError::Unreachable { reason },
        RequestError::Refused(status) => refused(path, &status),
    }
}

fn write_error(path: &str, value: &Bytes, fault: RequestError) -> MetadataError {
    match fault {
        RequestError::Failed(error) => error,
        RequestError::Unanswered(reason) => MetadataError::OutcomeUnknown { reason },
        RequestError::NotSent(reason) => MetadataError::Unreachable { reason },
        RequestError::Refused(status) if is_too_large(&status) => {
            let hint = "; raise `--max-request-bytes` of the etcd servers";
            // etcd does not tell its limit, which may be below the default.
            let limit = DEFAULT_MAX_REQUEST_BYTES.min(value.len().saturating_sub(1));
            MetadataError::TooLarge { path: path.into(), size: value.len(), limit, hint }
        }
        RequestError::Refused(status) => refused(path, &status),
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
    fn a_listing_skips_the_descendants_of_a_child() {
        for (last, expected) in [("/a/b", "/a/b\0"), ("/a/b/c", "/a/b0"), ("/a/b/c/d", "/a/b0"), ("/a/b-c", "/a/b-c\0")]
        {
            assert_eq!(after(&key(last), "/a/".len(), 1), expected, "{last}");
        }
    }

    #[test]
    fn a_listing_of_grandchildren_skips_only_their_descendants() {
        for (last, expected) in [("/a/b", "/a/b\0"), ("/a/b/c", "/a/b/c\0"), ("/a/b/c/d", "/a/b/c0")] {
            assert_eq!(after(&key(last), "/a/".len(), 2), expected, "{last}");
        }
    }

    #[test]
    fn a_million_children_take_67_pages() {
        let found = std::iter::successors(Some(0), |found| Some(found + page_keys(*found) as usize));
        assert_eq!(found.take_while(|found| *found < 1_000_000).count(), 67);
    }

    #[test]
    fn ancestors_are_named_nearest_first() {
        assert_eq!(ancestors("/a/b/c"), ["/a/b", "/a"]);
        assert_eq!(ancestors("/a"), Vec::<&str>::new());
    }
}
