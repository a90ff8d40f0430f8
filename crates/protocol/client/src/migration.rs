//! Follows a cluster migration: a broker names another cluster, at which a producer or consumer opens from then on.
//!
//! As in Pulsar's clients, the other cluster gets the same credentials and is verified with the same certificates. A
//! client that uses TLS never follows to a plaintext address.

use pulsar_proto::proto::{CommandTopicMigrated, ServerError};

use crate::address::ServiceUrl;
use crate::error::RequestError;

/// The addresses of the cluster to which a topic has moved.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Migration {
    url: Option<String>,
    tls_url: Option<String>,
}

impl From<CommandTopicMigrated> for Migration {
    fn from(command: CommandTopicMigrated) -> Self {
        Migration { url: command.broker_service_url, tls_url: command.broker_service_url_tls }
    }
}

impl Migration {
    /// Returns the address that has the same scheme as the service URL `from`. The error is permanent.
    pub(crate) fn url(&self, from: &ServiceUrl) -> Result<ServiceUrl, RequestError> {
        let (url, scheme) = if from.is_tls() { (&self.tls_url, "pulsar+ssl") } else { (&self.url, "pulsar") };
        let url = url.as_deref().and_then(|url| url.parse::<ServiceUrl>().ok());
        url.filter(|url| url.is_tls() == from.is_tls()).ok_or_else(|| RequestError::Refused {
            code: ServerError::NotAllowedError,
            message: format!("the topic is migrated to a cluster for which no {scheme}:// address is set"),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::Migration;

    #[test]
    fn a_client_keeps_its_scheme() {
        let (plain, tls) = (Some("pulsar://g:1"), Some("pulsar+ssl://g:2"));
        for (from, url, tls_url, expected) in [
            ("pulsar://b", plain, tls, plain),
            ("pulsar+ssl://b", plain, tls, tls),
            ("pulsar+ssl://b", plain, None, None),
            ("pulsar+ssl://b", plain, plain, None),
            ("pulsar://b", None, tls, None),
            ("pulsar://b", Some("http://g"), None, None),
        ] {
            let migration = Migration { url: url.map(str::to_owned), tls_url: tls_url.map(str::to_owned) };
            let found = migration.url(&from.parse().unwrap());
            assert!(!found.as_ref().is_err_and(|error| error.is_transient()));
            assert_eq!(found.ok().map(|url| url.to_string()).as_deref(), expected, "{from} {migration:?}");
        }
    }
}
