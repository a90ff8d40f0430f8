//! What a table of published keys is made of: types with what is allowed in words, and the table itself.

use std::net::{IpAddr, Ipv6Addr, ToSocketAddrs};
use std::ops::Deref;

use super::secrets::shown;
use super::{ConfigError, Source, Values};

/// A type a key may have: how its text is read, and what is allowed, in words.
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

/// A host as others are told it: nothing but its name or address. Empty: not set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Host(String);

impl Parse for Host {
    const EXPECTED: &'static str =
        "nothing but a host name or an address, such as pulsar.example.com or 10.0.0.5, without scheme, port or path";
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
    /// As it stands before a port. `None`: it is not set.
    pub fn before_port(&self) -> Option<String> {
        match &*self.0 {
            "" => None,
            address if address.contains(':') => Some(format!("[{address}]")),
            host => Some(host.to_owned()),
        }
    }
}

/// An address to listen at.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BindAddress(pub IpAddr);

impl Parse for BindAddress {
    const EXPECTED: &'static str = "an address of this machine or its name, such as 127.0.0.1, 0.0.0.0 for all, or ::1";
    fn parse(text: &str) -> Option<Self> {
        let named = || {
            let addresses: Vec<IpAddr> =
                (&*Host::parse(text)?, 0).to_socket_addrs().ok()?.map(|found| found.ip()).collect();
            // Clients that know a name of both kinds try this one first.
            addresses.iter().find(|address| address.is_ipv4()).or(addresses.first()).copied()
        };
        text.parse().ok().or_else(named).map(Self)
    }
}

/// A count of which there is at least one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AtLeastOne(pub u32);

impl Parse for AtLeastOne {
    const EXPECTED: &'static str = "a whole number from 1 to 4294967295";
    fn parse(text: &str) -> Option<Self> {
        text.parse().ok().filter(|number| *number >= 1).map(Self)
    }
}

/// A share that switches something off at 0 or below.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Threshold(pub f64);

impl Parse for Threshold {
    const EXPECTED: &'static str = "a number up to 1, 0 or less for never";
    fn parse(text: &str) -> Option<Self> {
        text.parse().ok().filter(|share: &f64| share.is_finite() && *share <= 1.0).map(Self)
    }
}

/// A number that may be left out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Optional(pub Option<u32>);

impl Parse for Optional {
    const EXPECTED: &'static str = "a whole number from 0 to 4294967295, or nothing";
    fn parse(text: &str) -> Option<Self> {
        if text.is_empty() { Some(Self(None)) } else { text.parse().ok().map(|number| Self(Some(number))) }
    }
}

/// A table of keys: `"name" field: type = "default", "unit", "meaning";` each. Makes a struct with the parsed values.
macro_rules! keys {
    ($(#[$of:meta])* $table:ident; $($name:literal $field:ident: $type:ty = $default:literal, $unit:literal, $meaning:literal;)*) => {
        $(#[$of])*
        #[derive(Clone, Debug)]
        pub struct $table {
            $(#[doc = $meaning] pub $field: $type,)*
            /// Each key with the text that was parsed at the start; secrets are hidden.
            pub runtime: Vec<(&'static str, String)>,
        }

        impl $table {
            /// Reads the keys out of `values`; a key that was not given has its default.
            pub fn parse(values: &$crate::Values) -> Result<Self, $crate::ConfigError> {
                use $crate::secrets::shown;
                use $crate::table::{parse_one, text_of};
                Ok(Self {
                    $($field: parse_one(values, $name, $default)?,)*
                    runtime: vec![$(($name, shown($name, text_of(values, $name, $default)).to_owned())),*],
                })
            }

            /// Reads the keys that `values` has; the others stay. Reading one again could fail: names of hosts are resolved.
            #[allow(dead_code, reason = "only one table changes while a process runs")]
            pub fn take_over(&mut self, values: &$crate::Values) -> Result<(), $crate::ConfigError> {
                $(if values.text($name).is_some() {
                    self.$field = $crate::table::parse_one(values, $name, $default)?;
                })*
                Ok(())
            }

            /// Whether something in the project acts on this key.
            pub fn is_known(key: &str) -> bool {
                matches!(key, $($name)|*)
            }

            /// The rows of the table: key, default, unit, meaning.
            pub fn rows() -> &'static [[&'static str; 4]] {
                &[$([$name, $default, $unit, $meaning],)*]
            }
        }
    };
}
pub(crate) use keys;

/// Rows of key, default, unit and meaning, with a line of names above them.
pub fn text(rows: &[[&str; 4]]) -> String {
    let head = [["key", "default", "unit", "meaning"]];
    let rows = || head.iter().chain(rows);
    let width = |column: usize| rows().map(|row| row[column].len()).max().unwrap_or(0);
    let (key, default, unit) = (width(0), width(1), width(2));
    rows().map(|[k, d, u, m]| format!("{k:key$}  {d:default$}  {u:unit$}  {m}\n")).collect()
}

/// The text of a key. The original's own files leave values empty where they mean the default.
pub(crate) fn text_of<'a>(values: &'a Values, key: &str, default: &'a str) -> &'a str {
    values.text(key).filter(|text| !text.is_empty()).unwrap_or(default)
}

pub(crate) fn parse_one<T: Parse>(values: &Values, key: &'static str, default: &str) -> Result<T, ConfigError> {
    let text = text_of(values, key, default);
    let given = values.by_key.get(key);
    let from = || given.map_or(Source::Default, |value| value.source.clone());
    if let Some(variable) = given.and_then(|value| value.unset.clone()) {
        return Err(ConfigError::Unset { key, from: from(), variable });
    }
    T::parse(text).ok_or_else(|| ConfigError::BadValue {
        key,
        value: shown(key, text).to_owned(),
        from: from(),
        expected: T::EXPECTED,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_stand_alone() {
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
