//! Kafka's ACLs, as stored in the policies of a namespace, and what they say about a request.
//!
//! They express what a grant cannot: prefixes, hosts, denials, groups, transactional ids, AMQP's exchanges and
//! administrative operations.

use std::net::IpAddr;
use std::sync::Arc;

use serde::de::Error as _;
use serde::{Deserialize, Serialize};

use crate::stored::Policies;

/// The name of the policies field that holds the ACLs. This is a Hulse extension.
pub const FIELD: &str = "hulse_kafka_acls";
const VERSION: u32 = 1;

/// The literal name that matches every name, and the role that matches every role.
pub const WILDCARD: &str = "*";

/// Begins the stored name of an exchange, which is stored as a [`Kind::Cluster`]. Earlier releases keep such an ACL and
/// apply it to nothing, whereas an unknown kind would make them refuse the whole namespace.
const EXCHANGE_PREFIX: &str = "exchange-1/";

/// The ACLs of one namespace. Cheap to clone.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Acls(Arc<[Acl]>);

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Acl {
    pub pattern: Pattern,
    pub role: String,
    /// `None` matches every host.
    pub host: Option<IpAddr>,
    pub operation: Operation,
    pub allows: bool,
}

/// The resources that an ACL applies to.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(from = "StoredPattern", into = "StoredPattern")]
pub struct Pattern {
    pub kind: Kind,
    /// The name of a topic has neither namespace nor partition suffix.
    pub name: String,
    pub is_prefix: bool,
}

/// A type of resource. The values are Kafka's numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Kind {
    Topic = 2,
    Group = 3,
    /// What a client takes for the cluster, which is its namespace.
    Cluster = 4,
    TransactionalId = 5,
    /// An exchange of AMQP, which Kafka's clients do not see. Write lets a role publish to it and so to the queues that are
    /// bound to it, and Read lets it bind.
    Exchange = -1,
}

/// The values are Kafka's numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Operation {
    All = 2,
    Read = 3,
    Write = 4,
    Create = 5,
    Delete = 6,
    Alter = 7,
    Describe = 8,
    DescribeConfigs = 10,
    AlterConfigs = 11,
    IdempotentWrite = 12,
}

/// The sender of a request.
#[derive(Clone, Copy, Debug)]
pub struct Principal<'a> {
    pub role: &'a str,
    /// An unknown host matches the denials for any host, and no ACL that allows only one host.
    pub host: Option<IpAddr>,
}

/// What the ACLs say about a request. A later variant takes precedence.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verdict {
    /// No ACL allows anything on the resource.
    Unmanaged,
    /// ACLs allow only other principals or operations.
    NotListed,
    Allowed,
    Denied,
}

#[derive(Serialize, Deserialize)]
struct Stored {
    version: u32,
    acls: Vec<Acl>,
}

#[derive(Serialize, Deserialize)]
struct StoredPattern {
    kind: Kind,
    name: String,
    is_prefix: bool,
}

impl From<StoredPattern> for Pattern {
    fn from(StoredPattern { kind, name, is_prefix }: StoredPattern) -> Pattern {
        match name.strip_prefix(EXCHANGE_PREFIX).filter(|_| kind == Kind::Cluster) {
            Some(name) => Pattern { kind: Kind::Exchange, name: name.to_owned(), is_prefix },
            None => Pattern { kind, name, is_prefix },
        }
    }
}

impl From<Pattern> for StoredPattern {
    fn from(Pattern { kind, name, is_prefix }: Pattern) -> StoredPattern {
        if kind == Kind::Exchange {
            return StoredPattern { kind: Kind::Cluster, name: format!("{EXCHANGE_PREFIX}{name}"), is_prefix };
        }
        StoredPattern { kind, name, is_prefix }
    }
}

impl Acls {
    /// # Errors
    /// The ACLs are malformed or of a newer version. They may deny something, so access must be denied.
    pub fn of(policies: &Policies) -> Result<Acls, serde_json::Error> {
        match policies.rest.get(FIELD).map(Stored::deserialize).transpose()? {
            None => Ok(Acls::default()),
            Some(Stored { version: VERSION, acls }) => Ok(Acls(acls.into())),
            Some(Stored { version, .. }) => {
                Err(serde_json::Error::custom(format!("`{FIELD}` has version {version}, and only {VERSION} is known")))
            }
        }
    }

    /// Replaces the ACLs in the policies, and returns the bytes that they take there.
    pub fn store(acls: Vec<Acl>, policies: &mut Policies) -> usize {
        if acls.is_empty() {
            policies.rest.remove(FIELD);
            return 0;
        }
        let stored = serde_json::json!(Stored { version: VERSION, acls });
        let bytes = stored.to_string().len();
        policies.rest.insert(FIELD.to_owned(), stored);
        bytes
    }

    pub fn as_slice(&self) -> &[Acl] {
        &self.0
    }

    pub fn verdict(&self, principal: Principal<'_>, operation: Operation, kind: Kind, name: &str) -> Verdict {
        let of_resource = self.0.iter().filter(|acl| acl.pattern.kind == kind && acl.pattern.matches(name));
        let verdicts = of_resource.map(|acl| match (acl.allows, acl.names(principal) && acl.covers(operation)) {
            (true, true) => Verdict::Allowed,
            (true, false) => Verdict::NotListed,
            (false, true) => Verdict::Denied,
            (false, false) => Verdict::Unmanaged,
        });
        verdicts.max().unwrap_or(Verdict::Unmanaged)
    }
}

impl Acl {
    pub fn names(&self, principal: Principal<'_>) -> bool {
        let is_host = |host| principal.host.map_or(!self.allows, |own| own.to_canonical() == host);
        (self.role == WILDCARD || self.role == principal.role) && self.host.is_none_or(is_host)
    }

    /// Allowing a use implies allowing the description. A denial implies nothing.
    fn covers(&self, wanted: Operation) -> bool {
        use Operation::{All, Alter, AlterConfigs, Delete, Describe, DescribeConfigs, Read, Write};
        match (self.operation, wanted) {
            (Read | Write | Delete | Alter, Describe) | (AlterConfigs, DescribeConfigs) => self.allows,
            (own, _) => own == All || own == wanted,
        }
    }
}

impl Pattern {
    pub fn matches(&self, name: &str) -> bool {
        if self.is_prefix { name.starts_with(&self.name) } else { self.name == WILDCARD || self.name == name }
    }
}
