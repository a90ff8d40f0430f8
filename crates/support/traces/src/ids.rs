//! The ids of traces and spans, and how they follow from the id of an entry.
//!
//! Processes of different versions compute these ids for the same entry, so the functions must not change.

use std::fmt;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// The ledger and entry id of an entry. A publish that failed before it had them has a negative ledger id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct EntryKey {
    pub ledger: i64,
    pub entry: i64,
}

macro_rules! hex_id {
    ($(#[$about:meta])* $name:ident, $bytes:literal) => {
        $(#[$about])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(pub [u8; $bytes]);

        impl $name {
            /// Parses lower-case hexadecimal digits. An id of only zeros is invalid.
            pub fn parse(text: &[u8]) -> Option<Self> {
                let mut bytes = [0; $bytes];
                if text.len() != 2 * $bytes {
                    return None;
                }
                for (byte, digits) in bytes.iter_mut().zip(text.as_chunks::<2>().0) {
                    *byte = hex_byte(digits)?;
                }
                (bytes != [0; $bytes]).then_some(Self(bytes))
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
            }
        }

        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
                to.collect_str(self)
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
                Self::parse(String::deserialize(from)?.as_bytes()).ok_or_else(|| {
                    serde::de::Error::custom(format_args!("expected {} lower-case hexadecimal digits", 2 * $bytes))
                })
            }
        }
    };
}

hex_id! {
    /// The id of a trace, as in W3C Trace Context.
    TraceId, 16
}

hex_id! {
    /// The id of a span, as in W3C Trace Context.
    SpanId, 8
}

impl EntryKey {
    /// The 56 bits that sampling compares with a threshold. They are also the end of the derived trace id.
    #[inline]
    pub(crate) fn randomness(self) -> u64 {
        self.mixed() & ((1 << 56) - 1)
    }

    /// The trace id of an entry whose producer sent none. `cluster` keeps the ids of different clusters apart.
    pub(crate) fn trace_id(self, cluster: u64) -> TraceId {
        let high = mix(mix(cluster ^ self.ledger.cast_unsigned()) ^ self.entry.cast_unsigned()) | 1;
        TraceId((u128::from(high) << 64 | u128::from(self.mixed())).to_be_bytes())
    }

    /// The id of the entry's span `name`. `which` tells spans of the same name apart.
    pub(crate) fn span_id(self, cluster: u64, name: &str, which: u64) -> SpanId {
        SpanId((mix(mix(self.mixed() ^ cluster ^ hash(name)) ^ which) | 1).to_be_bytes())
    }

    #[inline]
    fn mixed(self) -> u64 {
        mix(self.ledger.cast_unsigned().wrapping_mul(0x9e37_79b9_7f4a_7c15).wrapping_add(self.entry.cast_unsigned()))
    }
}

impl fmt::Display for EntryKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.ledger, self.entry)
    }
}

pub(crate) fn hash(text: &str) -> u64 {
    text.bytes().fold(1, |state, byte| mix(state ^ u64::from(byte)))
}

/// The finalizer of SplitMix64, with its increment so that zero does not map to zero.
#[inline]
fn mix(value: u64) -> u64 {
    let value = value.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let value = (value ^ value >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let value = (value ^ value >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ value >> 31
}

/// Parses two lower-case hexadecimal digits.
pub(crate) fn hex_byte(digits: &[u8]) -> Option<u8> {
    let value = |digit: u8| match digit {
        b'0'..=b'9' => Some(digit - b'0'),
        b'a'..=b'f' => Some(digit - b'a' + 10),
        _ => None,
    };
    let &[high, low] = digits else { return None };
    Some(value(high)? << 4 | value(low)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn derived_ids_never_change() {
        let key = EntryKey { ledger: 7, entry: 42 };
        assert_eq!(key.trace_id(hash("cluster")).to_string(), "fbf95de4167c13bbccf635ee9e9e2fa4");
        assert_eq!(key.span_id(hash("cluster"), "bookie.add", hash("b1:3181")).to_string(), "756b073a3dea539f");
    }

    #[test]
    fn clusters_share_the_randomness_but_not_the_trace_id() {
        let key = EntryKey { ledger: 7, entry: 42 };
        let (one, other) = (key.trace_id(1), key.trace_id(2));
        assert_ne!(one, other);
        assert_eq!(one.0[9..], key.randomness().to_be_bytes()[1..]);
        assert_eq!(other.0[9..], one.0[9..]);
    }
}
