//! Decides whether `0.0.0.0`, the default address of all ports, includes IPv6.
//!
//! It does only where the server could not be reached otherwise, because a firewall may cover only IPv4.

use std::net::IpAddr;

use bookie_server::identity::{Network as _, ThisMachine};

/// Includes IPv6 if the machine has no other kind of address.
pub(crate) fn listen_if_needed() {
    listen_if_only_ipv6(&own_addresses());
}

/// Includes IPv6 if the advertised host has no other kind of address. This may wait for the resolver.
pub(crate) fn listen_if_needed_for(host: &str) {
    if !host.is_empty() && own_addresses().iter().any(IpAddr::is_ipv6) {
        listen_if_only_ipv6(&ThisMachine.resolve(host).unwrap_or_default());
    }
}

fn listen_if_only_ipv6(addresses: &[IpAddr]) {
    if !addresses.is_empty() && addresses.iter().all(IpAddr::is_ipv6) {
        runtime::net::listen_on_ipv6_too();
    }
}

/// Returns the addresses at which other machines can reach this one.
fn own_addresses() -> Vec<IpAddr> {
    let is_link_local = |address: &IpAddr| match address {
        IpAddr::V4(address) => address.is_link_local(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    };
    let all = ThisMachine.interfaces().unwrap_or_default().into_iter().map(|(_, address)| address);
    all.filter(|address| !address.is_loopback() && !is_link_local(address)).collect()
}
