//! Determines a bookie's id and the host that it advertises to clients.

use std::io;
use std::net::{IpAddr, ToSocketAddrs};

use bookkeeper_proto::{BookieId, BookieIdError};

/// The settings that determine a bookie's id and host. Each field names its configuration key.
#[derive(Clone, Debug, Default)]
pub struct IdentitySettings {
    /// `bookieId`
    pub bookie_id: Option<String>,
    /// `advertisedAddress`: host name or address
    pub advertised_address: Option<String>,
    /// `listeningInterface`
    pub listening_interface: Option<String>,
    /// `useHostNameAsBookieID`
    pub use_host_name: bool,
    /// `useShortHostName`
    pub use_short_host_name: bool,
    /// `allowLoopback`
    pub allow_loopback: bool,
}

/// A bookie's id and advertised host.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Identity {
    pub id: BookieId,
    /// The host name or address that clients connect to.
    pub host: String,
}

/// Why the bookie's id or advertised host cannot be determined.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    #[error(transparent)]
    Id(#[from] BookieIdError),
    #[error("cannot find out this machine's own address; set advertisedAddress, or bookieId and advertisedAddress")]
    NoAddress { source: io::Error },
    #[error("listeningInterface={name}: there is no such network interface with an address here; there are: {}", known.join(", "))]
    NoInterface { name: String, known: Vec<String> },
    #[error(
        "useHostNameAsBookieID=true, but {address} has no name in DNS; set advertisedAddress to a name that clients can resolve"
    )]
    NoName { address: IpAddr },
    #[error("`{host}` cannot be resolved; set advertisedAddress to a name or an address that clients can reach")]
    Unresolved { host: String, source: Option<io::Error> },
    #[error(
        "`{host}` is a loopback address, which clients on other machines cannot reach: set advertisedAddress or listeningInterface, or \
         allowLoopback=true if all of them are on this machine"
    )]
    Loopback { host: String },
}

/// The machine's network configuration and DNS resolver.
pub trait Network {
    /// Resolves the machine's own host name.
    fn own_address(&self) -> io::Result<IpAddr>;
    /// All interfaces with their addresses.
    fn interfaces(&self) -> io::Result<Vec<(String, IpAddr)>>;
    /// Returns the fully qualified name of an address (reverse DNS), or `None` if it has none.
    fn name_of(&self, address: IpAddr) -> Option<String>;
    fn resolve(&self, host: &str) -> io::Result<Vec<IpAddr>>;
}

impl IdentitySettings {
    /// Determines the id and host of a bookie on `port`. Uses the DNS resolver, which may block for a long time.
    pub fn identity(&self, network: &dyn Network, port: u16) -> Result<Identity, IdentityError> {
        let host = match self.advertised_address.as_deref().map(str::trim).filter(|host| !host.is_empty()) {
            Some(host) => host.to_owned(),
            None => self.own_host(network)?,
        };
        let addresses = network
            .resolve(&host)
            .map_err(|source| IdentityError::Unresolved { host: host.clone(), source: Some(source) })?;
        match addresses.first() {
            None => return Err(IdentityError::Unresolved { host, source: None }),
            Some(first) if first.is_loopback() && !self.allow_loopback => return Err(IdentityError::Loopback { host }),
            Some(_) => {}
        }
        let id = match &self.bookie_id {
            Some(id) => BookieId::parse(id)?,
            None => BookieId::parse(&format!("{host}:{port}"))?,
        };
        Ok(Identity { id, host })
    }

    /// Returns the address of `listeningInterface`, or `None` to listen on all addresses.
    pub fn listening_address(&self, network: &dyn Network) -> Result<Option<IpAddr>, IdentityError> {
        self.listening_interface.as_ref().map(|name| address_of(network, name)).transpose()
    }

    /// Returns the ids that this bookie would have with other settings. A cookie under any of them shows that the
    /// bookie is not new. Ids that cannot be determined are omitted.
    pub fn other_ids(&self, network: &dyn Network, port: u16) -> Vec<BookieId> {
        if self.bookie_id.is_some() {
            return Vec::new();
        }
        let id = |use_host_name: bool| {
            let settings =
                IdentitySettings { advertised_address: None, use_host_name, allow_loopback: true, ..self.clone() };
            settings.identity(network, port).ok().map(|identity| identity.id)
        };
        [id(false), id(true)].into_iter().flatten().collect()
    }

    fn own_host(&self, network: &dyn Network) -> Result<String, IdentityError> {
        let address = match &self.listening_interface {
            Some(name) => address_of(network, name)?,
            None => network.own_address().map_err(|source| IdentityError::NoAddress { source })?,
        };
        if !self.use_host_name {
            return Ok(address.to_string());
        }
        let name = network.name_of(address).filter(|name| *name != address.to_string());
        let name = name.ok_or(IdentityError::NoName { address })?;
        Ok(match name.split_once('.') {
            Some((short, _)) if self.use_short_host_name => short.to_owned(),
            _ => name,
        })
    }
}

/// The first address of an interface, IPv4 before IPv6.
fn address_of(network: &dyn Network, name: &str) -> Result<IpAddr, IdentityError> {
    let all = network.interfaces().map_err(|source| IdentityError::NoAddress { source })?;
    let of_name = || all.iter().filter(|(of, _)| of == name).map(|(_, address)| *address);
    of_name().find(IpAddr::is_ipv4).or_else(|| of_name().next()).ok_or_else(|| {
        let mut known: Vec<String> = all.iter().map(|(name, _)| name.clone()).collect();
        known.dedup();
        IdentityError::NoInterface { name: name.to_owned(), known }
    })
}

/// The real network configuration of this machine. Calls block for as long as the resolver takes.
#[derive(Clone, Copy, Debug)]
pub struct ThisMachine;

impl Network for ThisMachine {
    fn own_address(&self) -> io::Result<IpAddr> {
        let name = rustix::system::uname();
        let name = name.nodename().to_string_lossy();
        let addresses = self.resolve(&name)?;
        let first = addresses.iter().find(|address| address.is_ipv4()).or(addresses.first());
        first.copied().ok_or_else(|| io::Error::other(format!("`{name}` has no address")))
    }

    fn interfaces(&self) -> io::Result<Vec<(String, IpAddr)>> {
        Ok(if_addrs::get_if_addrs()?.into_iter().map(|interface| (interface.name.clone(), interface.ip())).collect())
    }

    fn name_of(&self, address: IpAddr) -> Option<String> {
        dns_lookup::lookup_addr(&address).ok()
    }

    fn resolve(&self, host: &str) -> io::Result<Vec<IpAddr>> {
        let bare = host.trim_start_matches('[').trim_end_matches(']');
        Ok((bare, 0).to_socket_addrs()?.map(|address| address.ip()).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Scripted;

    impl Network for Scripted {
        fn own_address(&self) -> io::Result<IpAddr> {
            Ok("10.0.0.5".parse().unwrap())
        }

        fn interfaces(&self) -> io::Result<Vec<(String, IpAddr)>> {
            let all = [("lo", "127.0.0.1"), ("eth0", "fe80::1"), ("eth0", "10.0.0.5"), ("eth1", "10.1.0.5")];
            Ok(all.map(|(name, address)| (name.to_owned(), address.parse().unwrap())).into())
        }

        fn name_of(&self, address: IpAddr) -> Option<String> {
            (address.to_string() == "10.0.0.5").then(|| "bookie-0.ns.example".to_owned())
        }

        fn resolve(&self, host: &str) -> io::Result<Vec<IpAddr>> {
            match host {
                "bookie-0.ns.example" | "bookie-0" => Ok(vec![self.own_address()?]),
                "localhost" => Ok(vec!["127.0.0.1".parse().unwrap()]),
                host => host.parse().map(|address| vec![address]).map_err(io::Error::other),
            }
        }
    }

    fn settings(text: &str) -> IdentitySettings {
        let mut settings = IdentitySettings::default();
        for word in text.split_whitespace() {
            match word.split_once('=') {
                Some(("id", id)) => settings.bookie_id = Some(id.to_owned()),
                Some(("advertised", host)) => settings.advertised_address = Some(host.to_owned()),
                Some(("interface", name)) => settings.listening_interface = Some(name.to_owned()),
                _ if word == "host" => settings.use_host_name = true,
                _ if word == "short" => settings.use_short_host_name = true,
                _ if word == "loopback" => settings.allow_loopback = true,
                _ => panic!("{word}"),
            }
        }
        settings
    }

    #[test]
    fn ids_are_derived_from_the_settings() {
        for (text, expected) in [
            ("", Ok("10.0.0.5:3181 at 10.0.0.5")),
            ("host", Ok("bookie-0.ns.example:3181 at bookie-0.ns.example")),
            ("host short", Ok("bookie-0:3181 at bookie-0")),
            ("interface=eth1", Ok("10.1.0.5:3181 at 10.1.0.5")),
            ("interface=eth0", Ok("10.0.0.5:3181 at 10.0.0.5")),
            ("interface=eth1 host", Err("10.1.0.5 has no name")),
            ("interface=eth7", Err("there are: lo, eth0, eth1")),
            ("advertised=bookie-0 host interface=eth1", Ok("bookie-0:3181 at bookie-0")),
            ("advertised=nowhere", Err("`nowhere` cannot be resolved")),
            ("advertised=localhost", Err("allowLoopback=true")),
            ("advertised=localhost loopback", Ok("localhost:3181 at localhost")),
            ("interface=lo", Err("loopback address")),
            ("id=b-7", Ok("b-7 at 10.0.0.5")),
            ("id=a/b", Err("does not name a bookie")),
            ("id=readonly", Err("does not name a bookie")),
        ] {
            let found = settings(text).identity(&Scripted, 3181);
            match (found, expected) {
                (Ok(Identity { id, host }), Ok(expected)) => assert_eq!(format!("{id} at {host}"), expected, "{text}"),
                (Err(error), Err(expected)) => assert!(error.to_string().contains(expected), "{text}: {error}"),
                (found, expected) => panic!("{text}: {found:?}, not {expected:?}"),
            }
        }
    }

    #[test]
    fn ids_of_other_settings() {
        let ids =
            |text: &str| settings(text).other_ids(&Scripted, 3181).iter().map(ToString::to_string).collect::<Vec<_>>();
        assert_eq!(ids("advertised=bookie-0"), ["10.0.0.5:3181", "bookie-0.ns.example:3181"]);
        assert_eq!(ids("interface=lo"), ["127.0.0.1:3181"], "an address without a name is omitted");
        assert!(ids("id=b-7").is_empty());
    }

    #[test]
    fn this_machine_has_a_loopback_interface() {
        assert!(ThisMachine.interfaces().unwrap().iter().any(|(_, address)| address.is_loopback()));
        assert!(ThisMachine.resolve("[::1]").unwrap()[0].is_loopback());
    }
}
