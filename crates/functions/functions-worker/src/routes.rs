//! The table of endpoints, each with the right that it needs, and the refusal of requests from foreign web pages.

use std::collections::BTreeMap;
use std::sync::Arc;

use authorization::{Caller, Permission};
use axum::extract::{Query, Request};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use broker::api::Resource;
use bytes::Bytes;
use function_model::{FunctionName, Kind};
use futures_util::future::BoxFuture;

use crate::api::{connectors, control, data, definitions, workers};
use crate::refusal::{Answer, Refusal};
use crate::{MAX_PACKAGE_BYTES, Worker, rights};

/// The paths below which a form may hold a package, for `admin::Limits::uploads`.
pub const UPLOAD_LIMITS: &[(&str, usize)] = &[
    (ROOTS[0], MAX_PACKAGE_BYTES),
    (ROOTS[1], MAX_PACKAGE_BYTES),
    (ROOTS[2], MAX_PACKAGE_BYTES),
    (ROOTS[3], MAX_PACKAGE_BYTES),
    (ROOTS[4], MAX_PACKAGE_BYTES),
    (ROOTS[5], MAX_PACKAGE_BYTES),
    (ROOTS[6], MAX_PACKAGE_BYTES),
];

const ROOTS: [&str; 10] = [
    "/admin/v3/functions/",
    "/admin/v2/functions/",
    "/admin/functions/",
    "/admin/v3/sinks/",
    "/admin/v3/sink/",
    "/admin/v3/sources/",
    "/admin/v3/source/",
    "/admin/v2/worker/",
    "/admin/v2/worker-stats/",
    "/admin/worker/",
];

#[derive(Clone, Copy)]
enum Right {
    /// Every authenticated caller.
    Open,
    SuperUser,
    /// A tenant admin, or a role with the action `functions`, `sources` or `sinks` on the namespace in the path.
    Manage,
}

type Handler = fn(Call) -> BoxFuture<'static, Answer>;

macro_rules! routes {
    ($($method:literal $path:literal $right:ident $handler:path;)*) => {
        &[$(($method, $path, Right::$right, |call| Box::pin($handler(call))),)*]
    };
}

/// Paths follow `/admin/v2/` or `/admin/v3/`. `*` is `functions`, `sources` or `sinks`. The first match counts.
const ROUTES: &[(&str, &str, Right, Handler)] = routes! {
    "GET" "functions/builtins" Open workers::builtins;
    "POST" "functions/builtins/reload" SuperUser workers::reload;
    "GET" "functions/connectors" SuperUser connectors::all_builtins;
    "GET" "functions/download" SuperUser data::download_path;
    "POST" "functions/upload" SuperUser data::upload;
    "PUT" "functions/leader/{tenant}/{namespace}/{name}" SuperUser workers::commit;
    "GET" "sinks/builtinsinks" Open connectors::builtins;
    "GET" "sinks/builtinsinks/{name}/configdefinition" Open connectors::config_definition;
    "POST" "sinks/reloadBuiltInSinks" SuperUser workers::reload;
    "GET" "sources/builtinsources" Open connectors::builtins;
    "GET" "sources/builtinsources/{name}/configdefinition" Open connectors::config_definition;
    "POST" "sources/reloadBuiltInSources" SuperUser workers::reload;
    "GET" "*/{tenant}/{namespace}" Manage definitions::list;
    "GET" "*/{tenant}/{namespace}/{name}" Manage definitions::get;
    "POST" "*/{tenant}/{namespace}/{name}" Manage definitions::create;
    "PUT" "*/{tenant}/{namespace}/{name}" Manage definitions::update;
    "DELETE" "*/{tenant}/{namespace}/{name}" Manage definitions::delete;
    "GET" "functions/{tenant}/{namespace}/{name}/download" Manage data::download;
    "POST" "functions/{tenant}/{namespace}/{name}/trigger" Manage data::trigger;
    "GET" "functions/{tenant}/{namespace}/{name}/state/{key}" Manage data::get_state;
    "POST" "functions/{tenant}/{namespace}/{name}/state/{key}" Manage data::put_state;
    "GET" "*/{tenant}/{namespace}/{name}/status" Manage control::status;
    "GET" "functions/{tenant}/{namespace}/{name}/stats" Manage control::stats;
    "POST" "*/{tenant}/{namespace}/{name}/start" Manage control::start;
    "POST" "*/{tenant}/{namespace}/{name}/stop" Manage control::stop;
    "POST" "*/{tenant}/{namespace}/{name}/restart" Manage control::restart;
    "GET" "*/{tenant}/{namespace}/{name}/{instance}/status" Manage control::status;
    "GET" "*/{tenant}/{namespace}/{name}/{instance}/log" Manage control::log;
    "GET" "functions/{tenant}/{namespace}/{name}/{instance}/stats" Manage control::stats;
    "POST" "*/{tenant}/{namespace}/{name}/{instance}/start" Manage control::start;
    "POST" "*/{tenant}/{namespace}/{name}/{instance}/stop" Manage control::stop;
    "POST" "*/{tenant}/{namespace}/{name}/{instance}/restart" Manage control::restart;
    "GET" "worker/assignments" SuperUser workers::assignments;
    "GET" "worker/cluster" SuperUser workers::cluster;
    "GET" "worker/cluster/leader" SuperUser workers::leader;
    "GET" "worker/cluster/leader/ready" SuperUser workers::leader_ready;
    "GET" "worker/connectors" SuperUser connectors::all_builtins;
    "GET" "worker/drain" SuperUser workers::drain_status;
    "PUT" "worker/drain" SuperUser workers::drain;
    "GET" "worker/leader/drain" SuperUser workers::drain_status;
    "PUT" "worker/leader/drain" SuperUser workers::drain;
    "PUT" "worker/rebalance" SuperUser workers::rebalance;
    "GET" "worker-stats/functionsmetrics" SuperUser workers::function_metrics;
    "GET" "worker-stats/metrics" SuperUser workers::metrics;
};

/// A request whose caller has the right of its route.
pub(crate) struct Call {
    pub(crate) worker: Arc<Worker>,
    pub(crate) caller: Caller,
    /// What the path is about. The paths of workers count as those of functions.
    pub(crate) kind: Kind,
    /// Whether the path is of the older API, which has `FunctionDetails` in place of `FunctionConfig`.
    pub(crate) is_v2: bool,
    /// The decoded parts of the path, by their names in the route.
    pub(crate) parts: BTreeMap<&'static str, String>,
    pub(crate) query: BTreeMap<String, String>,
    pub(crate) body: Bytes,
    /// The tenants' shares of the HTTP server. A worker in a process of its own has none.
    pub(crate) long_requests: Option<admin::LongRequests>,
    content_type: String,
}

impl Call {
    pub(crate) fn function_name(&self) -> Result<FunctionName, Refusal> {
        let name = self.parts.get("{name}").map_or("any", String::as_str);
        Ok(FunctionName::new(&self.parts["{tenant}"], &self.parts["{namespace}"], name)?)
    }

    /// Checks that the caller may manage things of this kind in the namespace of the path.
    pub(crate) async fn require_management(&self, kind: Kind) -> Result<(), Refusal> {
        let namespace = rights::namespace_of(&self.function_name()?)?;
        self.worker.require(&self.caller, rights::permission_for(kind), Resource::Namespace(&namespace)).await
    }

    pub(crate) fn form(&self) -> Result<BTreeMap<&str, &[u8]>, Refusal> {
        admin::form_fields(&self.content_type, &self.body)
            .ok_or_else(|| Refusal::invalid("The body has to be multipart/form-data"))
    }
}

fn header_text<'h>(headers: &'h HeaderMap, name: &header::HeaderName) -> Option<&'h str> {
    headers.get(name).map(|value| value.to_str().unwrap_or("?"))
}

fn decoded(text: &str) -> String {
    String::from_utf8_lossy(&http_client::unescaped(text)).into_owned()
}

/// Whether a browser sent the request for a page of another origin. Because the worker runs code, it refuses that also
/// where the port's [`admin::OriginCheck`] admits the page.
fn is_foreign(headers: &HeaderMap) -> bool {
    let host = header_text(headers, &header::HOST).unwrap_or("localhost");
    let is_other_origin =
        |origin: &str| origin.split_once("://").is_none_or(|(_, origin)| !origin.eq_ignore_ascii_case(host));
    header_text(headers, &header::ORIGIN).is_some_and(is_other_origin)
}

impl Worker {
    /// Returns the reason if a request must not reach the worker or its topics, whoever the caller is.
    fn objection(&self, headers: &HeaderMap) -> Option<&'static str> {
        let is_forwarded = ["via", "forwarded", "x-forwarded-for"].iter().any(|name| headers.contains_key(*name));
        if self.settings.refuses_proxies && is_forwarded {
            return Some(
                "Functions cannot be managed through a proxy without authentication: set authenticationEnabled=true, \
                 or functionsWorkerEnabled=true to let everyone who reaches the proxy run code",
            );
        }
        is_foreign(headers)
            .then_some("The request comes from a foreign web page: use this server's console, or a program")
    }
}

impl admin::Extension for Worker {
    fn serves(&self, request: &Request) -> bool {
        let path = request.uri().path();
        // Whoever writes to the worker's topics can also run code. A query may name one as a dead letter topic.
        let target = request.uri().path_and_query().map_or(path, |target| target.as_str());
        ROOTS.iter().any(|root| path.starts_with(root))
            || self.objection(request.headers()).is_some() && decoded(target).contains(self.settings.namespace.as_str())
    }

    fn serve(self: Arc<Self>, caller: Caller, request: Request) -> BoxFuture<'static, Response> {
        Box::pin(async move { route(self, caller, request).await.into_response() })
    }

    fn write_metrics(&self, out: &mut String) {
        let Some(member) = self.member.get() else { return };
        let slots = member.slots.lock();
        let instances: Vec<_> = slots.values().map(|slot| slot.instance.lock()).collect();
        function_runtime::write_metrics(
            out,
            &self.settings.runtime.cluster,
            instances.iter().filter_map(|instance| instance.as_ref()),
        );
    }
}

async fn route(worker: Arc<Worker>, caller: Caller, request: Request) -> Answer {
    let (head, body) = request.into_parts();
    if let Some(reason) = worker.objection(&head.headers) {
        return Err(Refusal::new(StatusCode::FORBIDDEN, reason));
    }
    let path = head.uri.path().trim_end_matches('/');
    if let Some(page) = workers::process_page(&worker, path) {
        return Ok(page.into_response());
    }
    let rest =
        ["/admin/v3/", "/admin/v2/", "/admin/"].iter().find_map(|root| path.strip_prefix(root)).unwrap_or_default();
    let is_v2 = !path.starts_with("/admin/v3/");
    let (first, below) = rest.split_once('/').unwrap_or((rest, ""));
    let kind = match first {
        "functions" => Some(Kind::Function),
        "sources" | "source" if !is_v2 => Some(Kind::Source),
        "sinks" | "sink" if !is_v2 => Some(Kind::Sink),
        _ => None,
    };
    let rest = kind.map_or_else(|| rest.to_owned(), |kind| format!("{}s/{below}", kind.word()));
    let fits =
        |(part, given): (&str, &str)| part.starts_with('{') || if part == "*" { kind.is_some() } else { part == given };
    let mut matching = ROUTES.iter().filter(|(_, pattern, ..)| {
        pattern.split('/').count() == rest.split('/').count() && pattern.split('/').zip(rest.split('/')).all(fits)
    });
    let status = if matching.clone().next().is_some() { StatusCode::METHOD_NOT_ALLOWED } else { StatusCode::NOT_FOUND };
    let Some((_, pattern, right, handler)) = matching.find(|(method, ..)| *method == head.method.as_str()) else {
        return Err(Refusal::new(status, status.to_string()));
    };
    let call = Call {
        worker,
        caller,
        kind: kind.unwrap_or(Kind::Function),
        is_v2,
        parts: pattern.split('/').zip(rest.split('/').map(decoded)).collect(),
        query: Query::try_from_uri(&head.uri).map(|Query(query)| query).unwrap_or_default(),
        // The HTTP server has already received the whole body, within its limit.
        body: axum::body::to_bytes(body, usize::MAX).await.map_err(Refusal::failed)?,
        long_requests: head.extensions.get().cloned(),
        content_type: header_text(&head.headers, &header::CONTENT_TYPE).unwrap_or_default().to_owned(),
    };
    match right {
        Right::Open => call.worker.require(&call.caller, Permission::Open, Resource::Cluster).await?,
        Right::SuperUser => call.worker.require(&call.caller, Permission::SuperUser, Resource::Cluster).await?,
        Right::Manage => call.require_management(call.kind).await?,
    }
    if head.extensions.get::<admin::UploadProbe>().is_some() {
        // No route that is open to all takes an upload.
        return match right {
            Right::Open => Err(Refusal::invalid("This request has no body")),
            Right::SuperUser | Right::Manage => Ok(StatusCode::CONTINUE.into_response()),
        };
    }
    let is_v2_function = is_v2 && kind.is_some();
    let mut answer = handler(call).await?;
    if is_v2_function && answer.status() == StatusCode::NO_CONTENT {
        *answer.status_mut() = StatusCode::OK;
    }
    Ok(answer)
}
