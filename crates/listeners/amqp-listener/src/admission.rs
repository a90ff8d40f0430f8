//! The names of virtual hosts, and who may enter one.

use std::net::{IpAddr, SocketAddr};

use authorization::{Caller, Permission, TenantOperation, TopicOperation};
use broker::api::acls::Kind;
use broker::api::{AUTH_POLICIES, AuthorizationError, BrokerError, Domain, NamespaceName, Resource, TopicName};

use crate::listener::Shared;

/// The tenant of the broker's own namespaces.
const SYSTEM_TENANT: &str = "pulsar";

/// The way out for a virtual host that [`namespace_in`] refuses.
pub(crate) const NAMING_RULE: &str = "give it a name of at most 255 bytes that does not begin with __ or pulsar/";

/// Returns the namespace of a virtual host, whose name may have a tenant of its own.
pub(crate) fn namespace_in(default_tenant: &str, vhost: &str) -> Option<NamespaceName> {
    let name = if vhost == "/" { "default" } else { vhost.strip_prefix('/').unwrap_or(vhost) };
    let has_tenant = |(tenant, _): &(&str, &str)| !tenant.is_empty() && tenant.bytes().all(is_plain);
    let (tenant, local) = name.split_once('/').filter(has_tenant).unwrap_or((default_tenant, name));
    let is_system = local.starts_with("__") || tenant == SYSTEM_TENANT && tenant != default_tenant;
    if is_system || vhost.len() > 255 && !local.bytes().all(is_plain) {
        return None;
    }
    let escape = |byte: u8| if is_plain(byte) { char::from(byte).to_string() } else { format!("={byte:02X}") };
    NamespaceName::parse(&format!("{tenant}/{}", String::from_iter(local.bytes().map(escape)))).ok()
}

/// Whether the name of a virtual host has bytes that its namespace has as `=` and two hexadecimal digits.
pub(crate) fn is_escaped(vhost: &str, namespace: &NamespaceName) -> bool {
    vhost != "/" && !vhost.ends_with(namespace.local_name())
}

/// Whether the name of a namespace may have this byte.
fn is_plain(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"-=:._".contains(&byte)
}

impl Shared {
    /// Returns the namespace that `/`, `NAMESPACE` or `TENANT/NAMESPACE` stands for. It need not exist.
    pub(crate) fn namespace_of(&self, vhost: &str) -> Option<NamespaceName> {
        namespace_in(&self.settings.tenant, vhost)
    }

    /// Like [`Self::namespace_of`], but `/` is the caller's home if it has one.
    pub(crate) fn namespace_for(&self, caller: &Caller, vhost: &str) -> Option<NamespaceName> {
        let home = self.gateway.broker().roles().home_of(caller);
        home.filter(|_| vhost == "/").or_else(|| self.namespace_of(vhost))
    }

    /// Returns the name that an open virtual host has been given, or else the shortest one.
    pub(crate) fn name_of(&self, namespace: &NamespaceName) -> String {
        let given = self.open_vhost(namespace).and_then(|vhost| vhost.policies().settings.name.clone());
        given.unwrap_or_else(|| self.shortest_name_of(namespace).to_owned())
    }

    /// Whether a name of a virtual host must be stored, because [`Self::name_of`] would otherwise show another.
    pub(crate) fn must_store(&self, vhost: &str, namespace: &NamespaceName) -> bool {
        is_escaped(vhost, namespace)
            || vhost != "/" && vhost.starts_with('/') && self.shortest_name_of(namespace) != "/"
    }

    fn shortest_name_of<'a>(&self, namespace: &'a NamespaceName) -> &'a str {
        match namespace.local_name() {
            _ if namespace.tenant() != self.settings.tenant => namespace.as_str(),
            "default" => "/",
            local => local,
        }
    }

    /// Returns the namespace of a virtual host, if it exists and the caller may produce or consume anywhere in it.
    pub(crate) async fn admit(&self, caller: &Caller, vhost: &str) -> Result<Option<NamespaceName>, BrokerError> {
        let Some(namespace) = self.namespace_for(caller, vhost) else { return Ok(None) };
        let policies = self.gateway.broker().namespace(&namespace).await?;
        let Some(policies) = policies.filter(|policies| !policies.deleted) else { return Ok(None) };
        // A topic without grants of its own stands for the whole namespace.
        let mut topics = Vec::from_iter(TopicName::of(Domain::Persistent, &namespace, "__amqp_vhost__"));
        let granted = policies.rest.get(AUTH_POLICIES).and_then(|grants| grants.get("destination_auth")?.as_object());
        topics.extend(granted.into_iter().flatten().filter_map(|(name, _)| TopicName::parse(name).ok()));
        for topic in &topics {
            if self.may_see(caller, topic).await? {
                return Ok(Some(namespace));
            }
        }
        let acls = self.gateway.broker().acls(&namespace).await?;
        for acl in acls.as_slice() {
            let is_usable = acl.allows
                && caller.is_named_by(acl)
                && match acl.pattern.kind {
                    Kind::Topic => match TopicName::of(Domain::Persistent, &namespace, &acl.pattern.name) {
                        Ok(topic) => self.may_see(caller, &topic).await?,
                        Err(_) => false,
                    },
                    kind => kind == Kind::Exchange,
                };
            if is_usable {
                return Ok(Some(namespace));
            }
        }
        Ok(None)
    }

    /// Whether the caller may produce to a topic, consume from it, or monitor it.
    pub(crate) async fn may_see(&self, caller: &Caller, topic: &TopicName) -> Result<bool, BrokerError> {
        self.has(caller, Permission::Topic(TopicOperation::GetMetadata), Resource::Topic(topic)).await
    }

    pub(crate) async fn administers(&self, caller: &Caller, tenant: &str) -> Result<bool, BrokerError> {
        self.has(caller, Permission::Tenant(TenantOperation::CreateNamespace), Resource::Tenant(tenant)).await
    }

    async fn has(&self, caller: &Caller, permission: Permission, resource: Resource<'_>) -> Result<bool, BrokerError> {
        match self.gateway.broker().authorize(caller, permission, resource).await {
            Ok(()) => Ok(true),
            Err(AuthorizationError::Denied(_)) => Ok(false),
            Err(AuthorizationError::Undecided(error)) => Err(error),
        }
    }
}

/// Returns the role of the client, also if it has come through a proxy.
pub(crate) fn role_of(caller: &Caller) -> Option<&str> {
    caller.original_principal().or(caller.role())
}

/// Like [`role_of`], but returns the whole role list, with which the broker can act for the client later.
pub(crate) fn roles_of(caller: &Caller) -> Option<&str> {
    caller.original_roles().or(caller.roles())
}

/// Returns the address with which ACLs judge the roles of the client. Behind a proxy it is unknown.
pub(crate) fn host_of(caller: &Caller) -> Option<IpAddr> {
    caller.principals().last()?.next()?.host
}

/// Returns the client for which [`roles_of`] and [`host_of`] were stored.
pub(crate) fn stored_caller(roles: Option<&str>, host: Option<IpAddr>) -> Caller {
    Caller::new(roles.map(Into::into), None, host.map(|host| SocketAddr::new(host, 0)))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The namespaces of escaped names are a stored format.
    #[test]
    fn every_name_that_is_not_reserved_has_a_namespace() {
        for (vhost, expected) in [
            ("/", Some(("public/default", false))),
            ("/shop", Some(("public/shop", false))),
            ("acme/shop", Some(("acme/shop", false))),
            ("a=20b", Some(("public/a=20b", false))),
            ("my app", Some(("public/my=20app", true))),
            ("acme/größe/2", Some(("acme/gr=C3=B6=C3=9Fe=2F2", true))),
            ("my app/test", Some(("public/my=20app=2Ftest", true))),
            ("__kafka", None),
            ("pulsar/my app", None),
            ("", None),
        ] {
            let namespace = namespace_in("public", vhost);
            assert_eq!(namespace.as_ref().map(|found| (found.as_str(), is_escaped(vhost, found))), expected, "{vhost}");
        }
    }
}
