//! Route declaration and authorization. A route can only be declared together with the permission that it requires, so
//! no route lacks one.

use std::sync::Arc;

use authorization::{Caller, Denied, Permission, TenantOperation};
use axum::Router;
use axum::extract::{Extension, Request, State};
use axum::handler::Handler;
use axum::http::request::Parts;
use axum::http::{Method, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodFilter, MethodRouter};
use broker::api::{AuthorizationError, Domain, NO_TENANT, NamespaceName, Resource, TopicName};
use futures_util::future::BoxFuture;

use crate::path::PathParams;
use crate::reply::Refusal;
use crate::{Admin, message_views};

/// One route: a method and path, the permission that it requires, and its handler.
#[derive(Clone)]
pub struct RouteDeclaration {
    /// The HTTP method, or `*` for all methods.
    pub method: &'static str,
    pub path: String,
    pub permission: Permission,
    /// The domain of the topic in the path.
    domain: Option<Domain>,
    shows_messages: bool,
    handler: ErasedHandler,
}

/// The routes below some path. This is a flat list, because nested axum routers copy all of their routes for each level
/// at every startup.
#[derive(Default)]
pub struct Routes(Vec<RouteDeclaration>);

/// The methods of one path, each with its permission and handler.
#[derive(Default)]
pub struct Endpoint(Vec<RouteDeclaration>);

macro_rules! methods {
    ($($method:ident $name:literal)*) => {$(
        pub fn $method<T: 'static>(permission: Permission, handler: impl Handler<T, Admin>) -> Endpoint {
            Endpoint::default().$method(permission, handler)
        }
    )*

        impl Endpoint {$(
            pub fn $method<T: 'static>(mut self, permission: Permission, handler: impl Handler<T, Admin>) -> Endpoint {
                self.0.push(RouteDeclaration::new($name, permission, erased(handler)));
                self
            }
        )*}

        impl RouteDeclaration {
            fn add_to(self, methods: MethodRouter<Admin>) -> MethodRouter<Admin> {
                let (method, handler) = (self.method, guarded(self));
                match method {
                    $($name => methods.$method(handler),)*
                    _ => methods.merge(axum::routing::any(handler)),
                }
            }
        }
    };
}

methods! { get "GET" post "POST" put "PUT" delete "DELETE" }

/// An endpoint that handles every HTTP method.
pub(crate) fn any<T: 'static>(permission: Permission, handler: impl Handler<T, Admin>) -> Endpoint {
    Endpoint(vec![RouteDeclaration::new("*", permission, erased(handler))])
}

impl RouteDeclaration {
    fn new(method: &'static str, permission: Permission, handler: ErasedHandler) -> Self {
        Self { method, path: String::new(), permission, domain: None, shows_messages: false, handler }
    }
}

impl Endpoint {
    /// Declares that the method that was added last returns the content of messages. See [`message_views`].
    pub fn showing_messages(mut self) -> Endpoint {
        self.0.last_mut().expect("an endpoint is created with a method").shows_messages = true;
        self
    }
}

impl Routes {
    pub fn new() -> Routes {
        Routes::default()
    }

    pub fn route(mut self, path: &str, endpoint: Endpoint) -> Routes {
        self.0.extend(endpoint.0.into_iter().map(|one| RouteDeclaration { path: path.to_owned(), ..one }));
        self
    }

    pub fn merge(mut self, other: Routes) -> Routes {
        self.0.extend(other.0);
        self
    }

    pub fn nest(self, path: &str, mut other: Routes) -> Routes {
        for one in &mut other.0 {
            one.path = [path, if one.path == "/" { "" } else { &one.path }].concat();
        }
        self.merge(other)
    }

    /// Sets the domain of the topics in these routes' paths.
    pub fn with_domain(mut self, domain: Domain) -> Routes {
        self.0.iter_mut().for_each(|one| one.domain = Some(domain));
        self
    }

    pub fn declared(self) -> Vec<RouteDeclaration> {
        self.0
    }

    pub(crate) fn into_router(self) -> Router<Admin> {
        self.0.chunk_by(|one, next| one.path == next.path).fold(Router::new(), |router, all| {
            let methods = all.iter().cloned().fold(MethodRouter::new(), |methods, one| one.add_to(methods));
            router.route(&all[0].path, methods)
        })
    }

    /// A router with the same paths and none of their handlers. It responds with 204 if the caller has the permission
    /// of a route, and with 403 if not. A request must have the extensions [`Admin`] and [`Caller`].
    pub(crate) fn into_decisions(self) -> Router {
        self.0.into_iter().fold(Router::new(), |router, RouteDeclaration { method, path, permission, domain, .. }| {
            let handler = move |Extension(admin), parts: Parts| decide(admin, permission, domain, parts);
            match method.parse::<Method>().ok().and_then(|method| MethodFilter::try_from(method).ok()) {
                Some(filter) => router.route(&path, axum::routing::on(filter, handler)),
                None => router.route(&path, axum::routing::any(handler)),
            }
        })
    }
}

/// A type-erased handler, so that the authorization wrapper and the routing code are compiled once instead of for each
/// of hundreds of handlers.
type ErasedHandler = Arc<dyn Fn(Request, Admin) -> BoxFuture<'static, Response> + Send + Sync>;

fn erased<T: 'static>(handler: impl Handler<T, Admin>) -> ErasedHandler {
    Arc::new(move |request, admin| Box::pin(handler.clone().call(request, admin)))
}

/// Wraps a handler in the permission check. Before that check, only the names in the request's path are parsed.
fn guarded(
    RouteDeclaration { permission, domain, shows_messages, handler, .. }: RouteDeclaration,
) -> impl Fn(State<Admin>, Request) -> BoxFuture<'static, Response> + Clone + Send + Sync + 'static {
    move |State(admin), mut request: Request| {
        if let Some(domain) = domain {
            request.extensions_mut().insert(domain);
        }
        let handler = handler.clone();
        let serve = move |admin: Admin, mut request: Request| async move {
            // No public endpoint parses a body.
            if permission == Permission::Public || has_open_metrics(&admin, request.uri().path()) {
                return handler(request, admin).await;
            }
            if admin.broker.is_authorization_enabled() {
                let (mut parts, body) = request.into_parts();
                if let Err(refusal) = check(&admin, permission, &mut parts).await {
                    return refusal.into_response();
                }
                request = Request::from_parts(parts, body);
            }
            match crate::body_budget::charge(admin.broker.memory(), permission, request).await {
                Ok((request, _held_until_answered)) => handler(request, admin).await,
                Err(refusal) => refusal.into_response(),
            }
        };
        if shows_messages {
            Box::pin(message_views::audited(admin, request, serve))
        } else {
            Box::pin(serve(admin, request))
        }
    }
}

/// Whether `path` is that of the metrics, and this server requires no permission for them.
fn has_open_metrics(admin: &Admin, path: &str) -> bool {
    crate::authentication::is_metrics(path)
        && match &admin.settings().authentication {
            Some(authentication) => !authentication.restricts_metrics(path, admin.broker.cluster_version()),
            None => !admin.broker.is_authorization_enabled(),
        }
}

async fn check(admin: &Admin, permission: Permission, parts: &mut Parts) -> Result<(), Refusal> {
    let named = NamedInPath::read(permission, parts).await?;
    require(admin, &caller_of(parts), permission, named.resource()).await
}

/// Makes the decision of [`check`] for a request that is not sent, so a denial is not logged.
async fn decide(
    admin: Admin,
    permission: Permission,
    domain: Option<Domain>,
    mut parts: Parts,
) -> Result<StatusCode, Refusal> {
    if let Some(domain) = domain {
        parts.extensions.insert(domain);
    }
    let named = NamedInPath::read(permission, &mut parts).await?;
    match admin.broker.authorize(&caller_of(&parts), permission, named.resource()).await {
        Ok(()) => Ok(StatusCode::NO_CONTENT),
        Err(AuthorizationError::Denied(_)) => Ok(StatusCode::FORBIDDEN),
        Err(AuthorizationError::Undecided(error)) => Err(error.into()),
    }
}

/// Returns the tenant to which a route's permission applies, or [`NO_TENANT`].
pub(crate) async fn tenant_in_path(permission: Permission, parts: &mut Parts) -> String {
    match NamedInPath::read(permission, parts).await {
        Ok(NamedInPath::Tenant(tenant)) => tenant,
        Ok(NamedInPath::Namespace(namespace)) => namespace.tenant().to_owned(),
        Ok(NamedInPath::Topic(topic, _)) => topic.tenant().to_owned(),
        Ok(NamedInPath::Cluster) | Err(_) => NO_TENANT.to_owned(),
    }
}

/// A request without a `Caller` has no role and is refused.
fn caller_of(parts: &Parts) -> Caller {
    parts.extensions.get::<Caller>().cloned().unwrap_or_default()
}

/// The object in a request's path to which the route's permission applies.
enum NamedInPath {
    Cluster,
    Tenant(String),
    Namespace(NamespaceName),
    /// A topic, and its subscription if the path has one.
    Topic(TopicName, Option<String>),
}

impl NamedInPath {
    async fn read(permission: Permission, parts: &mut Parts) -> Result<Self, Refusal> {
        let path = PathParams::read(parts, &()).await?;
        Ok(match permission {
            Permission::Public
            | Permission::Open
            | Permission::SuperUser
            | Permission::Monitor
            | Permission::Broker(_)
            | Permission::Tenant(TenantOperation::ListTenants) => Self::Cluster,
            Permission::TenantAdmin | Permission::Tenant(_) => Self::Tenant(path.tenant()?),
            Permission::Namespace(_) | Permission::NamespacePolicy(..) => Self::Namespace(path.namespace()?),
            Permission::Topic(_) | Permission::TopicPolicy(..) => Self::Topic(path.topic()?, path.subscription()),
        })
    }

    fn resource(&self) -> Resource<'_> {
        match self {
            Self::Cluster => Resource::Cluster,
            Self::Tenant(tenant) => Resource::Tenant(tenant),
            Self::Namespace(namespace) => Resource::Namespace(namespace),
            Self::Topic(topic, None) => Resource::Topic(topic),
            Self::Topic(topic, Some(subscription)) => Resource::Subscription(topic, subscription),
        }
    }
}

/// Checks that the caller has the permission on `object`. Handlers also call this when they reach objects that their
/// path does not name, such as each subscription of a topic.
pub(crate) async fn require(
    admin: &Admin,
    caller: &Caller,
    permission: Permission,
    object: Resource<'_>,
) -> Result<(), Refusal> {
    match admin.broker.authorize(caller, permission, object).await {
        Ok(()) => Ok(()),
        Err(AuthorizationError::Undecided(error)) => Err(error.into()),
        Err(AuthorizationError::Denied(denied)) => {
            admin.broker.log_denial(caller, permission, object, &denied);
            Err(refusal(admin, caller, permission, object, &denied))
        }
    }
}

/// Builds the response to a denied request, with Pulsar's status codes and messages, which its clients display.
fn refusal(admin: &Admin, caller: &Caller, permission: Permission, object: Resource<'_>, denied: &Denied) -> Refusal {
    let status = match permission {
        Permission::Namespace(_) | Permission::NamespacePolicy(..) | Permission::TopicPolicy(..) => {
            StatusCode::FORBIDDEN
        }
        Permission::Public
        | Permission::Open
        | Permission::SuperUser
        | Permission::Monitor
        | Permission::Broker(_)
        | Permission::TenantAdmin
        | Permission::Tenant(_)
        | Permission::Topic(_) => StatusCode::UNAUTHORIZED,
    };
    let about_tenants = matches!(
        permission,
        Permission::Tenant(TenantOperation::GetTenant | TenantOperation::UpdateTenant | TenantOperation::DeleteTenant)
    );
    match denied {
        Denied::NoRole => return Refusal::new(status, "Need to authenticate to perform the request"),
        // A request about a tenant itself must not reveal which tenants exist.
        Denied::NoTenant if !about_tenants => return Refusal::not_found("Tenant does not exist"),
        Denied::NoTenant | Denied::NoPermission { .. } | Denied::Prefix { .. } => {}
    }
    let name = if matches!(object, Resource::Cluster) { &admin.broker.config().broker_id } else { object.name() };
    let who = || {
        let (original, role) = (caller.original_principal().unwrap_or("null"), caller.role().unwrap_or("null"));
        format!("originalPrincipal [{original}] and clientAppId [{role}]")
    };
    let reason = match permission {
        Permission::Public | Permission::Open | Permission::SuperUser | Permission::Monitor => {
            "This operation requires super-user access".to_owned()
        }
        Permission::TenantAdmin => "Don't have permission to administrate resources on this tenant".to_owned(),
        Permission::Broker(operation) => {
            let operation = operation.name();
            format!(
                "Unauthorized to validateBrokerOperation for {} about operation [{operation}] on broker [{name}]",
                who()
            )
        }
        Permission::Tenant(operation) => {
            let operation = operation.name();
            format!(
                "Unauthorized to validateTenantOperation for {} about operation [{operation}] on tenant [{name}]",
                who()
            )
        }
        Permission::Namespace(operation) => {
            let operation = operation.name();
            format!("Unauthorized to validateNamespaceOperation for operation [{operation}] on namespace [{name}]")
        }
        Permission::NamespacePolicy(policy, access) => format!(
            "Unauthorized to validateNamespacePolicyOperation for operation [{}] on namespace [{name}] on policy [{}]",
            access.name(),
            policy.name()
        ),
        Permission::Topic(operation) => {
            let operation = operation.name();
            format!("Unauthorized to validateTopicOperation for operation [{operation}] on topic [{name}]")
        }
        Permission::TopicPolicy(policy, access) => format!(
            "Unauthorized to validateTopicPolicyOperation for operation [{}] on topic [{name}] on policy [{}]",
            access.name(),
            policy.name()
        ),
    };
    Refusal::new(status, reason)
}
