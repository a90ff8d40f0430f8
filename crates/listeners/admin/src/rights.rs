//! Route declaration and authorization. A route can only be declared together with the permission that it requires, so
//! no route lacks one.

use std::sync::Arc;

use authorization::{Caller, Denied, Right, TenantOperation};
use axum::Router;
use axum::extract::{Request, State};
use axum::handler::Handler;
use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::response::{IntoResponse, Response};
use axum::routing::MethodRouter;
use broker::door::{Domain, NotLetIn, Object};
use futures_util::future::BoxFuture;

use crate::Admin;
use crate::path::Found;
use crate::reply::Refusal;

/// One route: a method and path, the permission that it requires, and its handler.
#[derive(Clone)]
pub(crate) struct Declared {
    /// The HTTP method, or `*` for all methods.
    pub method: &'static str,
    pub path: String,
    pub right: Right,
    /// The domain of the topic in the path.
    domain: Option<Domain>,
    handler: Erased,
}

/// The routes below some path. This is a flat list, because nested axum routers copy all of their routes for each level
/// at every startup.
#[derive(Default)]
pub(crate) struct Routes(Vec<Declared>);

/// The methods of one path, each with its permission and handler.
#[derive(Default)]
pub(crate) struct Endpoint(Vec<(&'static str, Right, Erased)>);

macro_rules! methods {
    ($($method:ident $name:literal)*) => {$(
        pub(crate) fn $method<T: 'static>(right: Right, handler: impl Handler<T, Admin>) -> Endpoint {
            Endpoint::default().$method(right, handler)
        }
    )*

        impl Endpoint {$(
            pub(crate) fn $method<T: 'static>(mut self, right: Right, handler: impl Handler<T, Admin>) -> Endpoint {
                self.0.push(($name, right, erased(handler)));
                self
            }
        )*}

        impl Declared {
            fn add_to(self, methods: MethodRouter<Admin>) -> MethodRouter<Admin> {
                let handler = guarded(self.right, self.domain, self.handler);
                match self.method {
                    $($name => methods.$method(handler),)*
                    _ => methods.merge(axum::routing::any(handler)),
                }
            }
        }
    };
}

methods! { get "GET" post "POST" put "PUT" delete "DELETE" }

/// An endpoint that handles every HTTP method.
pub(crate) fn any<T: 'static>(right: Right, handler: impl Handler<T, Admin>) -> Endpoint {
    Endpoint(vec![("*", right, erased(handler))])
}

impl Routes {
    pub(crate) fn new() -> Routes {
        Routes::default()
    }

    pub(crate) fn route(mut self, path: &str, endpoint: Endpoint) -> Routes {
        let declare =
            |(method, right, handler)| Declared { method, path: path.to_owned(), right, domain: None, handler };
        self.0.extend(endpoint.0.into_iter().map(declare));
        self
    }

    pub(crate) fn merge(mut self, other: Routes) -> Routes {
        self.0.extend(other.0);
        self
    }

    pub(crate) fn nest(self, path: &str, mut other: Routes) -> Routes {
        for one in &mut other.0 {
            one.path = [path, if one.path == "/" { "" } else { &one.path }].concat();
        }
        self.merge(other)
    }

    /// Sets the domain of the topics in these routes' paths.
    pub(crate) fn of(mut self, domain: Domain) -> Routes {
        self.0.iter_mut().for_each(|one| one.domain = Some(domain));
        self
    }

    #[cfg(test)]
    pub(crate) fn declared(self) -> Vec<Declared> {
        self.0
    }

    pub(crate) fn into_router(self) -> Router<Admin> {
        self.0.chunk_by(|one, next| one.path == next.path).fold(Router::new(), |router, all| {
            let methods = all.iter().cloned().fold(MethodRouter::new(), |methods, one| one.add_to(methods));
            router.route(&all[0].path, methods)
        })
    }
}

/// A type-erased handler, so that the authorization wrapper and the routing code are compiled once instead of for each
/// of hundreds of handlers.
type Erased = Arc<dyn Fn(Request, Admin) -> BoxFuture<'static, Response> + Send + Sync>;

fn erased<T: 'static>(handler: impl Handler<T, Admin>) -> Erased {
    Arc::new(move |request, admin| Box::pin(handler.clone().call(request, admin)))
}

/// Wraps a handler in the permission check. Before that check, only the names in the request's path are parsed.
fn guarded(
    right: Right,
    domain: Option<Domain>,
    handler: Erased,
) -> impl Fn(State<Admin>, Request) -> BoxFuture<'static, Response> + Clone + Send + Sync + 'static {
    move |State(admin), mut request: Request| {
        if let Some(domain) = domain {
            request.extensions_mut().insert(domain);
        }
        let handler = handler.clone();
        Box::pin(async move {
            if !admin.broker.asks_for_rights() || right == Right::Public {
                return handler(request, admin).await;
            }
            let (mut parts, body) = request.into_parts();
            match check(&admin, right, &mut parts).await {
                Ok(()) => handler(Request::from_parts(parts, body), admin).await,
                Err(refusal) => refusal.into_response(),
            }
        })
    }
}

async fn check(admin: &Admin, right: Right, parts: &mut Parts) -> Result<(), Refusal> {
    // A request without a `Caller` has no role and is refused.
    let caller = parts.extensions.get::<Caller>().cloned().unwrap_or_default();
    let found = Found::read(parts, admin).await?;
    let (topic, namespace, tenant, subscription);
    let object = match right {
        Right::Public
        | Right::Open
        | Right::SuperUser
        | Right::Broker(_)
        | Right::Tenant(TenantOperation::ListTenants) => Object::Cluster,
        Right::TenantAdmin | Right::Tenant(_) => {
            tenant = found.tenant()?;
            Object::Tenant(&tenant)
        }
        Right::Namespace(_) | Right::NamespacePolicy(..) => {
            namespace = found.namespace()?;
            Object::Namespace(&namespace)
        }
        Right::Topic(_) | Right::TopicPolicy(..) => {
            topic = found.topic()?;
            subscription = found.subscription();
            match &subscription {
                Some(subscription) => Object::Subscription(&topic, subscription),
                None => Object::Topic(&topic),
            }
        }
    };
    require(admin, &caller, right, object).await
}

/// Checks that the caller has the permission on `object`. Handlers also call this when they reach objects that their
/// path does not name, such as each subscription of a topic.
pub(crate) async fn require(admin: &Admin, caller: &Caller, right: Right, object: Object<'_>) -> Result<(), Refusal> {
    match admin.broker.may(caller, right, object).await {
        Ok(()) => Ok(()),
        Err(NotLetIn::Undecided(error)) => Err(error.into()),
        Err(NotLetIn::Denied(denied)) => {
            admin.broker.note_refusal(caller, right, object, &denied);
            Err(refusal(admin, caller, right, object, &denied))
        }
    }
}

/// Builds the response to a denied request, with Pulsar's status codes and messages, which its clients display.
fn refusal(admin: &Admin, caller: &Caller, right: Right, object: Object<'_>, denied: &Denied) -> Refusal {
    let status = match right {
        Right::Namespace(_) | Right::NamespacePolicy(..) | Right::TopicPolicy(..) => StatusCode::FORBIDDEN,
        Right::Public
        | Right::Open
        | Right::SuperUser
        | Right::Broker(_)
        | Right::TenantAdmin
        | Right::Tenant(_)
        | Right::Topic(_) => StatusCode::UNAUTHORIZED,
    };
    let about_tenants = matches!(
        right,
        Right::Tenant(TenantOperation::GetTenant | TenantOperation::UpdateTenant | TenantOperation::DeleteTenant)
    );
    match denied {
        Denied::NoRole => return Refusal::new(status, "Need to authenticate to perform the request"),
        // A request about a tenant itself must not reveal which tenants exist.
        Denied::NoTenant if !about_tenants => return Refusal::not_found("Tenant does not exist"),
        Denied::NoTenant | Denied::NoRight { .. } | Denied::Prefix { .. } => {}
    }
    let name = if matches!(object, Object::Cluster) { &admin.broker.config().broker_id } else { object.name() };
    let who = || {
        let (original, role) = (caller.original().unwrap_or("null"), caller.role().unwrap_or("null"));
        format!("originalPrincipal [{original}] and clientAppId [{role}]")
    };
    let reason = match right {
        Right::Public | Right::Open | Right::SuperUser => "This operation requires super-user access".to_owned(),
        Right::TenantAdmin => "Don't have permission to administrate resources on this tenant".to_owned(),
        Right::Broker(operation) => {
            let operation = operation.name();
            format!(
                "Unauthorized to validateBrokerOperation for {} about operation [{operation}] on broker [{name}]",
                who()
            )
        }
        Right::Tenant(operation) => {
            let operation = operation.name();
            format!(
                "Unauthorized to validateTenantOperation for {} about operation [{operation}] on tenant [{name}]",
                who()
            )
        }
        Right::Namespace(operation) => {
            let operation = operation.name();
            format!("Unauthorized to validateNamespaceOperation for operation [{operation}] on namespace [{name}]")
        }
        Right::NamespacePolicy(policy, access) => format!(
            "Unauthorized to validateNamespacePolicyOperation for operation [{}] on namespace [{name}] on policy [{}]",
            access.name(),
            policy.name()
        ),
        Right::Topic(operation) => {
            let operation = operation.name();
            format!("Unauthorized to validateTopicOperation for operation [{operation}] on topic [{name}]")
        }
        Right::TopicPolicy(policy, access) => format!(
            "Unauthorized to validateTopicPolicyOperation for operation [{}] on topic [{name}] on policy [{}]",
            access.name(),
            policy.name()
        ),
    };
    Refusal::new(status, reason)
}
