//! The building blocks of the key tables: value types that describe their valid input, and the `keys!` macro.

use std::net::{IpAddr, Ipv6Addr, ToSocketAddrs};
use std::ops::Deref;

use super::secrets::redacted;
use super::{ConfigError, Values};

/// The type of a configuration value: how it is parsed, and a description of the valid values for error messages.
pub trait Parse: Sized {
    const EXPECTED: &'static str;
    fn parse(text: &str) -> Option<Self>;
}

impl Parse for String {
    const EXPECTED: &'static str = "text";
    fn parse(text: &str) -> Option<Self> {
        Some(text.to_owned())
    }
}

impl Parse for bool {
    const EXPECTED: &'static str = "true or false";
    fn parse(text: &str) -> Option<Self> {
        text.to_ascii_lowercase().parse().ok()
    }
}

impl Parse for u16 {
    const EXPECTED: &'static str = "a port from 0 to 65535";
    fn parse(text: &str) -> Option<Self> {
        text.parse().ok()
    }
}

impl Parse for u32 {
    const EXPECTED: &'static str = "a whole number from 0 to 4294967295";
    fn parse(text: &str) -> Option<Self> {
        text.parse().ok()
    }
}

impl Parse for u64 {
    const EXPECTED: &'static str = "a whole number that is not negative";
    fn parse(text: &str) -> Option<Self> {
        text.parse().ok()
    }
}

impl Parse for i64 {
    const EXPECTED: &'static str = "a whole number, -1 for no limit";
    fn parse(text: &str) -> Option<Self> {
        text.parse().ok().filter(|number| *number >= -1)
    }
}

impl Parse for f64 {
    const EXPECTED: &'static str = "a number of at least 0";
    fn parse(text: &str) -> Option<Self> {
        text.parse().ok().filter(|number: &f64| number.is_finite() && *number >= 0.0)
    }
}

/// An advertised host: a bare host name or IP address. Empty if it is not set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Host(String);

impl Parse for Host {
    const EXPECTED: &'static str =
        "a host name or IP address, such as pulsar.example.com or 10.0.0.5, without scheme, port or path";
    fn parse(text: &str) -> Option<Self> {
        let address = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(text);
        let is_name = |text: &str| text.chars().all(|char| char.is_alphanumeric() || ['-', '.', '_'].contains(&char));
        (address.parse::<Ipv6Addr>().is_ok() || is_name(text)).then(|| Self(address.to_owned()))
    }
}

impl Deref for Host {
    type Target = str;
    fn deref(&self) -> &str {
        &self.0
    }
}

impl Host {
    /// Returns the host as it is written before a port, with brackets around an IPv6 address. Returns `None` if it is
    /// not set.
    pub fn before_port(&self) -> Option<String> {
        match &*self.0 {
            "" => None,
            address if address.contains(':') => Some(format!("[{address}]")),
            host => Some(host.to_owned()),
        }
    }
}

/// An IP address to listen on. A host name is resolved when the value is parsed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BindAddress(pub IpAddr);

impl Parse for BindAddress {
    const EXPECTED: &'static str = "an address of this machine or its name, such as 127.0.0.1, 0.0.0.0 for all, or ::1";
    fn parse(text: &str) -> Option<Self> {
        let named = || {
            let addresses: Vec<IpAddr> =
                (&*Host::parse(text)?, 0).to_socket_addrs().ok()?.map(|found| found.ip()).collect();
            // Prefer IPv4: clients try it first when a name has both IPv4 and IPv6 addresses.
            addresses.iter().find(|address| address.is_ipv4()).or(addresses.first()).copied()
        };
        text.parse().ok().or_else(named).map(Self)
    }
}

/// A count of at least 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AtLeastOne(pub u32);

impl Parse for AtLeastOne {
    const EXPECTED: &'static str = "a whole number from 1 to 4294967295";
    fn parse(text: &str) -> Option<Self> {
        text.parse().ok().filter(|number| *number >= 1).map(Self)
    }
}

/// A fraction of at most 1. A value of 0 or less disables the feature.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Threshold(pub f64);

impl Parse for Threshold {
    const EXPECTED: &'static str = "a number up to 1, 0 or less to disable";
    fn parse(text: &str) -> Option<Self> {
        text.parse().ok().filter(|share: &f64| share.is_finite() && *share <= 1.0).map(Self)
    }
}

/// A number, or `None` if the value is empty.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Optional(pub Option<u32>);

impl Parse for Optional {
    const EXPECTED: &'static str = "a whole number from 0 to 4294967295, or an empty value";
    fn parse(text: &str) -> Option<Self> {
        if text.is_empty() { Some(Self(None)) } else { text.parse().ok().map(|number| Self(Some(number))) }
    }
}

/// Defines a table of keys and a struct with their parsed values. Each row is `"name" field: type = "default", "unit",
/// "description";`.
///
/// The description is printed by `hulse config explain` and `hulse keys` and goes into `docs/reference/keys.md`, so it must make
/// sense on its own.
#[macro_export]
macro_rules! keys {
    ($(#[$of:meta])* $table:ident; $($name:literal $field:ident: $type:ty = $default:literal, $unit:literal, $meaning:literal;)*) => {
        $(#[$of])*
        #[derive(Clone, Debug)]
        pub struct $table {
            $(#[doc = $meaning] pub $field: $type,)*
            /// Each key with the text that was parsed at startup. Secrets are hidden.
            pub runtime: Vec<(&'static str, String)>,
            /// The keys that somebody has set, even if to their defaults.
            pub given: Vec<&'static str>,
        }

        impl $table {
            /// Parses the keys from `values`. A key that is not set gets its default.
            pub fn parse(values: &$crate::Values) -> Result<Self, $crate::ConfigError> {
                use $crate::table::{parse_one, shown};
                Ok(Self {
                    $($field: parse_one(values, $name, $default)?,)*
                    runtime: vec![$(($name, shown(values, $name, $default))),*],
                    given: Self::given_in(values),
                })
            }

            /// Parses only the keys that are set in `values` and keeps the others. Parsing those again could fail,
            /// because host names are resolved.
            #[allow(dead_code, reason = "only one table changes while a process runs")]
            pub fn update_from(&mut self, values: &$crate::Values) -> Result<(), $crate::ConfigError> {
                $(if values.text($name).is_some() {
                    self.$field = $crate::table::parse_one(values, $name, $default)?;
                })*
                self.given.extend(Self::given_in(values));
                Ok(())
            }

            fn given_in(values: &$crate::Values) -> Vec<&'static str> {
                Self::rows().iter().map(|row| row[0]).filter(|key| values.text(key).is_some()).collect()
            }

            /// Returns whether this table contains the key.
            pub fn is_known(key: &str) -> bool {
                matches!(key, $($name)|*)
            }

            /// Returns the rows of the table: key, default, unit and description.
            pub fn rows() -> &'static [[&'static str; 4]] {
                &[$([$name, $default, $unit, $meaning],)*]
            }
        }
    };
}
pub use keys;

/// Formats rows of key, default, unit and description as aligned columns under a header line.
pub fn format_table(rows: &[[&str; 4]]) -> String {
    let head = [["key", "default", "unit", "meaning"]];
    let rows = || head.iter().chain(rows);
    let width = |column: usize| rows().map(|row| row[column].len()).max().unwrap_or(0);
    let (key, default, unit) = (width(0), width(1), width(2));
    rows().map(|[k, d, u, m]| format!("{k:key$}  {d:default$}  {u:unit$}  {m}\n")).collect()
}

/// Returns the value of a key, or `default` if it is unset or empty. Pulsar's stock files use an empty value to mean
/// the default.
pub(crate) fn text_of<'a>(values: &'a Values, key: &str, default: &'a str) -> &'a str {
    values.text(key).filter(|text| !text.is_empty()).unwrap_or(default)
}

/// Returns the value of a key as it may be shown: a secret is hidden.
pub fn shown(values: &Values, key: &str, default: &str) -> String {
    redacted(key, text_of(values, key, default)).to_owned()
}

/// Parses the value of a key, or `default` if it is unset or empty.
pub fn parse_one<T: Parse>(values: &Values, key: &'static str, default: &str) -> Result<T, ConfigError> {
    let text = text_of(values, key, default);
    let given = values.by_key.get(key);
    let from = || values.source(key);
    if let Some(variable) = given.and_then(|value| value.unset.clone()) {
        return Err(ConfigError::Unset { key, from: from(), variable });
    }
    T::parse(text).ok_or_else(|| ConfigError::BadValue {
        key,
        value: redacted(key, text).to_owned(),
        from: from(),
        expected: T::EXPECTED,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_have_no_scheme_port_or_path() {
        let before_port = |text: &str| Host::parse(text).map(|host| host.before_port());
        for (text, expected) in [
            ("pulsar.example.com", Some("pulsar.example.com")),
            ("broker_1", Some("broker_1")),
            ("10.0.0.5", Some("10.0.0.5")),
            ("fe80::1", Some("[fe80::1]")),
            ("[::1]", Some("[::1]")),
            ("", None),
        ] {
            assert_eq!(before_port(text), Some(expected.map(str::to_owned)), "{text}");
        }
        for wrong in
            ["http://example.com:8080", "example.com:6650", "example.com/x", "a,b", "a b", "user@host", "${HOST}"]
        {
            assert_eq!(Host::parse(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn addresses_to_listen_at() {
        for (text, expected) in [("0.0.0.0", "0.0.0.0"), ("::1", "::1"), ("localhost", "127.0.0.1")] {
            assert_eq!(BindAddress::parse(text), Some(BindAddress(expected.parse().unwrap())), "{text}");
        }
        assert_eq!(BindAddress::parse("http://0.0.0.0"), None);
    }
}
