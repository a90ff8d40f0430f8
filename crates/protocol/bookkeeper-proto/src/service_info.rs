//! The endpoints that a bookie advertises in the value of its registration node.

use std::collections::BTreeMap;

use prost::Message;

use crate::BookieId;

/// The protocol of the endpoint that ledger clients connect to.
pub const BOOKIE_RPC: &str = "bookie-rpc";

/// The endpoints and properties that a bookie advertises.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ServiceInfo {
    pub endpoints: Vec<Endpoint>,
    pub properties: BTreeMap<String, String>,
}

/// One listener of a bookie.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Endpoint {
    /// The name of the endpoint within the bookie. BookKeeper uses `bookie` and `httpserver`.
    pub id: String,
    pub host: String,
    pub port: u16,
    /// `bookie-rpc`, `http` or `https`.
    pub protocol: String,
    /// The names of the supported authentication methods.
    pub auth: Vec<String>,
    /// The supported protocol extensions, for example `tls`.
    pub extensions: Vec<String>,
}

/// Why some bytes are not a bookie's service info.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ServiceInfoError {
    #[error("the service info of a bookie cannot be read: {reason}")]
    Malformed { reason: String },
    #[error("endpoint `{id}` of a bookie has port {port}: expected 0 to 65535")]
    Port { id: String, port: i32 },
}

impl ServiceInfo {
    /// Encodes the info byte for byte as BookKeeper writes it.
    pub fn encode(&self) -> Vec<u8> {
        ServiceInfoFormat::from(self).encode_to_vec()
    }

    /// Decodes a registration node. Returns `None` for an empty value, which old bookies that advertise only their id
    /// write.
    pub fn decode(bytes: &[u8]) -> Result<Option<ServiceInfo>, ServiceInfoError> {
        if bytes.is_empty() {
            return Ok(None);
        }
        let format = ServiceInfoFormat::decode(bytes)
            .map_err(|error| ServiceInfoError::Malformed { reason: error.to_string() })?;
        ServiceInfo::try_from(format).map(Some)
    }

    /// Returns the address that a bookie's clients connect to, given the value of its registration node: its
    /// `bookie-rpc` endpoint or, if the value is empty, the host and port in its id.
    ///
    /// Returns `None` if that yields no host and port.
    pub fn address(bookie: &BookieId, value: &[u8]) -> Result<Option<(String, u16)>, ServiceInfoError> {
        Ok(match ServiceInfo::decode(value)? {
            Some(info) => info
                .endpoints
                .into_iter()
                .find(|endpoint| endpoint.protocol == BOOKIE_RPC)
                .map(|endpoint| (endpoint.host, endpoint.port)),
            None => bookie.host_and_port().map(|(host, port)| (host.to_owned(), port)),
        })
    }
}

/// The protobuf message that stores a [`ServiceInfo`].
#[derive(Clone, PartialEq, Message)]
struct ServiceInfoFormat {
    #[prost(message, repeated, tag = "6")]
    endpoints: Vec<EndpointFormat>,
    #[prost(btree_map = "string, string", tag = "7")]
    properties: BTreeMap<String, String>,
}

/// The protobuf message that stores an [`Endpoint`].
#[derive(Clone, PartialEq, Message)]
struct EndpointFormat {
    #[prost(string, required, tag = "1")]
    id: String,
    #[prost(int32, required, tag = "2")]
    port: i32,
    #[prost(string, required, tag = "3")]
    host: String,
    #[prost(string, required, tag = "4")]
    protocol: String,
    #[prost(string, repeated, tag = "5")]
    auth: Vec<String>,
    #[prost(string, repeated, tag = "6")]
    extensions: Vec<String>,
}

impl From<&ServiceInfo> for ServiceInfoFormat {
    fn from(info: &ServiceInfo) -> Self {
        let endpoint = |endpoint: &Endpoint| EndpointFormat {
            id: endpoint.id.clone(),
            port: endpoint.port.into(),
            host: endpoint.host.clone(),
            protocol: endpoint.protocol.clone(),
            auth: endpoint.auth.clone(),
            extensions: endpoint.extensions.clone(),
        };
        Self { endpoints: info.endpoints.iter().map(endpoint).collect(), properties: info.properties.clone() }
    }
}

impl TryFrom<ServiceInfoFormat> for ServiceInfo {
    type Error = ServiceInfoError;

    fn try_from(format: ServiceInfoFormat) -> Result<Self, ServiceInfoError> {
        let endpoint = |endpoint: EndpointFormat| {
            let EndpointFormat { id, port, host, protocol, auth, extensions } = endpoint;
            match u16::try_from(port) {
                Ok(port) => Ok(Endpoint { id, host, port, protocol, auth, extensions }),
                Err(_) => Err(ServiceInfoError::Port { id, port }),
            }
        };
        let endpoints = format.endpoints.into_iter().map(endpoint).collect::<Result<_, _>>()?;
        Ok(Self { endpoints, properties: format.properties })
    }
}
