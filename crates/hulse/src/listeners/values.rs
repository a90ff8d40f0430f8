//! The types of values that the keys of several listeners have.

use std::net::Ipv6Addr;

use broker::api::NamespaceName;
use hulse_config::Names;
use hulse_config::table::{Host, Parse};

use super::ports::Wanted;

/// An address of the form `name://host:port`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Address {
    /// The scheme, or the name of a Kafka listener, in upper case.
    pub(super) name: String,
    /// Without brackets. Empty for all addresses of the machine.
    pub(super) host: String,
    pub(super) port: u16,
}

/// The name of a tenant, or that of a namespace without its tenant.
#[derive(Clone, Debug)]
pub(super) struct NamePart(pub(super) String);

/// The local name of a namespace that can hold the brokers' own topics.
#[derive(Clone, Debug)]
pub(super) struct SystemNamespace(pub(super) NamePart);

impl Address {
    /// Parses addresses that are separated by commas.
    pub(super) fn list(text: &str) -> Option<Vec<Address>> {
        let address = |item: &String| {
            let (name, address) = item.split_once("://").filter(|(name, _)| !name.is_empty())?;
            // Without brackets, the port could be a part of the address.
            let (host, port) = address.rsplit_once(':').filter(|(host, _)| host.parse::<Ipv6Addr>().is_err())?;
            Some(Address {
                name: name.to_ascii_uppercase(),
                host: Host::parse(host)?.to_string(),
                port: port.parse().ok()?,
            })
        };
        Names::parse(text)?.0.iter().map(address).collect()
    }

    pub(super) fn wanted(&self, has_tls: bool) -> Wanted {
        Wanted { host: self.host.clone(), port: self.port, has_tls }
    }
}

impl NamePart {
    /// Returns the namespace of this tenant that has the name `local`.
    pub(super) fn with(&self, local: &NamePart) -> NamespaceName {
        NamespaceName::parse(&format!("{}/{}", self.0, local.0)).expect("both parts have been checked")
    }
}

impl Parse for NamePart {
    const EXPECTED: &'static str = "a name without a slash";
    fn parse(text: &str) -> Option<Self> {
        (!text.contains('/') && NamespaceName::parse(&format!("{text}/{text}")).is_ok()).then(|| Self(text.to_owned()))
    }
}

impl Parse for SystemNamespace {
    const EXPECTED: &'static str = "a name that begins with `__`, because only in such namespaces are the topics of coordinators protected from clients";
    fn parse(text: &str) -> Option<Self> {
        NamePart::parse(text).filter(|name| name.0.starts_with("__")).map(Self)
    }
}
