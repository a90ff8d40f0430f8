//! Topic and namespace names, and the names derived from them (managed ledger name, schema id, REST path).

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;
pub use url_encoding::{decode_form, encode_form};

/// The kind of a topic. Only the first two, the classic ones, are parsed from text on their own.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Domain {
    Persistent,
    NonPersistent,
    /// `topic://tenant/namespace/name`: a scalable topic, whose messages are in its segments.
    Scalable,
    /// `segment://tenant/namespace/name/descriptor`: a segment, which is stored like a persistent topic.
    Segment,
}

/// A full topic name: `persistent://tenant/namespace/name`, or the legacy v1 form with a cluster before the namespace.
///
/// It is cheap to clone, and it is compared and ordered by its text.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct TopicName {
    /// The full name. It is declared first so that the derived comparisons use the text; the offsets are determined by
    /// it.
    full: Arc<str>,
    /// This and the following fields are the byte offsets at which the parts of the name begin. Each part except the
    /// local name ends one byte before the next begins.
    tenant_at: u32,
    cluster_at: Option<u32>,
    namespace_at: u32,
    local_at: u32,
}

/// A namespace name: `tenant/namespace`, or `tenant/cluster/namespace` in the legacy v1 form.
#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct NamespaceName {
    full: Arc<str>,
    cluster_at: Option<u32>,
    namespace_at: u32,
}

/// An error from parsing a topic, namespace or managed ledger name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NameError {
    #[error(
        "cannot parse topic `{name}`: expected `name`, `tenant/namespace/name` or `persistent://tenant/namespace/name`"
    )]
    Topic { name: String },
    #[error("cannot parse topic `{name}`: domain must be `persistent` or `non-persistent`")]
    Domain { name: String },
    #[error("cannot parse `{name}`: expected `topic://tenant/namespace/name`, or `segment://` with one more part")]
    Scalable { name: String },
    #[error("cannot parse namespace `{name}`: expected `tenant/namespace`")]
    Namespace { name: String },
    #[error("cannot parse `{name}`: `{part}` must be of letters, digits and `-=:._`, and not empty")]
    Part { name: String, part: String },
    #[error("cannot parse managed ledger name `{name}`: expected `tenant/namespace/persistent/name`")]
    ManagedLedger { name: String },
}

/// The separator between a topic name and a partition index.
const PARTITION_SUFFIX: &str = "-partition-";

impl Domain {
    /// Returns the domain as it is written in a topic name.
    pub fn as_str(self) -> &'static str {
        match self {
            Domain::Persistent => "persistent",
            Domain::NonPersistent => "non-persistent",
            Domain::Scalable => "topic",
            Domain::Segment => "segment",
        }
    }
}

impl fmt::Display for Domain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl FromStr for Domain {
    type Err = NameError;

    fn from_str(text: &str) -> Result<Self, NameError> {
        match text {
            "persistent" => Ok(Domain::Persistent),
            "non-persistent" => Ok(Domain::NonPersistent),
            _ => Err(NameError::Domain { name: text.to_owned() }),
        }
    }
}

impl TopicName {
    /// Parses a full or short topic name. A bare `name` is in `public/default`, and both short forms are persistent.
    pub fn parse(name: &str) -> Result<Self, NameError> {
        if let Some((domain, rest)) = name.split_once("://") {
            let domain = match domain {
                "topic" => return Self::parse_scalable(name, Domain::Scalable, rest),
                "segment" => return Self::parse_scalable(name, Domain::Segment, rest),
                _ => domain.parse().map_err(|_| NameError::Domain { name: name.to_owned() })?,
            };
            let parts: Vec<&str> = rest.splitn(4, '/').collect();
            return match *parts {
                [tenant, namespace, local] => Self::of_parts(name, domain, tenant, None, namespace, local),
                [tenant, cluster, namespace, local] => {
                    Self::of_parts(name, domain, tenant, Some(cluster), namespace, local)
                }
                _ => Err(NameError::Topic { name: name.to_owned() }),
            };
        }
        let parts: Vec<&str> = name.splitn(4, '/').collect();
        match *parts {
            [local] => Self::of_parts(name, Domain::Persistent, "public", None, "default", local),
            [tenant, namespace, local] => Self::of_parts(name, Domain::Persistent, tenant, None, namespace, local),
            _ => Err(NameError::Topic { name: name.to_owned() }),
        }
    }

    fn parse_scalable(name: &str, domain: Domain, rest: &str) -> Result<Self, NameError> {
        let parts: Vec<&str> = rest.splitn(5, '/').collect();
        // The segments of a topic named `persistent` would be stored as the topics of a legacy namespace `a/b/segment`.
        if parts.len() != 3 + usize::from(domain == Domain::Segment)
            || parts.contains(&"")
            || domain == Domain::Segment && parts[2].parse::<Domain>().is_ok()
        {
            return Err(NameError::Scalable { name: name.to_owned() });
        }
        Self::of_parts(name, domain, parts[0], None, parts[1], &parts[2..].join("/"))
    }

    /// Builds the name of topic `local` in `namespace`. `local` must not be URL-encoded.
    pub fn of(domain: Domain, namespace: &NamespaceName, local: &str) -> Result<Self, NameError> {
        let name = format!("{domain}://{namespace}/{local}");
        // In a v2 name, a slash in `local` would make its first part parse as the namespace of a v1 name.
        if namespace.cluster().is_none() && local.contains('/') && domain != Domain::Segment {
            return Err(NameError::Topic { name });
        }
        Self::parse(&name)
    }

    /// Returns the topic that a managed ledger belongs to. This is the inverse of
    /// [`managed_ledger_name`](Self::managed_ledger_name).
    pub fn from_managed_ledger_name(name: &str) -> Result<Self, NameError> {
        let error = || NameError::ManagedLedger { name: name.to_owned() };
        let parts: Vec<&str> = name.split('/').collect();
        let (namespace, domain, local) = match *parts {
            [tenant, namespace, domain, local] => (format!("{tenant}/{namespace}"), domain, local),
            [tenant, namespace, "segment", topic, descriptor] if topic.parse::<Domain>().is_err() => {
                let (topic, descriptor) = decode_form(topic).zip(decode_form(descriptor)).ok_or_else(error)?;
                return Self::parse(&format!("segment://{tenant}/{namespace}/{topic}/{descriptor}"));
            }
            [tenant, cluster, namespace, domain, local] => (format!("{tenant}/{cluster}/{namespace}"), domain, local),
            _ => return Err(error()),
        };
        let local = decode_form(local).ok_or_else(error)?;
        Self::of(domain.parse().map_err(|_| error())?, &NamespaceName::parse(&namespace)?, &local)
    }

    fn of_parts(
        name: &str,
        domain: Domain,
        tenant: &str,
        cluster: Option<&str>,
        namespace: &str,
        local: &str,
    ) -> Result<Self, NameError> {
        for part in [Some(tenant), cluster, Some(namespace)].into_iter().flatten() {
            check_part(name, part)?;
        }
        if local.is_empty() {
            return Err(NameError::Topic { name: name.to_owned() });
        }
        let mut full = String::with_capacity(32 + name.len());
        full.push_str(domain.as_str());
        full.push_str("://");
        let tenant_at = full.len() as u32;
        full.push_str(tenant);
        full.push('/');
        let cluster_at = cluster.map(|cluster| {
            let at = full.len() as u32;
            full.push_str(cluster);
            full.push('/');
            at
        });
        let namespace_at = full.len() as u32;
        full.push_str(namespace);
        full.push('/');
        let local_at = full.len() as u32;
        full.push_str(local);
        Ok(TopicName { full: full.into(), tenant_at, cluster_at, namespace_at, local_at })
    }

    /// The full name.
    pub fn as_str(&self) -> &str {
        &self.full
    }

    pub fn domain(&self) -> Domain {
        match self.full.as_bytes().first() {
            Some(b'n') => Domain::NonPersistent,
            Some(b't') => Domain::Scalable,
            Some(b's') => Domain::Segment,
            _ => Domain::Persistent,
        }
    }

    /// Whether the topic's messages are stored, as those of scalable topics and segments are too.
    pub fn is_persistent(&self) -> bool {
        !self.full.starts_with("non-")
    }

    /// Whether this is a `topic://` name.
    pub fn is_scalable(&self) -> bool {
        self.domain() == Domain::Scalable
    }

    pub fn is_segment(&self) -> bool {
        self.domain() == Domain::Segment
    }

    /// Whether this is a `persistent://` or `non-persistent://` name.
    pub fn is_classic(&self) -> bool {
        matches!(self.domain(), Domain::Persistent | Domain::NonPersistent)
    }

    /// Returns the `topic://` name that belongs to a segment, to a persistent topic or to its partitions, whether or not
    /// that topic exists. Non-persistent topics and v1 names have none.
    pub fn scalable_topic(&self) -> Option<TopicName> {
        (self.is_persistent() && self.cluster_at.is_none()).then(|| self.beside(Domain::Scalable, self.whole_name()))
    }

    /// Returns the name of a segment of this scalable topic. The bounds of its hashes are inclusive.
    pub fn segment(&self, hashes: std::ops::RangeInclusive<u16>, id: u64) -> TopicName {
        self.beside(Domain::Segment, &format!("{}/{:04x}-{:04x}-{id}", self.whole_name(), hashes.start(), hashes.end()))
    }

    /// Returns the id of a segment.
    pub fn segment_id(&self) -> Option<u64> {
        self.split_segment()?.1.splitn(3, '-').nth(2)?.parse().ok()
    }

    fn split_segment(&self) -> Option<(&str, &str)> {
        if self.is_segment() { self.local_name().split_once('/') } else { None }
    }

    /// Returns the local name without the part that names a segment or a partition.
    fn whole_name(&self) -> &str {
        match (self.split_segment(), self.split_partition()) {
            (Some((topic, _)), _) => topic,
            (None, Some((base, _))) => &base[self.local_at as usize..],
            (None, None) => self.local_name(),
        }
    }

    /// Returns another name in the same namespace.
    fn beside(&self, domain: Domain, local: &str) -> TopicName {
        let tenant_at = (domain.as_str().len() + "://".len()) as u32;
        let moved = |at: u32| at - self.tenant_at + tenant_at;
        TopicName {
            full: format!("{domain}://{}/{local}", self.namespace_str()).into(),
            tenant_at,
            cluster_at: self.cluster_at.map(moved),
            namespace_at: moved(self.namespace_at),
            local_at: moved(self.local_at),
        }
    }

    pub fn tenant(&self) -> &str {
        let end = self.cluster_at.unwrap_or(self.namespace_at) as usize - 1;
        &self.full[self.tenant_at as usize..end]
    }

    /// Returns the cluster, which only v1 names have.
    pub fn cluster(&self) -> Option<&str> {
        self.cluster_at.map(|at| &self.full[at as usize..self.namespace_at as usize - 1])
    }

    /// Returns the namespace as an owned value. [`namespace_str`](Self::namespace_str) avoids the allocation.
    pub fn namespace(&self) -> NamespaceName {
        NamespaceName {
            full: self.namespace_str().into(),
            cluster_at: self.cluster_at.map(|at| at - self.tenant_at),
            namespace_at: self.namespace_at - self.tenant_at,
        }
    }

    /// Returns `tenant/namespace` (v1: `tenant/cluster/namespace`).
    pub fn namespace_str(&self) -> &str {
        &self.full[self.tenant_at as usize..self.local_at as usize - 1]
    }

    /// Returns the part after the namespace, including any partition suffix or a segment's `/descriptor`.
    pub fn local_name(&self) -> &str {
        &self.full[self.local_at as usize..]
    }

    /// Returns the local name URL-encoded, as it appears in metadata paths.
    pub fn encoded_local_name(&self) -> String {
        match self.split_segment() {
            Some((topic, descriptor)) => format!("{}/{}", encode_form(topic), encode_form(descriptor)),
            None => encode_form(self.local_name()),
        }
    }

    /// Returns the partition index if this is the name of a partition. The index follows the last `-partition-` and
    /// must not have leading zeros.
    pub fn partition_index(&self) -> Option<u32> {
        self.split_partition().map(|(_, index)| index)
    }

    pub fn is_partition(&self) -> bool {
        self.partition_index().is_some()
    }

    /// Returns the partitioned topic that this partition belongs to, or this name if it is not a partition.
    ///
    /// For a scalable topic and its segments this is the `persistent://` name, under which they have their policies.
    pub fn partitioned_topic(&self) -> TopicName {
        if !self.is_classic() {
            return self.beside(Domain::Persistent, self.whole_name());
        }
        match self.split_partition() {
            Some((base, _)) => TopicName { full: base.into(), ..*self },
            None => self.clone(),
        }
    }

    /// Returns the name of partition `index`, or this name if it already is that partition.
    pub fn partition(&self, index: u32) -> TopicName {
        if self.partition_index() == Some(index) {
            return self.clone();
        }
        TopicName { full: format!("{}{PARTITION_SUFFIX}{index}", self.full).into(), ..*self }
    }

    fn split_partition(&self) -> Option<(&str, u32)> {
        let (base, index) = self.local_name().rsplit_once(PARTITION_SUFFIX)?;
        let canonical = index == "0" || (index.bytes().all(|byte| byte.is_ascii_digit()) && !index.starts_with('0'));
        // Clients hold the index in an int32.
        let index: i32 = if canonical { index.parse().ok()? } else { return None };
        if base.is_empty() || !self.is_classic() {
            return None;
        }
        Some((&self.full[..self.local_at as usize + base.len()], index as u32))
    }

    /// Returns `tenant/namespace/persistent/<encoded name>`, the topic's path below `/managed-ledgers`.
    pub fn managed_ledger_name(&self) -> String {
        format!("{}/{}/{}", self.namespace_str(), self.domain(), self.encoded_local_name())
    }

    /// Returns the id of the topic's schema, which all partitions or segments share.
    pub fn schema_id(&self) -> String {
        format!("{}/{}", self.namespace_str(), encode_form(self.whole_name()))
    }

    /// Returns the hash that assigns the topic to a bundle of its namespace. A transaction coordinator's log hashes
    /// like that coordinator's `transaction_coordinator_assign` partition, so that both are in the same bundle.
    pub fn bundle_hash(&self) -> u32 {
        if let Some(id) = self.full.strip_prefix("persistent://pulsar/system/__transaction_log_") {
            let partition = format!("persistent://pulsar/system/transaction_coordinator_assign-partition-{id}");
            return crc32fast::hash(partition.as_bytes());
        }
        crc32fast::hash(self.full.as_bytes())
    }

    /// Returns `domain/namespace/<encoded name>`, as used in REST paths and `lookup` URLs.
    pub fn rest_path(&self) -> String {
        format!("{}/{}/{}", self.domain(), self.namespace_str(), encode_form(self.local_name()).replace('+', "%20"))
    }
}

/// A topic name compares and hashes like its text, as `Borrow` requires.
impl std::borrow::Borrow<str> for TopicName {
    fn borrow(&self) -> &str {
        &self.full
    }
}

impl std::hash::Hash for TopicName {
    fn hash<H: std::hash::Hasher>(&self, state: &mut H) {
        self.full.hash(state);
    }
}

impl fmt::Display for TopicName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.full)
    }
}

impl fmt::Debug for TopicName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.full)
    }
}

impl FromStr for TopicName {
    type Err = NameError;

    fn from_str(name: &str) -> Result<Self, NameError> {
        Self::parse(name)
    }
}

impl NamespaceName {
    /// Reads `tenant/namespace` or `tenant/cluster/namespace`.
    pub fn parse(name: &str) -> Result<Self, NameError> {
        let parts: Vec<&str> = name.splitn(4, '/').collect();
        for part in &parts {
            check_part(name, part)?;
        }
        let (cluster_at, namespace_at) = match *parts {
            [tenant, _] => (None, tenant.len() + 1),
            [tenant, cluster, _] => (Some(tenant.len() as u32 + 1), tenant.len() + cluster.len() + 2),
            _ => return Err(NameError::Namespace { name: name.to_owned() }),
        };
        Ok(NamespaceName { full: name.into(), cluster_at, namespace_at: namespace_at as u32 })
    }

    /// Returns `tenant/namespace` (v1: `tenant/cluster/namespace`).
    pub fn as_str(&self) -> &str {
        &self.full
    }

    pub fn tenant(&self) -> &str {
        &self.full[..self.cluster_at.unwrap_or(self.namespace_at) as usize - 1]
    }

    /// Returns the cluster, which only v1 names have.
    pub fn cluster(&self) -> Option<&str> {
        self.cluster_at.map(|at| &self.full[at as usize..self.namespace_at as usize - 1])
    }

    /// Returns the part after the tenant and the cluster.
    pub fn local_name(&self) -> &str {
        &self.full[self.namespace_at as usize..]
    }
}

impl fmt::Display for NamespaceName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.full)
    }
}

impl fmt::Debug for NamespaceName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.full)
    }
}

impl FromStr for NamespaceName {
    type Err = NameError;

    fn from_str(name: &str) -> Result<Self, NameError> {
        Self::parse(name)
    }
}

fn check_part(name: &str, part: &str) -> Result<(), NameError> {
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-=:._".contains(&byte);
    if part.is_empty() || !part.bytes().all(allowed) {
        return Err(NameError::Part { name: name.to_owned(), part: part.to_owned() });
    }
    Ok(())
}

#[cfg(test)]
#[path = "topic_name_tests.rs"]
mod tests;
