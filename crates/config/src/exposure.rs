//! What a configuration offers to other machines. A server without authentication listens beyond loopback only if its
//! configuration says so.

use super::table::{BindAddress, Parse as _, text_of};
use super::{ConfigError, ProcessKind, Values};

const SWITCH: &str = "authenticationEnabled";

impl Values {
    /// Refuses a server that other machines could use without credentials, unless `authenticationEnabled=false` is given.
    ///
    /// A separate bookie follows the brokers of its cluster, because BookKeeper's files have no such key.
    pub fn check_exposure(&self) -> Result<(), ConfigError> {
        // With that directory, a proxy leaves the authentication to the brokers.
        let has_chosen = self.is_chosen(SWITCH) || self.is_chosen("securityDirectory");
        if has_chosen || self.process == ProcessKind::Bookie {
            return Ok(());
        }
        let Some((key, address)) = self.exposed_address() else { return Ok(()) };
        Err(ConfigError::Exposed { key: key.to_owned(), address: address.to_owned() })
    }

    /// Names what other machines can do without the rights for it, each with its cure.
    pub fn open_access(&self) -> Vec<&'static str> {
        let is_on = |key| self.text(key).is_some_and(|text| text.eq_ignore_ascii_case("true"));
        let is_broker = matches!(self.process, ProcessKind::Standalone | ProcessKind::Broker | ProcessKind::Node);
        let is_exposed_broker = is_broker && self.exposed_address().is_some();
        let is_secured = is_exposed_broker && is_on(SWITCH);
        let closes_bookie = match self.process {
            _ if is_on("bookieAuthenticationEnabled") => true,
            _ if is_on("tlsClientAuthentication") && !self.is_off("onlySecureClientsAllowed") => true,
            ProcessKind::Bookie if self.text("listeningInterface") == Some("lo") => true,
            ProcessKind::Bookie => self.is_chosen("securityDirectory") && !self.is_off("bookieAuthenticationEnabled"),
            ProcessKind::Node => !(is_secured && self.is_off("bookieAuthenticationEnabled")),
            ProcessKind::Standalone | ProcessKind::Broker | ProcessKind::Proxy => true,
        };
        let findings = [
            (
                is_exposed_broker && !is_secured,
                "anyone who reaches this server can read, change and delete everything: set securityDirectory or \
                 authenticationEnabled=true",
            ),
            (
                is_secured && !is_on("authorizationEnabled"),
                "every role that can log in has all rights: set authorizationEnabled=true",
            ),
            (
                is_secured && self.is_off("authenticateMetricsEndpoint"),
                "anyone who reaches this server can read the names of all topics in /metrics: remove \
                 authenticateMetricsEndpoint=false, and give the scraper a token",
            ),
            (
                !closes_bookie,
                "this configuration does not close the bookie port, through which anyone can read and write messages: set \
                 bookieAuthenticationEnabled=true, or tlsClientAuthentication=true for Java brokers",
            ),
        ];
        findings.into_iter().filter_map(|(holds, text)| holds.then_some(text)).collect()
    }

    /// Returns a key that opens a port beyond loopback, with that address.
    fn exposed_address(&self) -> Option<(&str, &str)> {
        let default = self.process.rows().into_iter().find(|row| row[0] == "bindAddress")?[1];
        let lists = self.by_key.iter().filter(|(key, _)| lists_ports(key) && self.is_used(key));
        let listed = lists.flat_map(|(key, value)| hosts(&value.text).map(move |host| (key.as_str(), host)));
        let mut all = [("bindAddress", text_of(self, "bindAddress", default))].into_iter().chain(listed);
        // A name that cannot be resolved is refused when its port is bound.
        all.find(|(_, host)| BindAddress::parse(host).is_some_and(|address| !address.0.is_loopback()))
    }
}

/// The key of each protocol has the form `kafkaListeners`.
fn lists_ports(key: &str) -> bool {
    let key = key.to_ascii_lowercase();
    key == "bindaddresses" || key.ends_with("listeners") && !key.contains("advertised")
}

/// Returns the hosts of a list of `SCHEME://HOST:PORT`. An empty host stands for all addresses.
fn hosts(list: &str) -> impl Iterator<Item = &str> {
    let hosts = list.split(',').filter_map(|url| Some(url.split_once("://")?.1.rsplit_once(':')?.0));
    hosts.map(|host| if host.is_empty() { "0.0.0.0" } else { host.trim_matches(['[', ']']) })
}

#[cfg(test)]
mod tests {
    use super::ProcessKind::{Bookie, Broker, Node, Proxy, Standalone};
    use super::*;

    fn values(process: ProcessKind, sets: &str) -> Values {
        let sets = Vec::from_iter(sets.split_whitespace().map(str::to_owned));
        Values::collect(process, None, std::iter::empty(), &sets).unwrap()
    }

    #[test]
    fn an_address_beyond_loopback_needs_a_decision_about_authentication() {
        for (process, sets, refused_key) in [
            (Standalone, "", None),
            (Standalone, "bindAddress=::", Some("bindAddress")),
            (Standalone, "bindAddress=0.0.0.0 authenticationEnabled=", Some("bindAddress")),
            (Standalone, "bindAddress=0.0.0.0 authenticationEnabled=false", None),
            (Standalone, "bindAddresses=a:pulsar://[::1]:1,b:pulsar://192.0.2.1:2", Some("bindAddresses")),
            (Standalone, "bindAddresses=a:pulsar://[::1]:1 advertisedListeners=a:pulsar://192.0.2.1:1", None),
            (Node, "", Some("bindAddress")),
            (Node, "bindAddress=127.0.0.2", None),
            (Node, "securityDirectory=/s", None),
            (Broker, "", Some("bindAddress")),
            (Broker, "authenticationEnabled=true", None),
            (Proxy, "", Some("bindAddress")),
            (Proxy, "securityDirectory=/s", None),
            (Bookie, "", None),
        ] {
            let refusal = values(process, sets).check_exposure().err().map(|error| error.to_string());
            let key = refusal.as_deref().and_then(|text| text.split(' ').next());
            assert_eq!(key, refused_key, "{process:?} {sets}");
        }
        assert_eq!(Vec::from_iter(hosts("A://:1, B://[::1]:2,C://h:3")), ["0.0.0.0", "::1", "h"]);
    }

    #[test]
    fn what_is_left_open_is_named_even_if_it_was_chosen() {
        for (process, sets, expected) in [
            (Standalone, "", None),
            (Node, "securityDirectory=/s", None),
            (Node, "authenticationEnabled=false", Some("delete everything")),
            (Broker, "authenticationEnabled=true", Some("authorizationEnabled=true")),
            (Broker, "securityDirectory=/s authenticateMetricsEndpoint=false", Some("/metrics")),
            (Node, "securityDirectory=/s bookieAuthenticationEnabled=false", Some("bookie port")),
            (Node, "securityDirectory=/s bookieAuthenticationEnabled=false tlsClientAuthentication=true", None),
            (Bookie, "", Some("bookie port")),
            (Bookie, "securityDirectory=/s", None),
            (Bookie, "bookieAuthenticationEnabled=true authenticateMetricsEndpoint=true", None),
            (Proxy, "securityDirectory=/s", None),
        ] {
            let found = values(process, sets).open_access();
            let is_right = found.iter().zip(expected).all(|(text, part)| text.contains(part));
            assert!(is_right && found.len() == expected.iter().count(), "{process:?} {sets}: {found:?}");
        }
    }
}
