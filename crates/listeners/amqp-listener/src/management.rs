//! RabbitMQ's management API, below `/api` on the web port.
//!
//! A caller sees the virtual hosts that it could open, and in them what it could declare. It may change and publish what
//! it could over AMQP. `listing` finds and selects the objects, and `views` has their JSON.

mod changing;
mod exporting;
mod getting;
mod importing;
mod limits;
mod listing;
mod permissions;
mod policies;
mod publishing;
mod status;
mod users;
mod vhosts;
mod views;

use std::sync::Arc;

use admin::{Changed, LongRequests};
use authorization::Caller;
use axum::body::to_bytes;
use axum::extract::{Query, Request};
use axum::http::{Method, StatusCode, Uri, header};
use axum::response::{IntoResponse as _, Response};
use broker::api::{Charge, NO_TENANT, Purpose, Session};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use network::AuditedError as _;
use runtime::{TaskKind, random};
use serde::de::DeserializeOwned;
use serde_json::json;
use tokio::sync::oneshot;

use self::listing::{Kind, Selection};
pub(crate) use self::status::Health;
use crate::declarer::Declarer;
use crate::exception::{Code, Exception};
use crate::listener::Shared;
use crate::policies::Level;
use crate::routing::Name;
use crate::vhost::VirtualHost;

const ROOT: &str = "/api/";

/// The memory of one value of a body, while it is parsed and afterwards.
const VALUE_BYTES: usize = 128;

pub(crate) struct Management(pub(crate) Arc<Shared>);

/// One request.
struct Call {
    shared: Arc<Shared>,
    caller: Caller,
    session: Session,
    long_requests: LongRequests,
}

enum Answer {
    Json(String),
    /// It holds the relative address of the new object, unless that is the address of the request.
    Created(Option<String>),
    NoContent,
    /// A health check has failed for this reason.
    Unhealthy(String),
    /// An answer, with what the audit trail records in place of a body that has a secret.
    Audited(Box<Answer>, Changed),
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
            let (broker, (reply, answer)) = (self.0.gateway.broker(), oneshot::channel());
            let long_requests = head.extensions.get().cloned().unwrap_or_else(|| LongRequests::new(None));
            let call = Call { shared: self.0.clone(), session: broker.session(caller.clone()), caller, long_requests };
            // Neither an import nor the opening of a virtual host may end half-way when the client leaves.
            let shard = random::value::<u32>() as usize % broker.shards();
            broker.spawn_on(shard, TaskKind::Job("AMQP management request"), move || async move {
                drop(reply.send(Box::pin(call.answer(&head.method, &head.uri, body)).await));
            });
            respond(answer.await.unwrap_or_else(|_| Err(Code::InternalError.because("the broker is stopping"))))
        })
    }
}

impl Call {
    async fn answer(&self, method: &Method, uri: &Uri, body: Bytes) -> Result<Answer, Exception> {
        let decode = |part: &str| url_encoding::decode_path(part).map(String::from);
        // Flower does not encode the virtual host `/`, so it asks for `/api/queues//`.
        let parts: Option<Vec<_>> = uri.path()[ROOT.len()..].split('/').map(decode).collect();
        let parts = parts.ok_or_else(|| bad_request("the path is not URL-encoded UTF-8"))?;
        let mut parts = Vec::from_iter(parts.iter().map(String::as_str));
        // Clients ask for these lists with a slash at the end.
        if let ["users" | "permissions" | "topic-permissions" | "user-limits" | "vhost-limits", ""] = parts[..] {
            parts.pop();
        }
        if let Some(vhost @ &mut "") = parts.get_mut(1) {
            *vhost = "/";
        }
        let Query(selection) = Query::<Selection>::try_from_uri(uri).map_err(|error| bad_request(error.body_text()))?;
        match (method.as_str(), &parts[..]) {
            ("GET", ["health", "checks", check @ ..]) => self.check_health(check).await,
            ("GET", ["aliveness-test", vhost]) => {
                self.enter(vhost).await?;
                self.check_health(&["alarms"]).await
            }
            ("GET", _) => Box::pin(self.read(&parts, &selection)).await.map(Answer::Json),
            ("POST", ["definitions"] | ["definitions", _]) => {
                self.import(parts.get(1).copied(), body).await.map(Answer::Json)
            }
            ("PUT", ["users", name]) => Box::pin(self.set_user(name, body)).await,
            ("DELETE", ["users", name]) => Box::pin(self.delete_user(name)).await,
            ("PUT", ["permissions", vhost, user]) => Box::pin(self.set_permissions(vhost, user, body)).await,
            ("DELETE", ["permissions", vhost, user]) => Box::pin(self.delete_permissions(vhost, user)).await,
            ("PUT", ["topic-permissions", ..]) => Err(bad_request(
                "cannot express rights on routing keys: give the user its own exchange, and write on that",
            )),
            ("PUT", ["vhost-limits", vhost, limit]) => self.set_vhost_limit(vhost, limit, Some(body)).await,
            ("DELETE", ["vhost-limits", vhost, limit]) => self.set_vhost_limit(vhost, limit, None).await,
            ("PUT", ["user-limits", name, limit]) => self.set_user_limit(name, limit, Some(body)).await,
            ("DELETE", ["user-limits", name, limit]) => self.set_user_limit(name, limit, None).await,
            ("PUT", ["vhosts", vhost]) => self.set_vhost(vhost, body).await,
            ("DELETE", ["vhosts", vhost]) => Box::pin(self.delete_vhost(vhost)).await,
            ("PUT", [kind @ ("policies" | "operator-policies"), vhost, name]) => {
                self.set_policy(level(kind), vhost, name, body).await
            }
            ("DELETE", [kind @ ("policies" | "operator-policies"), vhost, name]) => {
                self.delete_policy(level(kind), vhost, name).await
            }
            ("POST", ["queues", vhost, name, "get"]) => self.get(vhost, name, body).await,
            ("PUT", ["queues", vhost, name]) => self.declare_queue(vhost, name, body).await,
            ("DELETE", ["queues", vhost, name]) => self.delete_queue(vhost, name, &selection).await,
            ("DELETE", ["queues", vhost, name, "contents"]) => self.purge_queue(vhost, name).await,
            ("PUT", ["exchanges", vhost, name]) => self.declare_exchange(vhost, exchange(name), body).await,
            ("DELETE", ["exchanges", vhost, name]) => self.delete_exchange(vhost, exchange(name), &selection).await,
            ("POST", ["exchanges", vhost, name, "publish"]) => self.publish(vhost, exchange(name), body).await,
            ("POST", ["bindings", vhost, "e", source, kind, name]) => {
                self.bind(vhost, exchange(source), &destination(kind, name)?, body).await
            }
            ("DELETE", ["bindings", vhost, "e", source, kind, name, key]) => {
                self.unbind(vhost, exchange(source), &destination(kind, name)?, key).await
            }
            ("DELETE", ["connections", name]) => self
                .shared
                .close_connection(&self.caller, name)
                .await?
                .then_some(Answer::NoContent)
                .ok_or_else(not_found),
            _ => Err(Code::NotImplemented.because(
                "only single users, permissions, limits, vhosts, queues, exchanges, bindings, policies and connections can \
                 be changed here",
            )),
        }
    }

    async fn read(&self, parts: &[&str], selection: &Selection) -> Result<String, Exception> {
        let vhost = parts.get(1).copied();
        match (parts, Kind::named(parts[0])) {
            (["overview"], _) => self.overview(selection).await,
            (["whoami"], _) => self.whoami().await,
            (["nodes"], _) => Ok(format!("[{}]", self.nodes(None, selection).await?.join(","))),
            (["nodes", name], _) => self.nodes(Some(name), selection).await?.pop().ok_or_else(not_found),
            ([kind @ ("policies" | "operator-policies"), vhost, name], _) => {
                self.policy(level(kind), vhost, name).await
            }
            ([kind @ ("policies" | "operator-policies")] | [kind @ ("policies" | "operator-policies"), _], _) => {
                self.list_policies(level(kind), vhost, selection).await
            }
            (["users"], _) => self.list_users(selection).await,
            (["users", name], _) => self.user(name, selection).await,
            (["permissions"], _) => self.list_permissions(None, None, selection).await,
            (["vhosts", _, "permissions"], _) => self.list_permissions(vhost, None, selection).await,
            (["users", name, "permissions"], _) => self.list_permissions(None, Some(name), selection).await,
            (["permissions", vhost, user], _) => self.permissions(vhost, user).await,
            (["vhost-limits"] | ["vhost-limits", _], _) => self.list_vhost_limits(vhost).await,
            // Neither can be set.
            (
                ["topic-permissions" | "user-limits"]
                | ["user-limits", _]
                | ["users" | "vhosts", _, "topic-permissions"],
                _,
            ) => Ok("[]".to_owned()),
            (["feature-flags"], _) => Ok(status::feature_flags()),
            (["definitions"] | ["definitions", _], _) => self.export(vhost).await,
            (["connections", name], _) => self.connection(name, selection).await,
            (["connections", name, "channels"], _) => self.channels_of(name, selection).await,
            (["channels", name], _) => self.channel(name, selection).await,
            (["vhosts", _, "channels"], _) => self.list(Kind::Channels, vhost, selection).await,
            (["vhosts", _, "connections"], _) => self.list(Kind::Connections, vhost, selection).await,
            (["queues", vhost, name, "bindings"], _) => {
                self.list_bindings(vhost, None, Some(destination("q", name)?)).await
            }
            (["exchanges", vhost, name, "bindings", "source"], _) => {
                self.list_bindings(vhost, Some(exchange(name)), None).await
            }
            (["exchanges", vhost, name, "bindings", "destination"], _) => {
                self.list_bindings(vhost, None, Some(destination("e", name)?)).await
            }
            (["bindings", vhost, "e", source, kind, name], _) => {
                self.list_bindings(vhost, Some(exchange(source)), Some(destination(kind, name)?)).await
            }
            (["bindings", vhost, "e", source, kind, name, key], _) => {
                let (vhost, destination) = (self.enter(vhost).await?, destination(kind, name)?);
                let binding = self.binding(&vhost, exchange(source), &destination, key).await?;
                Ok(views::binding(&self.shared.name_of(&vhost.namespace), &destination, &binding).to_string())
            }
            (["vhosts", name] | ["queues" | "exchanges", _, name], Some(kind)) => {
                self.one(kind, vhost, name, selection).await
            }
            ([_] | [_, _], Some(kind)) => self.list(kind, vhost, selection).await,
            _ => Err(Code::NotFound.because("this part of RabbitMQ's management API is not served")),
        }
    }

    /// Returns a virtual host that the caller could open.
    async fn enter(&self, vhost: &str) -> Result<Arc<VirtualHost>, Exception> {
        self.shared.vhost(self.shared.admit(&self.caller, vhost).await?.ok_or_else(not_found)?).await
    }

    fn declarer<'a>(&'a self, vhost: &'a Arc<VirtualHost>) -> Declarer<'a> {
        Declarer { vhost, session: &self.session, holder: None }
    }

    /// Counts a request that may wait for a queue against its tenant's share of the HTTP port, until the result is dropped.
    fn admit_long_request(&self, vhost: &VirtualHost, body_bytes: usize) -> Result<[Charge; 2], Exception> {
        let admitted = self.long_requests.admit(vhost.namespace.tenant(), body_bytes);
        admitted.map_err(|exceeded| Code::InternalError.because(format!("{exceeded}: repeat the request later")))
    }

    fn empty_charge(&self, tenant: &str) -> Charge {
        self.shared.gateway.broker().memory().account(tenant, Purpose::Requests).empty_charge()
    }

    /// Parses a body, which may be empty. The charge must be kept for as long as the result.
    async fn parse<T: DeserializeOwned + Send + 'static>(
        &self,
        tenant: &str,
        body: Bytes,
    ) -> Result<(T, Charge), Exception> {
        let mut charge = self.empty_charge(tenant);
        off_shard(move || {
            let charged = charge.try_resize(body.len() + VALUE_BYTES * lenient_json::count_values(&body));
            charged.map_err(|why| Code::InternalError.because(format!("no memory for the body: {why}")))?;
            let parsed = lenient_json::from_slice(if body.is_empty() { b"{}" } else { &body[..] });
            Ok((parsed.map_err(|error| bad_request(format!("cannot read the body: {error}")))?, charge))
        })
        .await
    }
}

/// A JSON array that is being written. Its memory is charged as it grows.
struct Rows {
    text: String,
    count: usize,
    charge: Charge,
}

impl Rows {
    fn new(call: &Call) -> Rows {
        Rows { text: "[".to_owned(), count: 0, charge: call.empty_charge(NO_TENANT) }
    }

    fn push(&mut self, row: &str) -> Result<(), Exception> {
        self.text.extend([if self.count == 0 { "" } else { "," }, row]);
        self.count += 1;
        let charged = self.charge.try_resize(self.text.capacity());
        charged.map_err(|why| Code::InternalError.because(format!("ask for one page or vhost at a time: {why}")))
    }

    fn finish(self) -> String {
        self.text + "]"
    }
}

/// Returns the name that an exchange in a path has in AMQP.
fn exchange(name: &str) -> &str {
    if name == "amq.default" { "" } else { name }
}

fn level(kind: &str) -> Level {
    if kind == "policies" { Level::Tenant } else { Level::Operator }
}

fn destination(kind: &str, name: &str) -> Result<Name, Exception> {
    match kind {
        "q" => Ok(Name::Queue(name.to_owned())),
        "e" => Ok(Name::Exchange(exchange(name).to_owned())),
        _ => Err(not_found()),
    }
}

fn respond(answer: Result<Answer, Exception>) -> Response {
    let (status, body) = match answer {
        Ok(Answer::Json(body)) => (200, body),
        Ok(Answer::Created(location)) => {
            return (StatusCode::CREATED, location.map(|location| [(header::LOCATION, location)]), ()).into_response();
        }
        Ok(Answer::NoContent) => return StatusCode::NO_CONTENT.into_response(),
        Ok(Answer::Audited(answer, changed)) => {
            let mut response = respond(Ok(*answer));
            response.extensions_mut().insert(changed);
            return response;
        }
        Ok(Answer::Unhealthy(reason)) => (503, json!({ "status": "failed", "reason": reason }).to_string()),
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

fn not_found() -> Exception {
    Code::NotFound.because("it does not exist, or access to it is refused")
}
