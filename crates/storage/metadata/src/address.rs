//! Parses metadata store addresses as Pulsar's and BookKeeper's configuration files write them.
//!
//! | written in | type | example |
//! |---|---|---|
//! | Pulsar's `metadataStoreUrl` | [`Address`] | `zk:a:2181,b:2181/chroot`, `etcd:http://a:2379`, `memory:local`, `a:2181` |
//! | BookKeeper's `metadataServiceUri` | [`ServiceUri`] | `zk+hierarchical://a:2181;b:2181/ledgers`, `metadata-store:zk:a:2181` |
//! | BookKeeper's older keys | [`ServiceUri::from_legacy`] | `zkServers`, `zkLedgersRootPath`, `ledgerManagerFactoryClass` |

use std::fmt;
use std::str::FromStr;

use crate::path;

/// Root path of BookKeeper's nodes unless a setting overrides it.
pub const DEFAULT_LEDGERS_ROOT: &str = "/ledgers";

const ZOOKEEPER_PORT: u16 = 2181;
const ETCD_PORT: u16 = 2379;

/// The address of a metadata store. The `Display` output parses back to the same address.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Address {
    ZooKeeper {
        /// One or more servers, each as `host:port`.
        servers: Vec<String>,
        /// Prefix of every path of the store. `None` means the whole ZooKeeper tree.
        chroot: Option<String>,
    },
    /// etcd with the key layout of Pulsar's metadata store, not that of BookKeeper's own etcd driver.
    Etcd {
        /// One or more endpoints, each as `http://host:port` or `https://host:port`.
        endpoints: Vec<String>,
    },
    /// An in-memory store in this process. The name `local` gives each connection a new tree; any other name is shared.
    Memory { name: String },
}

/// A parsed `metadataServiceUri`: a metadata store and the location of BookKeeper's nodes in it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ServiceUri {
    pub store: Address,
    /// Root path of BookKeeper's nodes in the store, such as `/ledgers`.
    pub ledgers_root: String,
    pub ledger_manager: LedgerManager,
}

/// BookKeeper's scheme for mapping ledger ids to paths, as far as the address specifies it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum LedgerManager {
    /// The scheme named by the `LAYOUT` node below the ledgers root, or hierarchical if that node is missing.
    AsLayoutSays,
    Flat,
    Hierarchical,
    LongHierarchical,
}

/// An address that cannot be parsed. `reason` says what is wrong and what is expected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("cannot use metadata address `{address}`: {reason}")]
pub struct AddressError {
    pub address: String,
    pub reason: String,
}

impl FromStr for Address {
    type Err = AddressError;

    /// Reads Pulsar's `metadataStoreUrl`.
    fn from_str(text: &str) -> Result<Address, AddressError> {
        parse_store(text.trim()).map_err(|reason| AddressError { address: text.into(), reason })
    }
}

impl FromStr for ServiceUri {
    type Err = AddressError;

    /// Reads BookKeeper's `metadataServiceUri`.
    fn from_str(text: &str) -> Result<ServiceUri, AddressError> {
        parse_service(text.trim()).map_err(|reason| AddressError { address: text.into(), reason })
    }
}

impl ServiceUri {
    /// Builds the URI from `zkServers`, `zkLedgersRootPath` and `ledgerManagerFactoryClass`, as BookKeeper does.
    pub fn from_legacy(
        zk_servers: &str,
        ledgers_root: Option<&str>,
        factory_class: Option<&str>,
    ) -> Result<ServiceUri, AddressError> {
        let manager = match factory_class.filter(|class| !class.is_empty()) {
            None => "null",
            Some(class) => legacy_manager(class).ok_or_else(|| AddressError {
                address: class.into(),
                reason: "ledgerManagerFactoryClass must be FlatLedgerManagerFactory, HierarchicalLedgerManagerFactory \
                         or LongHierarchicalLedgerManagerFactory of org.apache.bookkeeper.meta"
                    .into(),
            })?,
        };
        let root = ledgers_root.filter(|root| !root.is_empty()).unwrap_or(DEFAULT_LEDGERS_ROOT);
        format!("zk+{manager}://{}{root}", zk_servers.trim().replace(',', ";")).parse()
    }
}

fn legacy_manager(class: &str) -> Option<&'static str> {
    match class.rsplit('.').next()? {
        "FlatLedgerManagerFactory" => Some("flat"),
        "HierarchicalLedgerManagerFactory" => Some("hierarchical"),
        "LongHierarchicalLedgerManagerFactory" => Some("longhierarchical"),
        _ => None,
    }
}

fn parse_service(text: &str) -> Result<ServiceUri, String> {
    if let Some(url) = text.strip_prefix("metadata-store:") {
        return parse_metadata_store(url);
    }
    let Some((scheme, rest)) = text.split_once("://") else {
        return Err("expected `zk+hierarchical://host:port;host:port/ledgers` or `metadata-store:` with the URL of a \
                    metadata store"
            .into());
    };
    let scheme = scheme.to_ascii_lowercase();
    let (service, manager) = match scheme.split_once('+') {
        Some((service, manager)) => (service, Some(manager)),
        None => (scheme.as_str(), None),
    };
    match service {
        "zk" => {
            let (servers, root) = rest.split_once('/').unwrap_or((rest, ""));
            let ledgers_root = match root.trim_end_matches('/') {
                "" => return Err("the ledgers root path is missing: end the URI with `/ledgers`".into()),
                root => format!("/{root}"),
            };
            path::check_writable(&ledgers_root).map_err(|error| error.to_string())?;
            Ok(ServiceUri {
                store: Address::ZooKeeper { servers: hosts(servers, &[';', ','], ZOOKEEPER_PORT)?, chroot: None },
                ledgers_root,
                ledger_manager: ledger_manager(manager)?,
            })
        }
        "etcd" => Err(other_etcd_layout(rest)),
        other => Err(format!("unknown service `{other}`: `zk` and `metadata-store` are supported")),
    }
}

fn ledger_manager(name: Option<&str>) -> Result<LedgerManager, String> {
    match name {
        None | Some("null") => Ok(LedgerManager::AsLayoutSays),
        Some("flat") => Ok(LedgerManager::Flat),
        Some("hierarchical") => Ok(LedgerManager::Hierarchical),
        Some("longhierarchical") => Ok(LedgerManager::LongHierarchical),
        Some(other) => {
            Err(format!("unknown ledger manager `{other}`: use hierarchical, longhierarchical, flat or null"))
        }
    }
}

/// As in Pulsar, a path after the ZooKeeper servers is a chroot, and the ledgers root is `/ledgers` inside it.
fn parse_metadata_store(url: &str) -> Result<ServiceUri, String> {
    let store = parse_store(&url.replace(';', ","))?;
    Ok(ServiceUri { store, ledgers_root: DEFAULT_LEDGERS_ROOT.into(), ledger_manager: LedgerManager::AsLayoutSays })
}

fn parse_store(text: &str) -> Result<Address, String> {
    let (scheme, rest) = match text.split_once(':') {
        Some((scheme @ ("zk" | "etcd" | "memory" | "rocksdb" | "oxia"), rest)) => (scheme, rest),
        _ if text.contains("://") => {
            return Err("expected `zk:host:port,host:port/chroot`, `etcd:http://host:port` or `memory:name`".into());
        }
        // Text without a scheme is a ZooKeeper connection string.
        _ => ("zk", text),
    };
    match scheme {
        "zk" if rest.starts_with("//") => Err(format!("leave out the slashes: `zk:{}`", rest.trim_start_matches('/'))),
        "zk" => {
            let (servers, chroot) = match rest.split_once('/') {
                None | Some((_, "")) => (rest.trim_end_matches('/'), None),
                Some((servers, chroot)) => (servers, Some(format!("/{chroot}"))),
            };
            if let Some(chroot) = &chroot {
                path::check(chroot).map_err(|error| error.to_string())?;
            }
            Ok(Address::ZooKeeper { servers: hosts(servers, &[','], ZOOKEEPER_PORT)?, chroot })
        }
        "etcd" if rest.starts_with("//") => Err(other_etcd_layout(rest.trim_start_matches('/'))),
        "etcd" => {
            let endpoints = rest.split(',').map(|one| endpoint(one.trim())).collect::<Result<Vec<_>, _>>()?;
            let tls_endpoints = endpoints.iter().filter(|endpoint| endpoint.starts_with("https://")).count();
            if tls_endpoints != 0 && tls_endpoints != endpoints.len() {
                return Err("the endpoints mix `http://` and `https://`: use one of them for all".into());
            }
            Ok(Address::Etcd { endpoints })
        }
        "memory" if rest.is_empty() => Err("the store name is missing: write for example `memory:local`".into()),
        "memory" => Ok(Address::Memory { name: rest.into() }),
        "rocksdb" => Err("Pulsar's RocksDB metadata store cannot be opened: standalone uses its own embedded store, and clusters need `zk:` or `etcd:`"
            .into()),
        _ => Err("Oxia is not supported: use `zk:host:port` or `etcd:http://host:port`".into()),
    }
}

fn other_etcd_layout(rest: &str) -> String {
    let servers = rest.split('/').next().unwrap_or_default();
    format!(
        "this is BookKeeper's own etcd driver, whose layout is not supported; Pulsar's layout on etcd is: \
         `metadata-store:etcd:http://{servers}` as a service URI, `etcd:http://{servers}` as a metadata store"
    )
}

/// Parses one etcd endpoint. etcd has no chroot, so the only path accepted is `/ledgers`, which Pulsar's brokers append
/// to a service URI and which is the ledgers root anyway.
fn endpoint(text: &str) -> Result<String, String> {
    let (scheme, rest) = match text.split_once("://") {
        Some((scheme @ ("http" | "https"), rest)) => (scheme, rest),
        None => ("http", text),
        Some((other, _)) => return Err(format!("`{text}`: unknown scheme `{other}`, write `http://host:port`")),
    };
    let (server, path) = rest.split_once('/').unwrap_or((rest, ""));
    if !matches!(path.trim_end_matches('/'), "" | "ledgers") {
        return Err(format!("`{text}`: a path after an etcd endpoint has no meaning, leave it out"));
    }
    Ok(format!("{scheme}://{}", host(server, ETCD_PORT)?))
}

fn hosts(text: &str, separators: &[char], default_port: u16) -> Result<Vec<String>, String> {
    text.split(separators).map(|one| host(one.trim(), default_port)).collect()
}

/// Parses `host`, `host:port` or `[ipv6]:port`, and adds the default port if none is given.
fn host(text: &str, default_port: u16) -> Result<String, String> {
    let (name, port) = match text.rsplit_once(':') {
        Some((name, port)) if !port.ends_with(']') => (name, Some(port)),
        _ => (text, None),
    };
    let bracketed = name.starts_with('[') && name.ends_with(']');
    let is_invalid_char = |sign: char| !(sign.is_ascii_alphanumeric() || "-._".contains(sign));
    if name.is_empty() || (!bracketed && name.contains(is_invalid_char)) {
        return Err(format!("`{text}` is not a server: expected `host:port`"));
    }
    let port = match port {
        None => default_port,
        Some(port) => match port.parse() {
            Ok(port) if port > 0 => port,
            _ => return Err(format!("`{text}` has no valid port: expected `host:port` with a port from 1 to 65535")),
        },
    };
    Ok(format!("{name}:{port}"))
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Address::ZooKeeper { servers, chroot } => {
                write!(f, "zk:{}{}", servers.join(","), chroot.as_deref().unwrap_or_default())
            }
            Address::Etcd { endpoints } => write!(f, "etcd:{}", endpoints.join(",")),
            Address::Memory { name } => write!(f, "memory:{name}"),
        }
    }
}

impl fmt::Display for ServiceUri {
    /// Formats the URI as BookKeeper does. The `metadata-store:` form, which only Pulsar knows, omits the ledgers root.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let manager = match self.ledger_manager {
            LedgerManager::AsLayoutSays => "",
            LedgerManager::Flat => "+flat",
            LedgerManager::Hierarchical => "+hierarchical",
            LedgerManager::LongHierarchical => "+longhierarchical",
        };
        match &self.store {
            Address::ZooKeeper { servers, chroot: None } => {
                write!(f, "zk{manager}://{}{}", servers.join(";"), self.ledgers_root)
            }
            store => write!(f, "metadata-store:{store}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn store(text: &str) -> String {
        match text.parse::<Address>() {
            Ok(address) => {
                assert_eq!(address.to_string().parse(), Ok(address.clone()), "{text}");
                format!("{address:?}")
            }
            Err(error) => error.to_string(),
        }
    }

    #[test]
    fn urls_of_metadata_stores() {
        for (text, expected) in [
            ("zk:a:2181", r#"ZooKeeper { servers: ["a:2181"], chroot: None }"#),
            ("a:2182", r#"ZooKeeper { servers: ["a:2182"], chroot: None }"#),
            ("a", r#"ZooKeeper { servers: ["a:2181"], chroot: None }"#),
            ("zk:a:1,b-c.d:2/x/y", r#"ZooKeeper { servers: ["a:1", "b-c.d:2"], chroot: Some("/x/y") }"#),
            ("zk:[::1]:2182/", r#"ZooKeeper { servers: ["[::1]:2182"], chroot: None }"#),
            ("etcd:http://a:2379", r#"Etcd { endpoints: ["http://a:2379"] }"#),
            ("etcd:http://a:1,http://b:2", r#"Etcd { endpoints: ["http://a:1", "http://b:2"] }"#),
            ("etcd:https://a", r#"Etcd { endpoints: ["https://a:2379"] }"#),
            ("etcd:a,b:2", r#"Etcd { endpoints: ["http://a:2379", "http://b:2"] }"#),
            ("memory:local", r#"Memory { name: "local" }"#),
        ] {
            assert_eq!(store(text), expected, "{text}");
        }
    }

    #[test]
    fn errors_for_invalid_urls_show_the_expected_form() {
        for (text, expected) in [
            ("", "`host:port`"),
            ("zk:", "`host:port`"),
            ("zk:a:0", "from 1 to 65535"),
            ("zk:a:2181,", "`host:port`"),
            ("zk:a:b:1", "`host:port`"),
            ("zk:a:1//x", "must not"),
            ("zk://a:2181/x", "`zk:a:2181/x`"),
            ("https://a:2379", "`etcd:http://host:port`"),
            ("etcd:https://a:2379,http://b:2379", "one of them for all"),
            ("etcd:http://a:2379/x", "no meaning"),
            ("etcd://a:2379/scope", "`metadata-store:etcd:http://a:2379`"),
            ("memory:", "`memory:local`"),
            ("rocksdb:///x", "`zk:`"),
            ("oxia://a:6648/default", "`zk:host:port`"),
        ] {
            let error = store(text);
            assert!(error.contains(expected) && error.contains(&format!("`{text}`")), "{text}: {error}");
        }
    }

    fn service(text: &str) -> String {
        match text.parse::<ServiceUri>() {
            Ok(uri) => {
                assert_eq!(uri.to_string().parse(), Ok(uri.clone()), "{text}");
                format!("{} {} {:?}", uri.store, uri.ledgers_root, uri.ledger_manager)
            }
            Err(error) => error.to_string(),
        }
    }

    #[test]
    fn service_uris() {
        for (text, expected) in [
            ("zk+hierarchical://a:2181;b:2182/ledgers", "zk:a:2181,b:2182 /ledgers Hierarchical"),
            ("zk+longhierarchical://a/x/ledgers/", "zk:a:2181 /x/ledgers LongHierarchical"),
            ("zk+flat://a:1/ledgers", "zk:a:1 /ledgers Flat"),
            ("zk+null://a:1,b:2/ledgers", "zk:a:1,b:2 /ledgers AsLayoutSays"),
            ("ZK://a:1/ledgers", "zk:a:1 /ledgers AsLayoutSays"),
            ("metadata-store:zk:a:1;b:2", "zk:a:1,b:2 /ledgers AsLayoutSays"),
            ("metadata-store:zk:a:1/chroot", "zk:a:1/chroot /ledgers AsLayoutSays"),
            ("metadata-store:a:1", "zk:a:1 /ledgers AsLayoutSays"),
            ("metadata-store:etcd:http://a:1/ledgers", "etcd:http://a:1 /ledgers AsLayoutSays"),
            ("metadata-store:memory:local", "memory:local /ledgers AsLayoutSays"),
        ] {
            assert_eq!(service(text), expected, "{text}");
        }
    }

    #[test]
    fn errors_for_invalid_service_uris_show_the_expected_form() {
        for (text, expected) in [
            ("a:2181", "`zk+hierarchical://host:port;host:port/ledgers`"),
            ("zk://a:2181", "`/ledgers`"),
            ("zk://a:2181/", "`/ledgers`"),
            ("zk:///ledgers", "`host:port`"),
            ("zk+ms://a/ledgers", "hierarchical, longhierarchical, flat or null"),
            ("etcd://a:2379/ledgers", "`metadata-store:etcd:http://a:2379`"),
            ("bk://a:4181/", "`metadata-store`"),
            ("metadata-store:oxia://a:6648/x", "`zk:host:port`"),
            ("metadata-store:etcd://a:2379/x", "`metadata-store:etcd:http://a:2379`"),
        ] {
            let error = service(text);
            assert!(error.contains(expected) && error.contains(&format!("`{text}`")), "{text}: {error}");
        }
    }

    #[test]
    fn legacy_keys_give_the_same_service_uri() {
        let class = |name: &str| Some(format!("org.apache.bookkeeper.meta.{name}LedgerManagerFactory"));
        for (servers, root, factory, expected) in [
            ("a:1,b:2", None, None, "zk:a:1,b:2 /ledgers AsLayoutSays"),
            ("a", Some("/x/ledgers"), class("Flat"), "zk:a:2181 /x/ledgers Flat"),
            ("a:1", None, class("Hierarchical"), "zk:a:1 /ledgers Hierarchical"),
            ("a:1", Some(""), class("LongHierarchical"), "zk:a:1 /ledgers LongHierarchical"),
        ] {
            let uri = ServiceUri::from_legacy(servers, root, factory.as_deref()).unwrap();
            assert_eq!(format!("{} {} {:?}", uri.store, uri.ledgers_root, uri.ledger_manager), expected);
        }
        let error = ServiceUri::from_legacy("a", None, Some("com.example.Own")).unwrap_err().to_string();
        assert!(error.contains("`com.example.Own`") && error.contains("LongHierarchical"), "{error}");
    }
}
