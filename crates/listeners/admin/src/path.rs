//! Names out of URL paths.

use axum::extract::{FromRequestParts, RawPathParams};
use axum::http::request::Parts;
use broker::door::{Domain, NamespaceName, TopicName, WebAddress};

use crate::Admin;
use crate::reply::Refusal;

pub(crate) fn namespace(tenant: &str, namespace: &str) -> Result<NamespaceName, Refusal> {
    NamespaceName::parse(&format!("{tenant}/{namespace}"))
        .map_err(|_| Refusal::precondition("Namespace name is not valid"))
}

/// The topic of a path with `{tenant}`, `{namespace}` and `{topic}`. The same endpoints exist for both domains: the routes
/// of each carry theirs as an extension.
pub(crate) struct Topic(pub(crate) TopicName);

/// In the place of a topic it stands for the list of partitioned topics, or for a topic of that name: the method tells.
const PARTITIONED: &str = "partitioned";

/// The same for what only the topic's own broker can say: who asks about another's is sent there. A partitioned topic has as many
/// brokers as partitions, and any of them asks the others.
pub(crate) struct ServedTopic(pub(crate) TopicName);

/// The same for policies, which those of a partitioned topic have in common: they are asked of the broker that its own name leads to.
pub(crate) struct OwnTopic(pub(crate) TopicName);

/// The same with a `{subscription}` behind it.
pub(crate) struct Subscription {
    pub(crate) topic: TopicName,
    pub(crate) name: String,
}

/// What stands in the path of a request. Whoever asks for rights and whoever does the work read it here, so that both mean the same.
pub(crate) struct Found {
    domain: Domain,
    params: RawPathParams,
}

impl Found {
    pub(crate) async fn read<S: Send + Sync>(parts: &mut Parts, state: &S) -> Result<Self, Refusal> {
        let invalid = || Refusal::precondition("Topic name is not valid");
        let params = RawPathParams::from_request_parts(parts, state).await.map_err(|_| invalid())?;
        let domain = match params.iter().find(|(key, _)| *key == "domain") {
            Some((_, domain)) => domain.parse().map_err(|_| invalid())?,
            None => parts.extensions.get::<Domain>().copied().unwrap_or(Domain::Persistent),
        };
        Ok(Self { domain, params })
    }

    /// As decoded from the URL.
    pub(crate) fn param(&self, name: &str) -> Option<&str> {
        self.params.iter().find(|(key, _)| *key == name).map(|(_, value)| value)
    }

    /// The original's clients escape the name of a subscription twice, the first time as forms do.
    pub(crate) fn subscription(&self) -> Option<String> {
        self.param("subscription").map(|name| form_decoded(name).unwrap_or_else(|| name.to_owned()))
    }

    /// Of the namespace, if there is one.
    pub(crate) fn tenant(&self) -> Result<String, Refusal> {
        if self.param("namespace").is_some() {
            return Ok(self.namespace()?.tenant().to_owned());
        }
        let tenant = self.param("tenant").unwrap_or_default();
        // A name with a slash would be that of a namespace.
        let is_name = NamespaceName::parse(&format!("{tenant}/x")).is_ok_and(|name| name.cluster().is_none());
        if is_name { Ok(tenant.to_owned()) } else { Err(Refusal::precondition("Tenant name is not valid")) }
    }

    pub(crate) fn namespace(&self) -> Result<NamespaceName, Refusal> {
        let param = |name| self.param(name).unwrap_or_default();
        namespace(param("tenant"), param("namespace"))
    }

    pub(crate) fn topic(&self) -> Result<TopicName, Refusal> {
        let namespace = self.namespace()?;
        TopicName::of(self.domain, &namespace, self.param("topic").unwrap_or(PARTITIONED))
            .map_err(|_| Refusal::precondition("Topic name is not valid"))
    }
}

/// `None`: it is not escaped like that.
fn form_decoded(text: &str) -> Option<String> {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text.bytes();
    while let Some(byte) = rest.next() {
        bytes.push(match byte {
            b'+' => b' ',
            b'%' => {
                let digit = |byte| char::from(byte).to_digit(16);
                let (high, low) = (digit(rest.next()?)?, digit(rest.next()?)?);
                u8::try_from(16 * high + low).ok()?
            }
            _ => byte,
        });
    }
    String::from_utf8(bytes).ok()
}

impl FromRequestParts<Admin> for Found {
    type Rejection = Refusal;

    async fn from_request_parts(parts: &mut Parts, admin: &Admin) -> Result<Self, Refusal> {
        Found::read(parts, admin).await
    }
}

impl<S: Send + Sync> FromRequestParts<S> for Topic {
    type Rejection = Refusal;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, Refusal> {
        Found::read(parts, state).await?.topic().map(Self)
    }
}

/// Refuses with the way to another broker, if that has the topic.
pub(crate) async fn find_elsewhere(admin: &Admin, topic: &TopicName) -> Result<(), Refusal> {
    match admin.broker.lookup(topic).await {
        Ok(owner) if !owner.local => {
            Err(Refusal::elsewhere(WebAddress { url: owner.web_service_url, url_tls: owner.web_service_url_tls }))
        }
        // What is wrong is told by whoever does the work.
        Ok(_) | Err(_) => Ok(()),
    }
}

async fn find_served_elsewhere(admin: &Admin, topic: &TopicName) -> Result<(), Refusal> {
    match find_elsewhere(admin, topic).await {
        Err(_) if admin.broker.partitioned_metadata(topic).await?.is_some() => Ok(()),
        found => found,
    }
}

impl FromRequestParts<Admin> for OwnTopic {
    type Rejection = Refusal;

    async fn from_request_parts(parts: &mut Parts, admin: &Admin) -> Result<Self, Refusal> {
        let topic = Found::read(parts, admin).await?.topic()?;
        find_elsewhere(admin, &topic).await?;
        Ok(Self(topic))
    }
}

impl FromRequestParts<Admin> for ServedTopic {
    type Rejection = Refusal;

    async fn from_request_parts(parts: &mut Parts, admin: &Admin) -> Result<Self, Refusal> {
        let topic = Found::read(parts, admin).await?.topic()?;
        find_served_elsewhere(admin, &topic).await?;
        Ok(Self(topic))
    }
}

impl FromRequestParts<Admin> for Subscription {
    type Rejection = Refusal;

    async fn from_request_parts(parts: &mut Parts, admin: &Admin) -> Result<Self, Refusal> {
        let found = Found::read(parts, admin).await?;
        let (topic, name) = (found.topic()?, found.subscription().unwrap_or_default());
        find_served_elsewhere(admin, &topic).await?;
        Ok(Self { topic, name })
    }
}

#[cfg(test)]
mod tests {
    use super::form_decoded;

    #[test]
    fn names_of_subscriptions_are_unescaped_a_second_time() {
        let cases = [
            ("plain-1_2", Some("plain-1_2")),
            ("a+b%2Fc%2Bd", Some("a b/c+d")),
            ("%C3%BC", Some("ü")),
            ("100%", None),
            ("%zz", None),
            ("%ff", None),
            ("%+1", None),
        ];
        for (text, expected) in cases {
            assert_eq!(form_decoded(text).as_deref(), expected, "{text}");
        }
    }
}
