//! The read-only part of RabbitMQ's management API, and its import of definitions, below `/api` on the web port.
//!
//! A caller sees the virtual hosts that it could open, and in them what it could declare. `listing` finds and selects
//! the objects, `views` has their JSON, and `importing` applies a definitions file.

mod importing;
mod listing;
mod views;

use std::sync::Arc;

use authorization::Caller;
use axum::body::to_bytes;
use axum::extract::{Query, Request};
use axum::http::{Method, StatusCode, Uri, header};
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use network::AuditedError as _;
use pulsar_proto::topic_name::decode_form;
use runtime::{TaskKind, random};
use serde_json::json;
use tokio::sync::oneshot;

use self::listing::{Kind, Selection};
use crate::exception::{Code, Exception};
use crate::listener::Shared;

const ROOT: &str = "/api/";

pub(crate) struct Management(pub(crate) Arc<Shared>);

/// One request.
struct Call {
    shared: Arc<Shared>,
    caller: Caller,
}

impl admin::Extension for Management {
    fn serves(&self, request: &Request) -> bool {
        // Bookies have their routes below `/api/v1`.
        request.uri().path().strip_prefix(ROOT).is_some_and(|rest| !rest.starts_with("v1/"))
    }

    fn serve(self: Arc<Self>, caller: Caller, request: Request) -> BoxFuture<'static, Response> {
        Box::pin(async move {
            let (head, body) = request.into_parts();
            // The HTTP server has received the whole body, within its limit.
            let body = to_bytes(body, usize::MAX).await.unwrap_or_default();
            let (call, (reply, answer)) = (Call { shared: self.0.clone(), caller }, oneshot::channel());
            let broker = self.0.gateway.broker();
            // Neither an import nor the opening of a virtual host may end half-way when the client leaves.
            let shard = random::value::<u32>() as usize % broker.shards();
            broker.spawn_on(shard, TaskKind::Job("AMQP management request"), move || async move {
                drop(reply.send(call.answer(&head.method, &head.uri, body).await));
            });
            respond(answer.await.unwrap_or_else(|_| Err(Code::InternalError.because("the broker is stopping"))))
        })
    }
}

impl Call {
    async fn answer(&self, method: &Method, uri: &Uri, body: Bytes) -> Result<String, Exception> {
        let decode = |part: &str| decode_form(&part.replace('+', "%2B")).map(String::from);
        // Flower does not encode the virtual host `/`, so it asks for `/api/queues//`.
        let parts: Option<Vec<_>> = uri.path()[ROOT.len()..].split('/').map(decode).collect();
        let parts = parts.ok_or_else(|| bad_request("the path is not URL-encoded UTF-8"))?;
        let parts = Vec::from_iter(parts.iter().map(|part| if part.is_empty() { "/" } else { part.as_str() }));
        let Query(selection) = Query::<Selection>::try_from_uri(uri).map_err(|error| bad_request(error.body_text()))?;
        let vhost = parts.get(1).copied();
        match (method.as_str(), &parts[..], Kind::named(parts[0])) {
            ("POST", ["definitions"] | ["definitions", _], _) => self.import(vhost, body).await,
            ("GET", ["vhosts", name] | ["queues" | "exchanges", _, name], Some(kind)) => {
                self.one(kind, vhost, name, &selection).await
            }
            ("GET", [_] | [_, _], Some(kind)) => self.list(kind, vhost, &selection).await,
            ("GET", ..) => {
                Err(Code::NotFound.because("only vhosts, queues, exchanges, bindings and consumers are served"))
            }
            _ => Err(Code::NotImplemented.because("this API only reads: use AMQP, or POST /api/definitions")),
        }
    }
}

fn respond(answer: Result<String, Exception>) -> Response {
    let (status, body) = match answer {
        Ok(body) => (200, body),
        Err(exception) => {
            let (status, error) = match exception.outcome().0 {
                _ if exception.code == Code::NotImplemented => (405, "method_not_allowed"),
                403 => (403, "not_authorised"),
                404 => (404, "Object Not Found"),
                503 => (503, "service_unavailable"),
                other => (other, "bad_request"),
            };
            (status, json!({ "error": error, "reason": exception.text }).to_string())
        }
    };
    let status = StatusCode::from_u16(status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    (status, [(header::CONTENT_TYPE, "application/json")], body).into_response()
}

/// Runs what would hold up the topics of a shard.
async fn off_shard<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Exception> + Send + 'static,
) -> Result<T, Exception> {
    let done = runtime::blocking("AMQP management request", work).await;
    done.unwrap_or_else(|_| Err(Code::InternalError.because("the request was aborted")))
}

fn bad_request(why: impl Into<String>) -> Exception {
    Code::PreconditionFailed.because(why)
}
