//! Finds what a server leaves open to other machines, for its start, its conditions and `hulse config check`.
//!
//! The crate `hulse-config` judges the keys. This module adds what depends on the container, on the cluster version and on
//! the metadata [`store`].

#[cfg(feature = "cli")]
pub(crate) mod store;

use std::net::IpAddr;

use conditions::{Findings, Monitor, list};
use hulse_config::{ConfigError, Values};

use crate::monitoring::SHORT_PERIOD;

/// Refuses a server that would be open to other machines although nobody has asked for that.
///
/// In Hulse's images, publishing a port asks for it. They cannot set `authenticationEnabled=false` instead, because a
/// variable would override a file that turns authentication on.
pub(crate) fn check(values: &Values) -> Result<(), ConfigError> {
    if crate::container::is_image() { Ok(()) } else { values.check_exposure() }
}

/// Reports a port for as long as it `is_open`. `host` is the advertised one, which is loopback in a container for local
/// use.
pub(crate) fn watch_port(
    monitor: &Monitor,
    host: &str,
    kind: &'static str,
    is_open: impl Fn() -> bool + Send + 'static,
) {
    if is_loopback(host) {
        return;
    }
    let server = monitor.server().to_owned();
    monitor.add("the ports", SHORT_PERIOD, move |found: &mut Findings| {
        found.judge(&list::PORT_OPEN, is_open().into(), &[("server", &server), ("kind", kind)]);
    });
}

pub(crate) fn is_loopback(host: &str) -> bool {
    host == "localhost" || host.trim_matches(['[', ']']).parse().is_ok_and(|address: IpAddr| address.is_loopback())
}
