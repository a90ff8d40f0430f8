//! Client for etcd's v3 gRPC API: the calls that the store makes, and helpers that build transactions.

use std::error::Error as _;
use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use runtime::TaskKind;
use tokio::sync::{Mutex, mpsc, oneshot};
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::Channel;
use tonic::{Code, Request, Status, Streaming};
use tonic_prost::ProstCodec;

use super::members::Members;
use crate::security::Login;

#[allow(clippy::all, unreachable_pub, reason = "generated")]
pub(super) mod proto {
    include!(concat!(env!("OUT_DIR"), "/etcd.rs"));
}

use proto::compare::{Result as Is, Target, TargetUnion};
use proto::request_op::Request as Op;
use proto::{
    AuthenticateRequest, AuthenticateResponse, Compare, DeleteRangeRequest, Empty, KeyValue, LeaseGrantRequest,
    LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseRevokeRequest, LeaseRevokeResponse,
    PutRequest, RangeRequest, RangeResponse, RequestOp, ResponseOp, StatusResponse, TxnRequest, TxnResponse,
    WatchRequest, WatchResponse,
};

/// Interval between the probes of the current member, if there are several.
const PROBE_EVERY: Duration = Duration::from_millis(500);
const RANGE: &str = "/etcdserverpb.KV/Range";

pub(super) const NO_SPACE: &str = "etcd answered `database space exceeded`; run `etcdctl compact --physical REVISION` \
    with the revision in `etcdctl endpoint status -w fields`, then `etcdctl defrag --cluster`, and then \
    `etcdctl alarm disarm`. If it stays full, raise its `--quota-backend-bytes`";

/// A connection to any of several etcd servers, established and re-established on demand. Clones share it.
#[derive(Clone)]
pub(super) struct Etcd {
    pub(super) members: Arc<Members>,
    user: Option<Arc<User>>,
}

/// The credentials of an etcd user and its current token.
struct User {
    login: Login,
    /// The authentication token, or `None` if no server has asked for one yet. The lock is held while a new token is
    /// fetched, because that costs the server a slow password hash.
    token: Mutex<Option<Token>>,
}

type Token = AsciiMetadataValue;

impl Etcd {
    pub(super) fn new(members: Members, login: Option<Login>) -> Etcd {
        let members = Arc::new(members);
        let user = login.map(|login| Arc::new(User { login, token: Mutex::new(None) }));
        if members.are_several() {
            runtime::spawn(TaskKind::Critical("probing etcd members"), probe(Arc::downgrade(&members), user.clone()));
        }
        Etcd { members, user }
    }

    pub(super) async fn range(&self, request: RangeRequest) -> Result<RangeResponse, Status> {
        self.unary(RANGE, request).await
    }

    pub(super) async fn txn(&self, request: TxnRequest) -> Result<TxnResponse, Status> {
        self.unary("/etcdserverpb.KV/Txn", request).await
    }

    pub(super) async fn grant(&self, ttl_seconds: i64) -> Result<LeaseGrantResponse, Status> {
        self.unary("/etcdserverpb.Lease/LeaseGrant", LeaseGrantRequest { ttl: ttl_seconds }).await
    }

    pub(super) async fn revoke(&self, lease: i64) -> Result<(), Status> {
        let revoked: Result<LeaseRevokeResponse, Status> =
            self.unary("/etcdserverpb.Lease/LeaseRevoke", LeaseRevokeRequest { id: lease }).await;
        match revoked {
            Err(status) if status.code() == Code::NotFound => Ok(()),
            other => other.map(drop),
        }
    }

    /// Renews the lease and returns its time to live in seconds, or 0 if it has expired.
    pub(super) async fn keep_alive(&self, lease: i64) -> Result<i64, Status> {
        let renew = |token| async move {
            // The stream has one request, and stays open until the response. etcd's gRPC proxy would not answer after its end.
            let (open, closed) = oneshot::channel::<()>();
            let requests =
                stream::iter([LeaseKeepAliveRequest { id: lease }]).chain(stream::pending()).take_until(closed);
            let path = PathAndQuery::from_static("/etcdserverpb.Lease/LeaseKeepAlive");
            let mut grpc = ready(self.members.current()).await?;
            let mut answers =
                grpc.streaming(with_token(requests, token), path, ProstCodec::default()).await?.into_inner();
            let answer: Option<LeaseKeepAliveResponse> = answers.message().await?;
            // etcd would count a stream that is cancelled among its failed calls.
            drop(open);
            let _ = answers.message().await;
            answer.ok_or_else(|| Status::unavailable("etcd has not answered the renewal of a lease"))
        };
        // Since 3.5.28, a renewal needs a valid token. It may be the only call of an idle client.
        Ok(self.authenticated(|token| self.members.until_left(renew(token))).await?.ttl.max(0))
    }

    pub(super) async fn status(&self) -> Result<StatusResponse, Status> {
        self.unary("/etcdserverpb.Maintenance/Status", Empty {}).await
    }

    /// Starts a stream of watches, which lasts as long as the sender of `requests`.
    pub(super) async fn watch(
        &self,
        mut requests: mpsc::Receiver<WatchRequest>,
    ) -> Result<Streaming<WatchResponse>, Status> {
        let requests = stream::poll_fn(move |cx| requests.poll_recv(cx));
        // etcd merely cancels a watch whose token has expired, so every watch gets a fresh token.
        let token = match &self.user {
            Some(user) => self.log_in(&user.login).await?,
            None => None,
        };
        let mut grpc = ready(self.members.current()).await?;
        let path = PathAndQuery::from_static("/etcdserverpb.Watch/Watch");
        let mut request = with_token(requests, token);
        // A member that is cut off from the others sees no changes. This makes it end the stream instead of staying silent.
        request.metadata_mut().insert("hasleader", AsciiMetadataValue::from_static("true"));
        Ok(grpc.streaming(request, path, ProstCodec::default()).await?.into_inner())
    }

    pub(super) async fn unary<Q, A>(&self, path: &'static str, request: Q) -> Result<A, Status>
    where
        Q: prost::Message + Clone + Send + Sync + 'static,
        A: prost::Message + Default + Send + Sync + 'static,
    {
        if self.user.is_none() {
            return self.call(path, request, None).await;
        }
        self.authenticated(|token| self.call(path, request.clone(), token)).await
    }

    /// Makes a call with the current token. A call that is rejected because of its token had no effect, and is retried
    /// once with a new token.
    async fn authenticated<A, F>(&self, call: impl Fn(Option<Token>) -> F) -> Result<A, Status>
    where
        F: Future<Output = Result<A, Status>>,
    {
        let Some(user) = &self.user else { return call(None).await };
        let tried = user.token.lock().await.clone();
        match call(tried.clone()).await {
            Err(status) if wants_token(&status) => call(self.refresh_token(user, tried).await?).await,
            answer => answer,
        }
    }

    async fn refresh_token(&self, user: &User, refused: Option<Token>) -> Result<Option<Token>, Status> {
        let mut token = user.token.lock().await;
        if *token == refused {
            *token = self.log_in(&user.login).await?;
        }
        Ok(token.clone())
    }

    /// Authenticates and returns a token. Returns `None` if authentication is disabled on the servers, as it is until
    /// all their clients have been given credentials.
    async fn log_in(&self, login: &Login) -> Result<Option<Token>, Status> {
        let request = AuthenticateRequest { name: login.user.clone(), password: login.password.clone() };
        let answer: AuthenticateResponse = match self.call("/etcdserverpb.Auth/Authenticate", request, None).await {
            Err(status) if status.code() == Code::FailedPrecondition => return Ok(None),
            answer => answer?,
        };
        let mut token: Token = answer
            .token
            .parse()
            .map_err(|_| Status::unauthenticated("etcd returned a malformed authentication token"))?;
        token.set_sensitive(true);
        Ok(Some(token))
    }

    async fn call<Q, A>(&self, path: &'static str, request: Q, token: Option<Token>) -> Result<A, Status>
    where
        Q: prost::Message + Send + Sync + 'static,
        A: prost::Message + Default + Send + Sync + 'static,
    {
        self.members.until_left(async { call_on(self.members.current(), path, request, token).await }).await
    }
}

/// Background task that keeps the calls on a member that answers, until the client is dropped. The probe is a
/// linearizable read, so a member that is cut off from the leader fails it too.
async fn probe(members: Weak<Members>, user: Option<Arc<User>>) {
    let request = &RangeRequest { key: key("/"), count_only: true, ..RangeRequest::default() };
    while let Some(members) = members.upgrade() {
        // A login may be waiting for a frozen member with the lock. A refusal is an answer too.
        let token = &user.as_ref().and_then(|user| user.token.try_lock().ok()?.clone());
        let answers = |channel| async move {
            let answer: Result<RangeResponse, _> = call_on(channel, RANGE, request.clone(), token.clone()).await;
            answer.err().is_none_or(|status| Failure::of(&status) == Failure::Refused || wants_token(&status))
        };
        members.check(answers).await;
        drop(members);
        tokio::time::sleep(PROBE_EVERY).await;
    }
}

async fn call_on<Q, A>(channel: Channel, path: &'static str, request: Q, token: Option<Token>) -> Result<A, Status>
where
    Q: prost::Message + Send + Sync + 'static,
    A: prost::Message + Default + Send + Sync + 'static,
{
    let mut grpc = ready(channel).await?;
    let codec = ProstCodec::default();
    Ok(grpc.unary(with_token(request, token), PathAndQuery::from_static(path), codec).await?.into_inner())
}

async fn ready(channel: Channel) -> Result<Grpc<Channel>, Status> {
    // The size of a response is bounded by the request, and one value with its framing always fits.
    let mut grpc = Grpc::new(channel).max_decoding_message_size(LARGEST_ANSWER_BYTES);
    grpc.ready().await.map_err(|error| Status::from_error(error.into()))?;
    Ok(grpc)
}

fn with_token<T>(message: T, token: Option<Token>) -> Request<T> {
    let mut request = Request::new(message);
    if let Some(token) = token {
        request.metadata_mut().insert("token", token);
    }
    request
}

/// Returns whether a call failed because the token expired, was missing, or predates a change of permissions. Only
/// expiry has a status code of its own.
fn wants_token(status: &Status) -> bool {
    let words = ["user name is empty", "revision of auth store is old", "revision in header is old"];
    status.code() == Code::Unauthenticated || words.iter().any(|words| status.message().contains(words))
}

/// Describes a failed call by its message and its root cause.
pub(super) fn describe(status: &Status) -> String {
    let mut last = status.source();
    while let Some(deeper) = last.and_then(|cause| cause.source()) {
        last = Some(deeper);
    }
    match last {
        Some(cause) => format!("{}: {cause}", status.message()),
        None => status.message().to_owned(),
    }
}

/// Maximum size of a response. A page of keys is far smaller, and no value is larger.
const LARGEST_ANSWER_BYTES: usize = 64 << 20;

/// What the error of a call implies about its effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Failure {
    /// The request had no effect and can be sent again: no connection could be made, or the server was too busy.
    NotSent,
    /// The request may have taken effect or may still do so.
    Unanswered,
    /// The server's database is full. It applies the write that crosses its quota and still answers with this error.
    NoSpace,
    /// The server rejected the request, which had no effect.
    Refused,
}

impl Failure {
    pub(super) fn of(status: &Status) -> Failure {
        match status.code() {
            // etcd says this before it proposes a request, while it is behind with applying earlier ones.
            Code::ResourceExhausted if status.message().contains("too many requests") => Failure::NotSent,
            Code::ResourceExhausted if status.message().contains("space exceeded") => Failure::NoSpace,
            Code::ResourceExhausted if status.message().contains("received message larger") => Failure::Refused,
            Code::InvalidArgument
            | Code::NotFound
            | Code::AlreadyExists
            | Code::PermissionDenied
            | Code::FailedPrecondition
            | Code::OutOfRange
            | Code::Unimplemented
            | Code::Unauthenticated => Failure::Refused,
            _ if is_refused_connection(status) => Failure::NotSent,
            _ => Failure::Unanswered,
        }
    }
}

fn is_refused_connection(status: &Status) -> bool {
    let mut cause = status.source();
    while let Some(error) = cause {
        if error.downcast_ref::<io::Error>().is_some_and(|error| error.kind() == io::ErrorKind::ConnectionRefused) {
            return true;
        }
        cause = error.source();
    }
    false
}

/// Returns the half-open key range that covers the descendants of `path`.
pub(super) fn below(path: &str) -> (Bytes, Bytes) {
    let base = if path == "/" { "" } else { path };
    (format!("{base}/").into(), format!("{base}0").into())
}

pub(super) fn key(path: &str) -> Bytes {
    Bytes::copy_from_slice(path.as_bytes())
}

fn compare(path: &str, result: Is, target: Target, target_union: TargetUnion) -> Compare {
    Compare {
        result: result.into(),
        target: target.into(),
        key: key(path),
        target_union: Some(target_union),
        range_end: Bytes::new(),
    }
}

/// Parses the version in a member's status. A prerelease gives `None`.
pub(super) fn release(version: &str) -> Option<(u32, u32, u32)> {
    let numbers = version.split('.').map(|number| number.parse().ok()).collect::<Option<Vec<u32>>>()?;
    <[u32; 3]>::try_from(numbers).ok().map(Into::into)
}

/// Compares etcd's version of a key: the number of writes since its creation, or 0 if the key does not exist.
pub(super) fn version_is(path: &str, version: i64) -> Compare {
    compare(path, Is::Equal, Target::Version, TargetUnion::Version(version))
}

pub(super) fn exists(path: &str) -> Compare {
    compare(path, Is::Greater, Target::Version, TargetUnion::Version(0))
}

pub(super) fn was_created_at(path: &str, revision: i64) -> Compare {
    compare(path, Is::Equal, Target::Create, TargetUnion::CreateRevision(revision))
}

/// Holds if the key was created at or before `revision`, or does not exist.
pub(super) fn is_not_newer(path: &str, revision: i64) -> Compare {
    compare(path, Is::Less, Target::Create, TargetUnion::CreateRevision(revision.saturating_add(1)))
}

/// Holds if the key was last written at or before `revision`, or does not exist.
pub(super) fn is_unchanged_since(path: &str, revision: i64) -> Compare {
    compare(path, Is::Less, Target::Mod, TargetUnion::ModRevision(revision.saturating_add(1)))
}

/// Holds if the key has no lease, or does not exist.
pub(super) fn is_not_ephemeral(path: &str) -> Compare {
    compare(path, Is::Equal, Target::Lease, TargetUnion::Lease(0))
}

pub(super) fn has_nothing_below(path: &str) -> Compare {
    let (first, range_end) = below(path);
    // The comparison must hold for every key in the range, and an empty range compares like an absent key.
    Compare { key: first, range_end, ..version_is(path, 0) }
}

fn op(request: Op) -> RequestOp {
    RequestOp { request: Some(request) }
}

/// Reads a key without its value.
pub(super) fn get_key(path: &str) -> RequestOp {
    op(Op::Range(RangeRequest { key: key(path), keys_only: true, ..RangeRequest::default() }))
}

pub(super) fn get_first_key_below(path: &str) -> RequestOp {
    let (key, range_end) = below(path);
    op(Op::Range(RangeRequest { key, range_end, limit: 1, keys_only: true, ..RangeRequest::default() }))
}

/// Puts a new key. Lease 0 means no lease.
pub(super) fn add(path: &str, value: &Bytes, lease: i64) -> RequestOp {
    op(Op::Put(PutRequest { key: key(path), value: value.clone(), lease, ..PutRequest::default() }))
}

/// Replaces the value of an existing key and keeps its lease.
pub(super) fn overwrite(path: &str, value: &Bytes) -> RequestOp {
    op(Op::Put(PutRequest { key: key(path), value: value.clone(), ignore_lease: true, ..PutRequest::default() }))
}

/// Increments the version of an existing key without changing its value.
pub(super) fn touch(path: &str) -> RequestOp {
    op(Op::Put(PutRequest { key: key(path), ignore_value: true, ignore_lease: true, ..PutRequest::default() }))
}

pub(super) fn remove(path: &str) -> RequestOp {
    op(Op::DeleteRange(DeleteRangeRequest { key: key(path), range_end: Bytes::new() }))
}

pub(super) fn remove_below(path: &str) -> RequestOp {
    let (key, range_end) = below(path);
    op(Op::DeleteRange(DeleteRangeRequest { key, range_end }))
}

/// Builds a transaction that performs `success` if all comparisons hold, and `failure` otherwise.
pub(super) fn when(compare: Vec<Compare>, success: Vec<RequestOp>, failure: Vec<RequestOp>) -> TxnRequest {
    TxnRequest { compare, success, failure }
}

pub(super) fn nested(txn: TxnRequest) -> RequestOp {
    op(Op::Txn(txn))
}

/// Returns the key that a [`get_key`] operation found.
pub(super) fn found_key(response: &ResponseOp) -> Option<&KeyValue> {
    match &response.response {
        Some(proto::response_op::Response::Range(range)) => range.kvs.first(),
        _ => None,
    }
}

/// Returns the response of a [`nested`] transaction.
pub(super) fn inner(response: Option<&ResponseOp>) -> Option<&TxnResponse> {
    match &response?.response {
        Some(proto::response_op::Response::Txn(txn)) => Some(txn),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_exhausted_resource_proves_no_effect_only_if_it_is_checked_before_the_write() {
        for (message, expected) in [
            ("etcdserver: too many requests", Failure::NotSent),
            ("etcdserver: mvcc: database space exceeded", Failure::NoSpace),
            ("a limit of a proxy", Failure::Unanswered),
            ("grpc: received message larger than max (3000000 vs. 2097152)", Failure::Refused),
        ] {
            assert_eq!(Failure::of(&Status::resource_exhausted(message)), expected, "{message}");
        }
    }
}
