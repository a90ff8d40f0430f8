//! The defaults that `securityDirectory` stands for: TLS on all ports and between servers, JWTs, and authorization.

use std::path::Path;

use super::table::{Parse, parse_one};
use super::{ConfigError, ProcessKind, Values};

const KEY: &str = "securityDirectory";
const ROLLOUT_KEY: &str = "securityRollout";

/// How far the directory applies. Servers of neighbouring steps can work with each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rollout {
    /// The TLS ports are open beside the plaintext ones.
    Listen,
    /// The server also uses TLS and its tokens towards the others.
    Connect,
    Complete,
}

/// The role of the brokers. The operator does not list it as a superuser, and so cannot leave it out.
pub(crate) const NODE_ROLE: &str = "hulse-node";

type Defaults = &'static [(&'static str, &'static str)];

const PORTS: Defaults = &[
    ("webServicePort", ""),
    ("webServicePortTls", "8443"),
    ("tlsCertificateFilePath", "{dir}/cert.pem"),
    ("tlsKeyFilePath", "{dir}/key.pem"),
];

const CLIENTS: Defaults = &[
    ("brokerServicePort", ""),
    ("brokerServicePortTls", "6651"),
    ("authenticationEnabled", "true"),
    ("authenticationProviders", "org.apache.pulsar.broker.authentication.AuthenticationProviderToken"),
    ("tokenSecretKey", "file:{dir}/secret.key"),
    ("tokenOtherKeyFiles", "{dir}/next.key,{dir}/previous.key"),
    ("authorizationEnabled", "true"),
    ("superUserRoles", "admin"),
];

/// Only a standalone server has a plaintext port for Kafka by default.
const STANDALONE: Defaults = &[("kafkaListeners", "")];

const BROKER: Defaults = &[
    ("brokerClientTlsEnabled", "true"),
    ("brokerClientTrustCertsFilePath", "{dir}/{ca}"),
    ("brokerClientTokenRole", NODE_ROLE),
    ("bookkeeperTLSClientAuthentication", "true"),
    ("bookkeeperTLSTrustCertsFilePath", "{dir}/{ca}"),
];

const BOOKIE: Defaults = &[
    ("tlsProviderFactoryClass", "org.apache.bookkeeper.tls.TLSContextFactory"),
    ("tlsKeyStoreType", "PEM"),
    ("tlsCertificatePath", "{dir}/cert.pem"),
    ("tlsKeyStore", "{dir}/key.pem"),
    ("clientTrustStore", "{dir}/{ca}"),
    ("onlySecureClientsAllowed", "true"),
];

/// A proxy passes the credentials of its clients on, so it needs no signing key.
const PROXY: Defaults = &[
    ("servicePort", ""),
    ("servicePortTls", "6651"),
    ("tlsEnabledWithBroker", "true"),
    ("brokerClientTrustCertsFilePath", "{dir}/{ca}"),
];

/// These wait for the last step, because they refuse clients.
const REFUSING: [&str; 5] =
    ["webServicePort", "brokerServicePort", "servicePort", "kafkaListeners", "onlySecureClientsAllowed"];

/// These are false until the last step.
const SWITCHES: [&str; 2] = ["authenticationEnabled", "authorizationEnabled"];

/// These wait until all servers have their TLS ports.
const OUTGOING: [&str; 5] = [
    "brokerClientTlsEnabled",
    "brokerClientTrustCertsFilePath",
    "bookkeeperTLSClientAuthentication",
    "bookkeeperTLSTrustCertsFilePath",
    "tlsEnabledWithBroker",
];

impl Parse for Rollout {
    const EXPECTED: &'static str = "listen, connect or an empty value";
    fn parse(text: &str) -> Option<Self> {
        match text {
            "listen" => Some(Rollout::Listen),
            "connect" => Some(Rollout::Connect),
            "" => Some(Rollout::Complete),
            _ => None,
        }
    }
}

impl Rollout {
    /// Returns the default of a key in this step, given that of the last one.
    fn default_of(self, key: &str, complete: &'static str) -> Option<&'static str> {
        match self {
            Rollout::Complete => Some(complete),
            Rollout::Listen if OUTGOING.contains(&key) => None,
            Rollout::Listen | Rollout::Connect if REFUSING.contains(&key) => None,
            Rollout::Listen | Rollout::Connect => Some(if SWITCHES.contains(&key) { "false" } else { complete }),
        }
    }
}

impl Values {
    /// A key that is given keeps its value, unless a file has it empty or at Pulsar's default. Otherwise the line
    /// `authenticationEnabled=false` of Pulsar's `broker.conf` would leave the server open.
    pub(super) fn set_security_defaults(&mut self) -> Result<(), ConfigError> {
        let rollout: Rollout = parse_one(self, ROLLOUT_KEY, "")?;
        let Some(directory) = self.text(KEY).filter(|path| !path.is_empty()).map(str::to_owned) else {
            return match rollout {
                Rollout::Complete => Ok(()),
                Rollout::Listen | Rollout::Connect => Err(self.bad_value(ROLLOUT_KEY, "securityDirectory beside it")),
            };
        };
        let authority = if Path::new(&directory).join("ca.pem").exists() { "ca.pem" } else { "cert.pem" };
        let parts: &[Defaults] = match self.process {
            ProcessKind::Standalone => &[PORTS, CLIENTS, STANDALONE],
            ProcessKind::Broker => &[PORTS, CLIENTS, BROKER],
            ProcessKind::Node => &[PORTS, CLIENTS, BROKER, BOOKIE],
            ProcessKind::Bookie => &[BOOKIE],
            ProcessKind::Proxy => &[PORTS, PROXY],
        };
        for (key, complete) in parts.concat() {
            if let Some(text) = rollout.default_of(key, complete)
                && self.is_used(key)
                && !self.overrides(key)
            {
                self.insert(
                    key.to_owned(),
                    &text.replace("{ca}", authority).replace("{dir}", &directory),
                    self.source(KEY),
                );
            }
        }
        if self.text("brokerClientTokenRole") == Some(NODE_ROLE)
            && let Some(others) = self.text("superUserRoles")
        {
            let all = format!("{others},{NODE_ROLE}");
            self.insert("superUserRoles".to_owned(), &all, self.source("superUserRoles"));
        }
        Ok(())
    }

    fn overrides(&self, key: &str) -> bool {
        self.by_key.get(key).is_some_and(|given| match given.source {
            super::Source::File(_) => !given.text.is_empty() && !super::pulsar_keys::is_default_value(key, &given.text),
            _ => true,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rollout_first_listens_then_connects_and_refuses_last() {
        let collect = |sets: &[String]| Values::collect(ProcessKind::Node, None, std::iter::empty(), sets);
        let keys = ["brokerServicePortTls", "brokerClientTlsEnabled", "brokerServicePort", "authenticationEnabled"];
        for (step, expected) in [
            ("listen", [Some("6651"), None, None, Some("false")]),
            ("connect", [Some("6651"), Some("true"), None, Some("false")]),
            ("", [Some("6651"), Some("true"), Some(""), Some("true")]),
        ] {
            let sets = [format!("securityRollout={step}"), "securityDirectory=/s".to_owned()];
            let values = collect(&sets).unwrap();
            assert_eq!(keys.map(|key| values.text(key)), expected, "{step}");
            assert_eq!(collect(&sets[..1]).is_ok(), step.is_empty());
        }
    }

    #[test]
    fn chosen_keys_win_but_pulsars_defaults_do_not() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "securityDirectory=/s\nauthenticationEnabled=false\nsuperUserRoles=ops").unwrap();
        let sets = ["webServicePort=8080".to_owned()];
        let values = Values::collect(ProcessKind::Node, Some(file.path()), std::iter::empty(), &sets).unwrap();
        for (key, expected) in [
            ("authenticationEnabled", "true"),
            ("superUserRoles", "ops,hulse-node"),
            ("webServicePort", "8080"),
            ("brokerServicePort", ""),
            ("clientTrustStore", "/s/cert.pem"),
        ] {
            assert_eq!(values.text(key), Some(expected), "{key}");
        }
        let changes = [("superUserRoles".to_owned(), "new".to_owned())].into();
        let changed = crate::ServingKeys::parse(&values).unwrap().with_changes(&changes).unwrap();
        assert_eq!(Vec::from_iter(changed.super_user_roles.0), ["hulse-node", "new"]);
    }
}
