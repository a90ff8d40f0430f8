//! etcd's v3 API over gRPC: the calls that the store makes, and short names for the parts of its transactions.

use std::error::Error as _;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream;
use tokio::sync::Mutex;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Status, Streaming};
use tonic_prost::ProstCodec;

use super::secured::Way;
use crate::secured::Login;

#[allow(clippy::all, unreachable_pub, reason = "generated")]
pub(super) mod proto {
    include!(concat!(env!("OUT_DIR"), "/etcd.rs"));
}

use proto::compare::{Result as Is, Target, TargetUnion};
use proto::request_op::Request as Op;
use proto::{
    AuthenticateRequest, AuthenticateResponse, Compare, DeleteRangeRequest, KeyValue, LeaseGrantRequest,
    LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseRevokeRequest, LeaseRevokeResponse,
    PutRequest, RangeRequest, RangeResponse, RequestOp, ResponseOp, TxnRequest, TxnResponse, WatchCreateRequest,
    WatchRequest, WatchResponse,
};

const CONNECT_WITHIN: Duration = Duration::from_secs(5);
/// Servers disconnect clients that ask more often than every five seconds whether they are still there.
const PING_EVERY: Duration = Duration::from_secs(10);
const PONG_WITHIN: Duration = Duration::from_secs(5);

/// A connection to any of several servers, made and mended when it is used. Clones share it.
#[derive(Clone)]
pub(super) struct Etcd {
    channel: Channel,
    user: Option<Arc<User>>,
}

struct User {
    login: Login,
    /// Held while a new one is fetched, which costs the server a slow hash. `None`: no server has asked for one yet.
    token: Mutex<Option<Token>>,
}

type Token = AsciiMetadataValue;

impl Etcd {
    /// `endpoints` are `http://host:port` each.
    pub(super) fn new(endpoints: &[String]) -> Result<Etcd, tonic::transport::Error> {
        let prepared = endpoints.iter().map(|endpoint| Ok(prepared(Endpoint::from_shared(endpoint.clone())?)));
        let prepared = prepared.collect::<Result<Vec<_>, tonic::transport::Error>>()?;
        let channel = match prepared.as_slice() {
            [one] => one.connect_lazy(),
            many => Channel::balance_list(many.iter().cloned()),
        };
        Ok(Etcd { channel, user: None })
    }

    /// Over TLS.
    pub(super) fn secured(way: Arc<Way>) -> Etcd {
        // Where it leads, the way knows.
        let endpoint = prepared(Endpoint::from_static("http://etcd"));
        let connector = tower::service_fn(move |uri| Arc::clone(&way).connect(uri));
        Etcd { channel: endpoint.connect_with_connector_lazy(connector), user: None }
    }

    pub(super) fn with_login(self, login: Option<Login>) -> Etcd {
        Etcd { user: login.map(|login| Arc::new(User { login, token: Mutex::new(None) })), ..self }
    }

    pub(super) async fn range(&self, request: RangeRequest) -> Result<RangeResponse, Status> {
        self.unary("/etcdserverpb.KV/Range", request).await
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

    /// Seconds that the lease has from now on; 0 if it is over.
    pub(super) async fn keep_alive(&self, lease: i64) -> Result<i64, Status> {
        // A stream of one question and one answer.
        let answer: LeaseKeepAliveResponse =
            self.unary("/etcdserverpb.Lease/LeaseKeepAlive", LeaseKeepAliveRequest { id: lease }).await?;
        Ok(answer.ttl.max(0))
    }

    /// Changes of all nodes from a revision on.
    pub(super) async fn watch(&self, start_revision: i64) -> Result<Streaming<WatchResponse>, Status> {
        let create = WatchCreateRequest {
            key: Bytes::from_static(b"/"),
            range_end: Bytes::from_static(b"0"),
            start_revision,
            progress_notify: true,
        };
        let request_union = Some(proto::watch_request::RequestUnion::CreateRequest(create));
        // The watch lasts as long as our side of the stream.
        let requests = stream::iter([WatchRequest { request_union }]).chain(stream::pending());
        // A watch with a token that has ended is merely cancelled, so it gets a new one.
        let token = match &self.user {
            Some(user) => self.log_in(&user.login).await?,
            None => None,
        };
        let mut grpc = self.ready().await?;
        let path = PathAndQuery::from_static("/etcdserverpb.Watch/Watch");
        Ok(grpc.streaming(with_token(requests, token), path, ProstCodec::default()).await?.into_inner())
    }

    /// What is refused for its token has had no effect, and is asked once more with a new one.
    async fn unary<Q, A>(&self, path: &'static str, request: Q) -> Result<A, Status>
    where
        Q: prost::Message + Clone + Send + Sync + 'static,
        A: prost::Message + Default + Send + Sync + 'static,
    {
        let Some(user) = &self.user else { return self.call(path, request, None).await };
        let tried = user.token.lock().await.clone();
        match self.call(path, request.clone(), tried.clone()).await {
            Err(status) if wants_token(&status) => self.call(path, request, self.token_after(user, tried).await?).await,
            answer => answer,
        }
    }

    async fn token_after(&self, user: &User, refused: Option<Token>) -> Result<Option<Token>, Status> {
        let mut token = user.token.lock().await;
        if *token == refused {
            *token = self.log_in(&user.login).await?;
        }
        Ok(token.clone())
    }

    /// `None`: the servers let everybody in, as they do until all their clients have got a login.
    async fn log_in(&self, login: &Login) -> Result<Option<Token>, Status> {
        let request = AuthenticateRequest { name: login.user.clone(), password: login.password.clone() };
        let answer: AuthenticateResponse = match self.call("/etcdserverpb.Auth/Authenticate", request, None).await {
            Err(status) if status.code() == Code::FailedPrecondition => return Ok(None),
            answer => answer?,
        };
        let mut token: Token = answer.token.parse().map_err(|_| Status::unauthenticated("a token that is no text"))?;
        token.set_sensitive(true);
        Ok(Some(token))
    }

    async fn call<Q, A>(&self, path: &'static str, request: Q, token: Option<Token>) -> Result<A, Status>
    where
        Q: prost::Message + Send + Sync + 'static,
        A: prost::Message + Default + Send + Sync + 'static,
    {
        let mut grpc = self.ready().await?;
        let codec = ProstCodec::default();
        Ok(grpc.unary(with_token(request, token), PathAndQuery::from_static(path), codec).await?.into_inner())
    }

    async fn ready(&self) -> Result<Grpc<Channel>, Status> {
        // Answers are bounded by what is asked for; one value and its surroundings always fit.
        let mut grpc = Grpc::new(self.channel.clone()).max_decoding_message_size(LARGEST_ANSWER_BYTES);
        grpc.ready().await.map_err(|error| Status::from_error(error.into()))?;
        Ok(grpc)
    }
}

fn with_token<T>(message: T, token: Option<Token>) -> Request<T> {
    let mut request = Request::new(message);
    if let Some(token) = token {
        request.metadata_mut().insert("token", token);
    }
    request
}

/// The token has ended, there was none, or rights have changed since it was given. Only the first has a code of its own.
fn wants_token(status: &Status) -> bool {
    let words = ["user name is empty", "revision of auth store is old", "revision in header is old"];
    status.code() == Code::Unauthenticated || words.iter().any(|words| status.message().contains(words))
}

fn prepared(endpoint: Endpoint) -> Endpoint {
    endpoint
        .connect_timeout(CONNECT_WITHIN)
        .http2_keep_alive_interval(PING_EVERY)
        .keep_alive_timeout(PONG_WITHIN)
        .tcp_nodelay(true)
}

/// What went wrong, with the cause that says most.
pub(super) fn because(status: &Status) -> String {
    let mut last = status.source();
    while let Some(deeper) = last.and_then(|cause| cause.source()) {
        last = Some(deeper);
    }
    match last {
        Some(cause) => format!("{}: {cause}", status.message()),
        None => status.message().to_owned(),
    }
}

/// A page of keys is far below it, and no value is above.
const LARGEST_ANSWER_BYTES: usize = 64 << 20;

/// What an error of a call says about its effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Failure {
    /// It never left: no connection could be made.
    NotSent,
    /// It may have been done, now or later.
    Unanswered,
    /// The server said no; nothing was done.
    Refused,
}

impl Failure {
    pub(super) fn of(status: &Status) -> Failure {
        match status.code() {
            Code::InvalidArgument
            | Code::NotFound
            | Code::AlreadyExists
            | Code::PermissionDenied
            | Code::ResourceExhausted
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

/// First and one-past-last key below a node.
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

/// etcd's version of a key: how often it was written since it was created; 0 if there is none.
pub(super) fn version_is(path: &str, version: i64) -> Compare {
    compare(path, Is::Equal, Target::Version, TargetUnion::Version(version))
}

pub(super) fn is_there(path: &str) -> Compare {
    compare(path, Is::Greater, Target::Version, TargetUnion::Version(0))
}

/// Also true if there is no such key.
pub(super) fn is_not_newer(path: &str, revision: i64) -> Compare {
    compare(path, Is::Less, Target::Create, TargetUnion::CreateRevision(revision.saturating_add(1)))
}

/// Also true if there is no such key.
pub(super) fn is_not_ephemeral(path: &str) -> Compare {
    compare(path, Is::Equal, Target::Lease, TargetUnion::Lease(0))
}

pub(super) fn has_nothing_below(path: &str) -> Compare {
    let (first, range_end) = below(path);
    // Every key of a range has to compare; an empty range compares as a key that is absent.
    Compare { key: first, range_end, ..version_is(path, 0) }
}

fn op(request: Op) -> RequestOp {
    RequestOp { request: Some(request) }
}

/// A key without its value.
pub(super) fn look(path: &str) -> RequestOp {
    op(Op::Range(RangeRequest { key: key(path), keys_only: true, ..RangeRequest::default() }))
}

pub(super) fn look_below(path: &str) -> RequestOp {
    let (key, range_end) = below(path);
    op(Op::Range(RangeRequest { key, range_end, limit: 1, keys_only: true, ..RangeRequest::default() }))
}

/// A new key; lease 0 is none.
pub(super) fn add(path: &str, value: &Bytes, lease: i64) -> RequestOp {
    op(Op::Put(PutRequest { key: key(path), value: value.clone(), lease, ..PutRequest::default() }))
}

/// Another value for a key that is there; it stays with its lease.
pub(super) fn overwrite(path: &str, value: &Bytes) -> RequestOp {
    op(Op::Put(PutRequest { key: key(path), value: value.clone(), ignore_lease: true, ..PutRequest::default() }))
}

/// Another version of a key that is there, with the value that it has.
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

pub(super) fn when(compare: Vec<Compare>, success: Vec<RequestOp>, failure: Vec<RequestOp>) -> TxnRequest {
    TxnRequest { compare, success, failure }
}

pub(super) fn nested(txn: TxnRequest) -> RequestOp {
    op(Op::Txn(txn))
}

/// The key that a [`look`] found.
pub(super) fn seen(response: &ResponseOp) -> Option<&KeyValue> {
    match &response.response {
        Some(proto::response_op::Response::Range(range)) => range.kvs.first(),
        _ => None,
    }
}

/// What a [`nested`] transaction answered.
pub(super) fn inner(response: Option<&ResponseOp>) -> Option<&TxnResponse> {
    match &response?.response {
        Some(proto::response_op::Response::Txn(txn)) => Some(txn),
        _ => None,
    }
}
