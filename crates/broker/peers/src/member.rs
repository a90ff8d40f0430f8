//! What the registry says about one broker. [`Record`] is a stored format.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use broker::BrokerConfig;
use broker::api::Lookup;
use bytes::Bytes;
use cluster_version::Announcement;
use serde::{Deserialize, Serialize};

use crate::{Problem, Service};

const VERSION: u32 = 1;

/// A registered broker.
#[derive(Clone, Debug)]
pub struct Member {
    pub id: String,
    /// Whether it is also registered for Pulsar's clients. A broker withdraws from that when it has closed its
    /// clients (up to 0.6.0, when it begins to stop), and fast failover removes a dead one long before its
    /// session expires.
    pub is_serving: bool,
    /// Since when this broker has seen it without that registration.
    pub(crate) left_at: Option<tokio::time::Instant>,
    pub(crate) record: Record,
}

/// Another broker, by the URLs with which a lookup names it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Owner {
    pub(crate) url: String,
    pub(crate) url_tls: Option<String>,
}

/// Where a broker offers a service.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Offer {
    /// The ports for other brokers, in the order of preference. If empty, those of Pulsar's protocol are stored.
    pub ports: Vec<PeerPort>,
    /// The addresses to which other brokers send clients, by listener name.
    pub advertised: BTreeMap<String, Address>,
}

/// A port to which other brokers connect.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct PeerPort {
    /// `host:port`.
    pub address: String,
    pub tls: bool,
}

/// An address for clients. The host has no brackets.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Address {
    pub host: String,
    pub port: u16,
}

/// The value of a broker's node.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Record {
    version: u32,
    pub(crate) web_service_url: String,
    pub(crate) web_service_url_tls: Option<String>,
    /// An Ed25519 key in Base64.
    pub(crate) public_key: String,
    pub(crate) services: BTreeMap<String, Offered>,
    #[serde(flatten)]
    pub(crate) supports: Announcement,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Offered {
    pub(crate) version: u32,
    #[serde(flatten)]
    pub(crate) offer: Offer,
}

impl Member {
    /// Whether this is the broker that a lookup has found.
    pub fn is(&self, owner: &Owner) -> bool {
        let Record { web_service_url, web_service_url_tls, .. } = &self.record;
        *web_service_url == owner.url || (owner.url_tls.is_some() && *web_service_url_tls == owner.url_tls)
    }

    /// Returns the name by which it is called.
    pub fn as_owner(&self) -> Owner {
        Owner { url: self.record.web_service_url.clone(), url_tls: self.record.web_service_url_tls.clone() }
    }

    pub fn offer(&self, service: &Service) -> Option<&Offer> {
        self.record.services.get(service.name).map(|offered| &offered.offer)
    }

    /// Chooses the port for a caller that has, or lacks, the settings for TLS.
    pub(crate) fn port(&self, service: &Service, has_tls: bool) -> Result<&PeerPort, Problem> {
        let ports = &self.offer(service).ok_or(Problem::NotOffered { key: service.key })?.ports;
        let first = |tls: bool| ports.iter().find(|port| port.tls == tls);
        match has_tls {
            true => first(true).or(first(false).filter(|_| service.allows_plaintext)).ok_or(Problem::NoTlsPort),
            false => first(false).ok_or(Problem::NeedsTls),
        }
    }

    /// A malformed key is empty, and verifies no signature.
    pub(crate) fn public_key(&self) -> Vec<u8> {
        BASE64_STANDARD.decode(&self.record.public_key).unwrap_or_default()
    }
}

impl Owner {
    /// Returns the broker that a lookup has found, unless that is this broker.
    pub fn other(found: &Lookup) -> Option<Owner> {
        (!found.local).then(|| Owner { url: found.web_service_url.clone(), url_tls: found.web_service_url_tls.clone() })
    }

    /// The URL of its admin REST API.
    pub fn name(&self) -> &str {
        self.url_tls.as_ref().filter(|_| self.url.is_empty()).unwrap_or(&self.url)
    }
}

impl PeerPort {
    pub(crate) fn of_url(url: &str) -> Option<PeerPort> {
        let (scheme, address) = url.split_once("://")?;
        Some(PeerPort { address: address.trim_end_matches('/').to_owned(), tls: scheme == "pulsar+ssl" })
    }
}

impl Record {
    pub(crate) fn new(config: &BrokerConfig, public_key: &[u8]) -> Record {
        Record {
            version: VERSION,
            web_service_url: config.web_service_url.clone(),
            web_service_url_tls: config.web_service_url_tls.clone(),
            public_key: BASE64_STANDARD.encode(public_key),
            services: BTreeMap::new(),
            supports: Announcement::default(),
        }
    }

    pub(crate) fn encode(&self) -> Bytes {
        serde_json::to_vec(self).expect("a struct of strings and numbers encodes").into()
    }

    /// Returns `None` for a value that is malformed or of another version.
    pub(crate) fn decode(value: &[u8]) -> Option<Record> {
        serde_json::from_slice(value).ok().filter(|record: &Record| record.version == VERSION)
    }
}
