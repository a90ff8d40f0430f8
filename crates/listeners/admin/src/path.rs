//! Extractors for the tenant, namespace, topic and subscription names in URL paths.
//!
//! Pulsar's clients encode a name in one of three ways, depending on the route: see [`Encoding`].

use axum::extract::{FromRequestParts, MatchedPath, RawPathParams};
use axum::http::request::Parts;
use broker::api::{Domain, NamespaceName, TopicName, WebAddress};
use url_encoding::decode_form;

use crate::Admin;
use crate::reply::Refusal;

pub fn namespace(tenant: &str, namespace: &str) -> Result<NamespaceName, Refusal> {
    NamespaceName::parse(&format!("{tenant}/{namespace}"))
        .map_err(|_| Refusal::precondition("Namespace name is not valid"))
}

/// Extracts the topic from a path with `{tenant}`, `{namespace}` and `{topic}`. Both domains have the same endpoints,
/// so each route carries its domain as a request extension.
pub struct Topic(pub TopicName);

/// In the topic's position of a path, this means either the list of partitioned topics or a topic with this name,
/// depending on the method.
const PARTITIONED: &str = "partitioned";

/// Like [`Topic`], but redirects to the topic's owner if that is another broker. A partitioned topic has no single
/// owner, so any broker serves the request and queries the owners of the partitions.
pub(crate) struct ServedTopic(pub(crate) TopicName);

/// Like [`ServedTopic`], but a partitioned topic is also redirected, to the broker that its own name maps to. It is
/// used for policies, which all partitions share.
pub(crate) struct PolicyTopic(pub(crate) TopicName);

/// Like [`ServedTopic`], for a path that also has a `{subscription}`.
pub(crate) struct Subscription {
    pub(crate) topic: TopicName,
    pub(crate) name: String,
}

/// The parameters in a request's path. Both authorization and the handlers read names through this type, so they always
/// refer to the same object.
pub(crate) struct PathParams {
    domain: Domain,
    params: Vec<(String, String)>,
}

/// How a parameter of a path is encoded. Percent-encoding all but unreserved characters is right for the first two.
enum Encoding {
    /// `+` is itself.
    Path,
    /// `+` is a space.
    Form,
    /// The form encoding of the name is encoded again, as a path.
    FormInPath,
}

impl Encoding {
    /// `domain` is that of the route, which has none if it is a parameter of the path.
    fn of(parameter: &str, route: &str, domain: Option<Domain>) -> Encoding {
        match parameter {
            _ if matches!(domain, Some(Domain::Scalable | Domain::Segment)) => Encoding::Path,
            "topic" => Encoding::Form,
            "subscription" if route.contains("/{topic}/subscription/") => Encoding::FormInPath,
            "subscription" if route.contains("/ws/") || route.ends_with("/dispatchRate") => Encoding::Form,
            _ => Encoding::Path,
        }
    }

    /// `sent` is the segment of the request, and `decoded` is what remains of it after decoding a path. A `%` that begins
    /// no escape is itself.
    fn decode(self, sent: &str, decoded: &str) -> String {
        match self {
            Encoding::Path => decoded.to_owned(),
            Encoding::Form => String::from_utf8_lossy(&url_encoding::unescaped(&sent.replace('+', " "))).into_owned(),
            Encoding::FormInPath => decode_form(decoded).map_or_else(|| decoded.to_owned(), String::from),
        }
    }
}

impl PathParams {
    pub(crate) async fn read<S: Send + Sync>(parts: &mut Parts, state: &S) -> Result<Self, Refusal> {
        let invalid = || Refusal::precondition("Topic name is not valid");
        let params = RawPathParams::from_request_parts(parts, state).await.map_err(|_| invalid())?;
        let of_route = parts.extensions.get::<Domain>().copied();
        let domain = match params.iter().find(|(key, _)| *key == "domain") {
            Some((_, "topic")) => Domain::Scalable,
            Some((_, "segment")) => Domain::Segment,
            Some((_, domain)) => domain.parse().map_err(|_| invalid())?,
            None => of_route.unwrap_or(Domain::Persistent),
        };
        let route = parts.extensions.get::<MatchedPath>().map_or("", MatchedPath::as_str);
        let decode = |(key, decoded): (&str, &str)| {
            // The router has decoded the parameters, so only the URI tells `+` from `%2B`.
            let mut segments = route.rsplit('/').zip(parts.uri.path().rsplit('/'));
            let value = match segments.find(|(part, _)| part.strip_circumfix('{', '}') == Some(key)) {
                Some((_, sent)) => Encoding::of(key, route, of_route).decode(sent, decoded),
                None => decoded.to_owned(),
            };
            (key.to_owned(), value)
        };
        Ok(Self { domain, params: params.iter().map(decode).collect() })
    }

    /// A path parameter, URL-decoded.
    pub(crate) fn param(&self, name: &str) -> Option<&str> {
        self.params.iter().find(|(key, _)| key == name).map(|(_, value)| value.as_str())
    }

    pub(crate) fn subscription(&self) -> Option<String> {
        self.param("subscription").map(str::to_owned)
    }

    /// The tenant name. If the path has a namespace, it is that namespace's tenant.
    pub(crate) fn tenant(&self) -> Result<String, Refusal> {
        if self.param("namespace").is_some() {
            return Ok(self.namespace()?.tenant().to_owned());
        }
        let tenant = self.param("tenant").unwrap_or_default();
        // Refuse a tenant name with a slash, which would be parsed as a namespace.
        let is_name = NamespaceName::parse(&format!("{tenant}/x")).is_ok_and(|name| name.cluster().is_none());
        if is_name { Ok(tenant.to_owned()) } else { Err(Refusal::precondition("Tenant name is not valid")) }
    }

    pub(crate) fn namespace(&self) -> Result<NamespaceName, Refusal> {
        let param = |name| self.param(name).unwrap_or_default();
        namespace(param("tenant"), param("namespace"))
    }

    pub(crate) fn topic(&self) -> Result<TopicName, Refusal> {
        let namespace = self.namespace()?;
        let local = self.param("topic").unwrap_or(PARTITIONED);
        let segment = |local: &str| {
            TopicName::of(Domain::Segment, &namespace, local)
                .ok()
                .filter(|name| name.segment_id().is_some() && namespace.cluster().is_none())
        };
        let topic = match (self.domain, self.param("descriptor")) {
            (Domain::Segment, Some(descriptor)) => segment(&format!("{local}/{descriptor}")),
            (Domain::Segment, None) => segment(local),
            // The endpoints of persistent topics also serve segments.
            (Domain::Persistent, _) => TopicName::of(self.domain, &namespace, local).ok().or_else(|| segment(local)),
            (domain, _) => TopicName::of(domain, &namespace, local).ok(),
        };
        topic.ok_or_else(|| Refusal::precondition("Topic name is not valid"))
    }
}

impl FromRequestParts<Admin> for PathParams {
    type Rejection = Refusal;

    async fn from_request_parts(parts: &mut Parts, admin: &Admin) -> Result<Self, Refusal> {
        PathParams::read(parts, admin).await
    }
}

impl<S: Send + Sync> FromRequestParts<S> for Topic {
    type Rejection = Refusal;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, Refusal> {
        PathParams::read(parts, state).await?.topic().map(Self)
    }
}

/// Fails with a redirect if another broker owns the topic.
pub(crate) async fn redirect_to_owner(admin: &Admin, topic: &TopicName) -> Result<(), Refusal> {
    match admin.broker.lookup(topic).await {
        Ok(owner) if !owner.local => {
            Err(Refusal::redirect(WebAddress { url: owner.web_service_url, url_tls: owner.web_service_url_tls }))
        }
        // The handler reports lookup errors.
        Ok(_) | Err(_) => Ok(()),
    }
}

async fn redirect_unless_partitioned(admin: &Admin, topic: &TopicName) -> Result<(), Refusal> {
    match redirect_to_owner(admin, topic).await {
        Err(_) if admin.broker.partitioned_metadata(topic).await?.is_some() => Ok(()),
        found => found,
    }
}

impl FromRequestParts<Admin> for PolicyTopic {
    type Rejection = Refusal;

    async fn from_request_parts(parts: &mut Parts, admin: &Admin) -> Result<Self, Refusal> {
        let topic = PathParams::read(parts, admin).await?.topic()?;
        redirect_to_owner(admin, &topic).await?;
        Ok(Self(topic))
    }
}

impl FromRequestParts<Admin> for ServedTopic {
    type Rejection = Refusal;

    async fn from_request_parts(parts: &mut Parts, admin: &Admin) -> Result<Self, Refusal> {
        let topic = PathParams::read(parts, admin).await?.topic()?;
        redirect_unless_partitioned(admin, &topic).await?;
        Ok(Self(topic))
    }
}

impl FromRequestParts<Admin> for Subscription {
    type Rejection = Refusal;

    async fn from_request_parts(parts: &mut Parts, admin: &Admin) -> Result<Self, Refusal> {
        let path_params = PathParams::read(parts, admin).await?;
        let (topic, name) = (path_params.topic()?, path_params.subscription().unwrap_or_default());
        redirect_unless_partitioned(admin, &topic).await?;
        Ok(Self { topic, name })
    }
}
