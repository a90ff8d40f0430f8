//! The operator's allow lists of brokers that clients may be connected to. They only restrict the known brokers;
//! listing an address does not make it a broker.

use std::net::IpAddr;
use std::ops::RangeInclusive;

use crate::BrokerAddress;

/// The three allow lists. A broker must match all of them.
#[derive(Clone, Debug)]
pub struct Allowed {
    pub hosts: Hosts,
    pub networks: Networks,
    pub ports: PortRanges,
}

/// Host name patterns, in which `*` matches any text.
#[derive(Clone, Debug)]
pub struct Hosts(Vec<String>);

/// IP networks, each as an IPv6 address with the mask of its significant bits.
#[derive(Clone, Debug)]
pub struct Networks(Vec<(u128, u128)>);

/// Inclusive ranges of ports.
#[derive(Clone, Debug)]
pub struct PortRanges(Vec<RangeInclusive<u16>>);

impl Allowed {
    pub(crate) fn allows_host_and_port(&self, broker: &BrokerAddress) -> bool {
        self.hosts.0.iter().any(|pattern| matches_pattern(pattern, &broker.host))
            && self.ports.0.iter().any(|range| range.contains(&broker.port))
    }

    pub(crate) fn allows_ip(&self, address: IpAddr) -> bool {
        self.networks.0.iter().any(|(network, mask)| (bits(address) ^ network) & mask == 0)
    }
}

impl Hosts {
    /// Parses a list such as `broker-*.example.com,localhost`.
    pub fn parse(text: &str) -> Option<Self> {
        let one = |name: &str| (!name.is_empty() && !name.contains([' ', '/'])).then(|| name.to_ascii_lowercase());
        text.split(',').map(str::trim).map(one).collect::<Option<_>>().map(Self)
    }
}

impl Networks {
    /// Parses a list such as `10.0.0.5,10.0.0.0/8,10.1.*.*,fd00::/8`, or `*`.
    pub fn parse(text: &str) -> Option<Self> {
        text.split(',').map(str::trim).map(network).collect::<Option<_>>().map(Self)
    }
}

impl PortRanges {
    /// Parses a list such as `6650,7000-7010`, or `*`.
    pub fn parse(text: &str) -> Option<Self> {
        let one = |range: &str| match range.split_once('-').unwrap_or((range, range)) {
            ("*", "*") => Some(0..=u16::MAX),
            (first, last) => Some(first.parse().ok()?..=last.parse().ok()?).filter(|range| !range.is_empty()),
        };
        text.split(',').map(str::trim).map(one).collect::<Option<_>>().map(Self)
    }
}

fn network(text: &str) -> Option<(u128, u128)> {
    if text == "*" {
        return Some((0, 0));
    }
    let (address, free_bits) = match text.split_once('/') {
        Some((address, length)) => {
            let address: IpAddr = address.parse().ok()?;
            (address, if address.is_ipv4() { 32_u32 } else { 128 }.checked_sub(length.parse().ok()?)?)
        }
        None => {
            let fixed = text.trim_end_matches(".*");
            let stars = (text.len() - fixed.len()) / 2;
            (format!("{fixed}{}", ".0".repeat(stars)).parse().ok()?, 8 * u32::try_from(stars).ok()?)
        }
    };
    Some((bits(address), u128::MAX.checked_shl(free_bits).unwrap_or(0)))
}

fn bits(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(address) => address.to_ipv6_mapped().to_bits(),
        IpAddr::V6(address) => address.to_bits(),
    }
}

fn matches_pattern(pattern: &str, name: &str) -> bool {
    let Some((first, rest)) = pattern.split_once('*') else { return pattern == name };
    let (middle, last) = rest.rsplit_once('*').unwrap_or(("", rest));
    let Some(between) = name.strip_prefix(first).and_then(|name| name.strip_suffix(last)) else { return false };
    middle.split('*').try_fold(between, |rest, part| Some(rest.split_once(part)?.1)).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_broker_must_match_all_three_lists() {
        for (hosts, networks, ports, expected) in [
            ("*", "*", "*", true),
            ("other, Broker-*.svc", "10.1.2.3", "1,6650", true),
            ("b*-*.*", "10.1.*.*", "6000-7000", true),
            ("broker-1.svc", "::1, 10.0.0.0/8", "6650", true),
            ("broker-1", "*", "*", false),
            ("*.svc.local", "*", "*", false),
            ("broker-1*1.svc", "*", "*", false),
            ("*", "10.2.*.*", "*", false),
            ("*", "10.1.2.0/31,fd00::/8", "*", false),
            ("*", "*", "6651-7000", false),
        ] {
            let allowed = Allowed {
                hosts: Hosts::parse(hosts).unwrap(),
                networks: Networks::parse(networks).unwrap(),
                ports: PortRanges::parse(ports).unwrap(),
            };
            let address = BrokerAddress::parse("broker-1.svc:6650").unwrap();
            let found = allowed.allows_host_and_port(&address) && allowed.allows_ip([10, 1, 2, 3].into());
            assert_eq!(found, expected, "{hosts} {networks} {ports}");
        }
    }

    #[test]
    fn invalid_lists_are_rejected() {
        assert!(["10.*.0.1", "10.*", "10.0.0.0/33", "host", ""].iter().all(|text| Networks::parse(text).is_none()));
        assert!(["2-1", "70000", "1-*", "1,"].iter().all(|text| PortRanges::parse(text).is_none()));
    }
}
