//! Lets another crate serve paths of its own, behind this listener's authentication and audit log.

use std::any::Any;
use std::sync::Arc;

use authorization::{Authorization, Caller, Permission, ResourceContext};
use axum::Router;
use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use broker::api::ClusterVersion;
use futures_util::future::BoxFuture;
use http_server::{AuditEvent, PeerInfo};

use crate::authentication::unauthorized;
use crate::reply::{self, Refusal};
use crate::{Admin, Authentication, Limits, Listener, Routes};

/// What another crate adds to the listener. By default it adds nothing.
pub trait Extension: Any + Send + Sync {
    /// Routes whose permissions the listener checks, like its own. Their handlers find the extension with
    /// [`Admin::extension`].
    fn routes(&self) -> Routes {
        Routes::new()
    }

    /// Whether [`Extension::serve`] answers this request. That takes precedence over all routes.
    fn serves(&self, _request: &Request) -> bool {
        false
    }

    /// Answers a request of an authenticated caller. Checking the caller's permission is up to the extension.
    ///
    /// On a broker, the request carries [`LongRequests`](crate::LongRequests), to charge what may wait to its tenant.
    fn serve(self: Arc<Self>, _caller: Caller, _request: Request) -> BoxFuture<'static, Response> {
        Box::pin(reply::unknown_path())
    }

    /// Adds middleware that sees every request first. What it answers itself is public.
    fn before_authentication(&self, _admin: &Admin, router: Router) -> Router {
        router
    }

    /// Adds middleware that sees every authenticated request. The changes that it refuses are audited.
    fn after_authentication(&self, _admin: &Admin, router: Router) -> Router {
        router
    }

    /// Whether a request changes nothing despite its method, so that it is not audited as a change.
    fn only_reads(&self, _request: &Request) -> bool {
        false
    }

    /// Decides whether a page of the extension may see the content of messages. Returns `None` if the request is not
    /// from such a page.
    fn judge_view(&self, _request: &Request) -> Option<Result<(), Refusal>> {
        None
    }

    /// Appends metrics in Prometheus' text format.
    fn write_metrics(&self, _out: &mut String) {}
}

/// Middleware that hands a request to the extension that serves it, if there is one.
pub(crate) async fn dispatch(State(admin): State<Admin>, mut request: Request, next: Next) -> Response {
    match admin.extensions.iter().find(|extension| extension.serves(&request)).cloned() {
        Some(extension) => {
            request.extensions_mut().insert(admin.long_requests.clone());
            extension.serve(request.extensions().get().cloned().unwrap_or_default(), request).await
        }
        None => next.run(request).await,
    }
}

/// Serves only `extension`, which gets every request, in a process that has no broker. `authorization` and
/// `in_force` decide who may read its metrics.
pub async fn serve_extension(
    listeners: Vec<Listener>,
    limits: Limits,
    authentication: Option<Authentication>,
    authorization: Option<Authorization>,
    in_force: ClusterVersion,
    extension: Arc<dyn Extension>,
    stop: BoxFuture<'static, ()>,
) {
    let handler = async move |request: Request| {
        let remote = request.extensions().get::<PeerInfo>().cloned();
        let (method, uri, headers) = (request.method().clone(), request.uri().clone(), request.headers().clone());
        let is_restricted = authentication.as_ref().is_some_and(|one| one.restricts_metrics(uri.path(), in_force));
        let caller = match authentication.filter(|authentication| !authentication.is_public(uri.path(), in_force)) {
            None => Caller::new(None, None, remote.map(|remote| remote.address)),
            Some(authentication) => match authentication.caller(&headers, remote.as_ref()).await {
                Ok((caller, _)) => caller,
                Err(_) => return unauthorized(),
            },
        };
        let is_denied =
            |rules: &Authorization| rules.decide(&caller, Permission::Monitor, ResourceContext::default()).is_err();
        if is_restricted && authorization.as_ref().is_some_and(is_denied) {
            return unauthorized();
        }
        let answer = extension.serve(caller.clone(), request).await;
        if !AuditEvent::is_read_only(&method) && !answer.status().is_informational() {
            let (role, original, from) = (caller.role(), caller.original_principal(), caller.address());
            AuditEvent { role, original, from, method: &method, path: uri.path(), status: answer.status() }.log();
        }
        answer
    };
    http_server::serve_router(
        listeners,
        limits,
        Router::new().fallback(move |request: Request| handler.clone()(request)),
        stop,
    )
    .await;
}
