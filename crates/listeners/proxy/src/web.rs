//! HTTP requests to the proxy. It serves its own pages and forwards all other requests to a broker, following the
//! brokers' redirects itself.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use authentication::Identity;
use axum::Router;
use axum::body::{Body, to_bytes};
use axum::extract::{Query, Request};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use http_server::{LOCAL_CLIENT, PeerInfo};
use hyper::body::Incoming;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use pulsar_proto::topic_name::{TopicName, decode_form};
use runtime::TaskKind;
use serde_json::{Value, json};
use telemetry::log_filter;
use tenant_budget::{Charge, NO_TENANT};
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use crate::brokers::{Broker, ConnectError};
use crate::link::Stream;
use crate::relay::now;
use crate::{Authentication, BrokerAddress, Protocol, Shared};

const ORIGINAL_PRINCIPAL: &str = "x-original-principal";
const METHOD: &str = "x-pulsar-auth-method-name";

/// The header that every request of the web console has.
const CONSOLE: &str = "x-hulse-csrf";

/// The hop-by-hop headers, which apply to one connection and are not forwarded.
const HOP_BY_HOP: [&str; 9] = [
    "connection",
    "expect",
    "keep-alive",
    "proxy-authorization",
    "proxy-connection",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
];

const MAX_REDIRECTS: usize = 10;

/// The maximum size of the responses that the proxy parses itself.
const MAX_RESPONSE_BYTES: usize = 256 << 10;

/// An error response of the proxy itself: its HTTP status and reason.
struct Refusal(StatusCode, String);

impl From<ConnectError> for Refusal {
    fn from(error: ConnectError) -> Self {
        Self(StatusCode::BAD_GATEWAY, error.to_string())
    }
}

/// A request that is forwarded to a broker, and again to each broker that it is redirected to.
struct ForwardedRequest {
    method: Method,
    /// The path, including the query.
    path: String,
    headers: HeaderMap,
    body: Bytes,
}

pub(crate) fn router(shared: Arc<Shared>) -> Router {
    let resume_sessions = shared.settings.resume_sessions;
    resume_sessions(Router::new().fallback(move |request: Request| async move {
        handle(&shared, request).await.unwrap_or_else(|Refusal(status, reason)| {
            let body = json!({ "reason": reason }).to_string();
            (status, [(header::CONTENT_TYPE, "application/json")], body).into_response()
        })
    }))
}

async fn handle(shared: &Shared, request: Request) -> Result<Response, Refusal> {
    shared.counters.http_requests.add(1);
    let settings = &shared.settings;
    let refuse = |status, reason: &str| Err(Refusal(status, reason.to_owned()));
    let (mut head, body) = request.into_parts();
    let path = head.uri.path();
    if path == "/status.html" {
        return match &settings.status_file {
            Some(file) if !file.exists() => refuse(StatusCode::NOT_FOUND, "the status file does not exist"),
            Some(_) | None => Ok("OK".into_response()),
        };
    }
    let is_metrics = matches!(path, "/metrics" | "/metrics/");
    let mut headers = end_to_end(&head.headers);
    // The console's files have no data, and show the form for signing in.
    let is_file = matches!(head.method, Method::GET | Method::HEAD) && is_console_file(path);
    if is_file {
        headers.remove(ORIGINAL_PRINCIPAL);
        headers.remove(LOCAL_CLIENT);
        if head.extensions.get::<PeerInfo>().is_some_and(|peer| peer.address.ip().to_canonical().is_loopback()) {
            headers.insert(LOCAL_CLIENT, HeaderValue::from_static("true"));
        }
    }
    let identity = match settings.authentication.as_ref().filter(|one| !is_file && (one.guards_metrics || !is_metrics))
    {
        Some(authentication) => Some(authenticate(authentication, &head, &mut headers).await?),
        None => None,
    };
    let is_socket = path.starts_with("/ws/");
    match path.split('/').nth(1) {
        _ if is_file => {}
        _ if is_metrics && settings.has_metrics => {
            return Ok(shared.counters.page(&(settings.process_samples)()).into_response());
        }
        Some("proxy-stats") => {
            return match (&head.method, path.trim_end_matches('/')) {
                (&Method::GET, "/proxy-stats/connections") => {
                    require_super_user(shared, headers).await?;
                    Ok(json_response(&shared.connections.page()))
                }
                (method, "/proxy-stats/log-filter") => {
                    require_super_user(shared, headers).await?;
                    let parameters = Query::try_from_uri(&head.uri).map_err(|error| error.body_text());
                    let state = parameters.and_then(|Query(parameters)| {
                        log_filter::answer(method.as_str(), &parameters).map_err(|error| error.to_string())
                    });
                    Ok(json_response(&json!(state.map_err(|reason| Refusal(StatusCode::BAD_REQUEST, reason))?)))
                }
                (&Method::GET, "/proxy-stats/topics") => {
                    refuse(StatusCode::PRECONDITION_FAILED, "Proxy doesn't have logging level 2")
                }
                _ => refuse(StatusCode::NOT_IMPLEMENTED, "frame inspection (proxyLogLevel) is not supported yet"),
            };
        }
        Some("ws") if !settings.web_sockets => {
            return refuse(
                StatusCode::NOT_FOUND,
                "WebSocket forwarding is disabled on this proxy (webSocketServiceEnabled)",
            );
        }
        Some("admin" | "api" | "lookup" | "schema-registry" | "topics" | "ws") => {}
        _ => return refuse(StatusCode::NOT_FOUND, "there is no such page"),
    }
    let upgrade = head.extensions.remove::<OnUpgrade>().filter(|_| is_socket);
    if upgrade.is_some() {
        headers.insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
        headers.insert(header::UPGRADE, HeaderValue::from_static("websocket"));
    }
    headers.remove(header::CONTENT_LENGTH);
    // The HTTP server has already read the body and enforced its size limit.
    let Ok(body) = to_bytes(body, usize::MAX).await else {
        return refuse(StatusCode::BAD_REQUEST, "cannot read the request body");
    };
    // Only the broker checks permissions. A caller without them holds the charges until its refusal begins to arrive.
    let charges = tenant_to_charge(&head.uri)
        .map(|tenant| shared.long_requests.admit(&tenant, body.len()))
        .transpose()
        .map_err(|error| Refusal(StatusCode::SERVICE_UNAVAILABLE, format!("{error}: repeat the request later")))?;
    // A functions worker that only its loopback address guards refuses what a proxy forwards.
    headers.append(header::VIA, HeaderValue::from_static(http_server::VIA_PROXY));
    let forwarded = ForwardedRequest { method: head.method, path: path_of(&head.uri), headers, body };
    let Ok(answer) = timeout(settings.http_timeout, forward(shared, forwarded)).await else {
        let reason = "the broker did not respond in time (httpProxyTimeout); it may still execute the request";
        return refuse(StatusCode::GATEWAY_TIMEOUT, reason);
    };
    let mut answer = answer?;
    match upgrade.filter(|_| answer.status() == StatusCode::SWITCHING_PROTOCOLS) {
        // The tunnel holds the client's connection permit and ends when either side closes.
        Some(client) => drop(runtime::spawn(
            TaskKind::Connection("WebSocket tunnel"),
            tunnel(client, hyper::upgrade::on(&mut answer), identity, charges.map(|[connection, _body]| connection)),
        )),
        None => *answer.headers_mut() = end_to_end(answer.headers()),
    }
    Ok(answer.map(|body| stream_body(body, settings.http_timeout)))
}

/// Returns the tenant of a publish request or a WebSocket, and `None` for other requests.
///
/// An AMQP virtual host that names no tenant gets [`NO_TENANT`], because only the brokers know `amqpTenant`.
fn tenant_to_charge(uri: &Uri) -> Option<String> {
    let parts = Vec::from_iter(uri.path().trim_end_matches('/').split('/').skip(1));
    let tenant = match parts[..] {
        // Brokers read what follows an escaped slash as a cluster.
        ["topics", _, tenant, ..]
        | ["ws", "v2", _, _, tenant, ..]
        | ["ws", "producer" | "consumer" | "reader", _, tenant, ..] => {
            decode_form(tenant).and_then(|name| name.split('/').next().map(str::to_owned))
        }
        ["ws", ..] => tenant_of_first_topic(uri),
        ["api", "exchanges", vhost, _, "publish"] => decode_form(vhost)
            .and_then(|vhost| vhost.trim_start_matches('/').split_once('/').map(|(tenant, _)| tenant.to_owned())),
        _ => return None,
    };
    Some(tenant.unwrap_or_else(|| NO_TENANT.to_owned()))
}

/// Returns the tenant of a WebSocket that has its topics in the query.
fn tenant_of_first_topic(uri: &Uri) -> Option<String> {
    let Query(parameters) = Query::<Vec<(String, String)>>::try_from_uri(uri).ok()?;
    let lists = parameters.iter().filter(|(name, _)| name == "topics");
    let first = lists.flat_map(|(_, topics)| topics.split(',')).find(|topic| !topic.is_empty())?;
    Some(TopicName::parse(first).ok()?.tenant().to_owned())
}

/// No path passes that a broker could resolve to another one, as Pulsar's web server does with `..` and escapes.
fn is_console_file(path: &str) -> bool {
    let is_plain =
        path.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"/.-".contains(&byte)) && !path.contains("..");
    is_plain && (matches!(path, "/" | "/console") || path.starts_with("/console/"))
}

/// Refuses clients that are not superusers. Only brokers know the superusers, so the proxy checks that the client may
/// read a broker page that requires that permission.
async fn require_super_user(shared: &Shared, mut headers: HeaderMap) -> Result<(), Refusal> {
    headers.remove(header::CONTENT_LENGTH);
    let path = "/admin/v2/broker-stats/load-report".to_owned();
    let forwarded = ForwardedRequest { method: Method::GET, path, headers, body: Bytes::new() };
    let status = match timeout(shared.settings.http_timeout, forward(shared, forwarded)).await {
        Ok(answer) => answer?.status(),
        Err(_) => StatusCode::GATEWAY_TIMEOUT,
    };
    if !status.is_success() {
        return Err(Refusal(status, "no broker has confirmed super-user access".to_owned()));
    }
    Ok(())
}

fn json_response(body: &Value) -> Response {
    ([(header::CONTENT_TYPE, "application/json")], body.to_string()).into_response()
}

/// Authenticates a request and adds the original principal to `headers`. As with Pulsar's proxy, a token or password is
/// forwarded to the broker; for clients without one, the proxy presents its own credentials.
async fn authenticate(
    authentication: &Authentication,
    head: &Parts,
    headers: &mut HeaderMap,
) -> Result<Identity, Refusal> {
    let remote = head.extensions.get::<PeerInfo>();
    let identity = (authentication.authenticate_request)(headers, remote).await.map_err(|reason| {
        // The path is not logged, because it may contain a secret.
        let from = remote.map(|remote| tracing::field::display(remote.address));
        info!(from, %reason, "authentication failed for an HTTP request");
        Refusal(StatusCode::UNAUTHORIZED, "Authentication required".to_owned())
    })?;
    // Leading or trailing whitespace would be stripped from the header, which would turn the role into a different one.
    let role = HeaderValue::from_str(&identity.role).ok().filter(|_| identity.role.trim() == &*identity.role);
    let role = role
        .ok_or_else(|| Refusal(StatusCode::FORBIDDEN, "the role cannot be represented in an HTTP header".to_owned()))?;
    headers.insert(ORIGINAL_PRINCIPAL, role);
    if !headers.contains_key(header::AUTHORIZATION) {
        headers.remove(METHOD);
        let own = authentication.own.authorization().await.map_err(|error| {
            warn!(%error, "cannot obtain the proxy's own credentials");
            Refusal(StatusCode::BAD_GATEWAY, "the proxy cannot authenticate to the brokers".to_owned())
        })?;
        if let Some(own) = own.and_then(|own| HeaderValue::from_str(&own).ok()) {
            headers.insert(header::AUTHORIZATION, own);
        }
    }
    Ok(identity)
}

/// Returns the headers without the hop-by-hop ones.
fn end_to_end(all: &HeaderMap) -> HeaderMap {
    let named = all.get_all(header::CONNECTION).iter().flat_map(|list| list.to_str().unwrap_or_default().split(','));
    let mut headers = all.clone();
    for name in named.map(str::trim).chain(HOP_BY_HOP) {
        headers.remove(name);
    }
    headers
}

fn path_of(uri: &Uri) -> String {
    uri.path_and_query().map_or("/", |path| path.as_str()).to_owned()
}

async fn forward(shared: &Shared, mut request: ForwardedRequest) -> Result<Response<Incoming>, Refusal> {
    let brokers = &shared.brokers;
    let (mut address, mut stream) = match request.headers.contains_key(CONSOLE) || is_console_file(&request.path) {
        // The pages compute rates from successive answers, and must not mix the files of two releases.
        true => brokers.connect_from(Protocol::Web, 0).await?,
        false => brokers.connect_any(Protocol::Web).await?,
    };
    for _ in 0..MAX_REDIRECTS {
        let answer = request.send(&address, stream).await.map_err(|error| {
            let reason = format!("broker {address} did not respond, but may have executed the request: {error}");
            Refusal(StatusCode::BAD_GATEWAY, reason)
        })?;
        let Some((redirect_address, path)) = redirect(&answer, brokers.is_tls()) else { return Ok(answer) };
        // Brokers also redirect to other clusters, whose addresses any user with the permission may have entered.
        // Clients must follow such redirects themselves.
        let Some(broker) = confirm_broker(shared, &request, &redirect_address).await else { return Ok(answer) };
        (stream, address, request.path) = (brokers.connect(&broker).await?, redirect_address, path);
    }
    Err(Refusal(
        StatusCode::BAD_GATEWAY,
        "too many redirects: the brokers do not agree on which of them serves this request".to_owned(),
    ))
}

fn redirect(answer: &Response<Incoming>, is_tls: bool) -> Option<(BrokerAddress, String)> {
    let location = answer.headers().get(header::LOCATION).filter(|_| answer.status() == StatusCode::TEMPORARY_REDIRECT);
    let uri: Uri = location?.to_str().ok()?.parse().ok()?;
    Some((
        BrokerAddress::first_in_url(&format!("{}://{}", uri.scheme()?, uri.authority()?), Protocol::Web, is_tls)?,
        path_of(&uri),
    ))
}

/// Checks that a redirect target is a broker of this cluster. Without a metadata store, the proxy asks the cluster with
/// the client's permissions: for the owner of the topic, or else for the list of brokers.
async fn confirm_broker(shared: &Shared, request: &ForwardedRequest, address: &BrokerAddress) -> Option<Broker> {
    let brokers = &shared.brokers;
    let known = brokers.find(Protocol::Web, address).await.ok();
    if known.is_some() || brokers.has_store() {
        return known;
    }
    for path in lookup_path(&request.path).into_iter().chain(["/admin/v2/brokers".to_owned()]) {
        let Some((asked, answer)) = request.get_json(shared, path).await else { continue };
        let owner = brokers.select_address(Protocol::Web, answer["httpUrl"].as_str(), answer["httpUrlTls"].as_str());
        let mut listed = answer.as_array().into_iter().flatten().filter_map(|id| BrokerAddress::parse(id.as_str()?));
        // The list contains only plaintext ports. A TLS port is trusted if it is the one that the operator has
        // configured.
        let is_tls_port = brokers.is_tls() && address.port == asked.port;
        if owner.as_ref() == Some(address)
            || listed.any(|one| one == *address || is_tls_port && one.host == address.host)
        {
            brokers.record_named(Protocol::Web, address);
            break;
        }
    }
    brokers.find(Protocol::Web, address).await.ok()
}

/// Returns the lookup path for the topic that a request refers to, if there is one.
fn lookup_path(path: &str) -> Option<String> {
    let rest = path.strip_prefix("/admin/v2/").or(path.strip_prefix("/topics/"))?;
    let parts: Vec<&str> = rest.split('?').next()?.split('/').collect();
    let [kind, tenant, namespace, topic, rest @ ..] = &parts[..] else { return None };
    let domain = match *kind {
        "persistent" | "schemas" => "persistent",
        "non-persistent" => kind,
        _ => return None,
    };
    let partition = if let ["partitions", index] = rest { format!("-partition-{index}") } else { String::new() };
    Some(format!("/lookup/v2/topic/{domain}/{tenant}/{namespace}/{topic}{partition}"))
}

impl ForwardedRequest {
    async fn send(&self, address: &BrokerAddress, stream: Stream) -> io::Result<Response<Incoming>> {
        let mut request = hyper::Request::new(Full::new(self.body.clone()));
        *request.method_mut() = self.method.clone();
        *request.uri_mut() = self.path.parse().map_err(io::Error::other)?;
        *request.headers_mut() = self.headers.clone();
        request.headers_mut().insert(header::HOST, address.to_string().parse().map_err(io::Error::other)?);
        let mut settings = hyper::client::conn::http1::Builder::new();
        // The Java client finds message properties only if the header names keep the broker's capitalization.
        let handshake = settings.preserve_header_case(true).max_buf_size(128 << 10).handshake(TokioIo::new(stream));
        let (mut sender, connection) = handshake.await.map_err(io::Error::other)?;
        // The task ends when the response is read or dropped; a connection failure surfaces to the reader of the
        // response.
        runtime::spawn(TaskKind::Connection("HTTP connection to a broker"), async {
            drop(connection.with_upgrades().await)
        });
        sender.send_request(request).await.map_err(io::Error::other)
    }

    /// Sends a `GET` request of the proxy's own with the same client's credentials. Returns the broker that responded
    /// and its JSON response.
    async fn get_json(&self, shared: &Shared, path: String) -> Option<(BrokerAddress, Value)> {
        let mut headers = HeaderMap::new();
        for name in ["authorization", METHOD, ORIGINAL_PRINCIPAL] {
            if let Some(value) = self.headers.get(name) {
                headers.insert(name, value.clone());
            }
        }
        let (address, stream) = shared.brokers.connect_any(Protocol::Web).await.ok()?;
        let answer =
            ForwardedRequest { method: Method::GET, path, headers, body: Bytes::new() }.send(&address, stream).await;
        let answer = answer.ok().filter(|answer| answer.status() == StatusCode::OK)?;
        let body = to_bytes(Body::new(answer.into_body()), MAX_RESPONSE_BYTES).await.ok()?;
        Some((address, serde_json::from_slice(&body).ok()?))
    }
}

/// Streams a response body as fast as the client reads it, with a timeout for each chunk.
fn stream_body(body: Incoming, chunk_timeout: Duration) -> Body {
    Body::from_stream(futures_util::stream::try_unfold(body, move |mut body| async move {
        let frame = timeout(chunk_timeout, body.frame()).await?.transpose().map_err(io::Error::other)?;
        io::Result::Ok(frame.and_then(|frame| frame.into_data().ok()).map(|piece| (piece, body)))
    }))
}

/// Relays an upgraded WebSocket connection until either side closes or the client's credentials end.
async fn tunnel(client: OnUpgrade, broker: OnUpgrade, identity: Option<Identity>, _connection: Option<Charge>) {
    let (expires, validity) = identity.map(|identity| (identity.expires, identity.validity)).unwrap_or_default();
    let left = expires.map(|end| end.duration_since(now()).unwrap_or_default());
    let (Ok(client), Ok(broker)) = (client.await, broker.await) else { return };
    let halves = |side| tokio::io::split(Box::new(TokioIo::new(side)) as Stream);
    let ((mut from_client, mut to_client), (mut from_broker, mut to_broker)) = (halves(client), halves(broker));
    // WebSockets exchange close frames before either side disconnects, so dropping the other direction loses nothing.
    runtime::select! {
        _ = tokio::io::copy(&mut from_client, &mut to_broker) => {}
        _ = tokio::io::copy(&mut from_broker, &mut to_client) => {}
        // Close the tunnel when the credentials expire, because a broker without authentication would keep it open.
        () = sleep(left.unwrap_or_default()), if left.is_some() => {}
        () = validity.revoked() => {}
    }
}

#[cfg(test)]
mod tests {
    use super::{NO_TENANT, lookup_path, tenant_to_charge};

    #[test]
    fn publishes_and_websockets_are_charged_to_their_tenant() {
        for (path, tenant) in [
            ("/topics/persistent/%61%2Fc/n/x/partitions/2", Some("a")),
            ("/ws/v2/consumer/persistent/a/n/x/s?topics=b/n/x", Some("a")),
            ("/ws/reader/persistent/a/c/n/x?topics=b/n/x", Some("a")),
            ("/ws/v3/consumer/s?topics=,persistent%3A%2F%2Fa%2Fn%2Fx,b/n/x", Some("a")),
            ("/api/exchanges/a%2Fn/e/publish", Some("a")),
            ("/api/exchanges/%2Fa%2Fn/e/publish/", Some("a")),
            ("/api/exchanges/n/e/publish", Some(NO_TENANT)),
            ("/api/exchanges//a%2Fn/publish", Some(NO_TENANT)),
            ("/api/exchanges/a%2Fn/publish", None),
            ("/lookup/v2/topic/persistent/a/n/x", None),
        ] {
            assert_eq!(tenant_to_charge(&path.parse().unwrap()).as_deref(), tenant, "{path}");
        }
    }

    #[test]
    fn the_topic_of_a_request() {
        for (path, topic) in [
            ("/admin/v2/persistent/t/n/x/stats?a=/b", Some("persistent/t/n/x")),
            ("/admin/v2/non-persistent/t/n/x?force=true", Some("non-persistent/t/n/x")),
            ("/admin/v2/schemas/t/n/x/schema", Some("persistent/t/n/x")),
            ("/topics/persistent/t/n/x/partitions/2", Some("persistent/t/n/x-partition-2")),
            ("/admin/v2/persistent/t/n", None),
            ("/admin/v2/namespaces/t/n/unload", None),
        ] {
            assert_eq!(lookup_path(path), topic.map(|topic| format!("/lookup/v2/topic/{topic}")), "{path}");
        }
    }
}
