//! The properties of a content header, as slices of its bytes.
//!
//! The library would copy each of them, and refuses a correlation id that is not UTF-8, which RabbitMQ passes on.

use bytes::{Buf, BufMut};

use crate::codec;
use crate::exception::{Code, Exception};

/// A property, in the order of the wire. A flag word with the first one as its highest bit says which are present.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Field {
    ContentType = 0,
    ContentEncoding = 1,
    Headers = 2,
    DeliveryMode = 3,
    Priority = 4,
    CorrelationId = 5,
    ReplyTo = 6,
    Expiration = 7,
    MessageId = 8,
    Timestamp = 9,
    Type = 10,
    UserId = 11,
    AppId = 12,
    ClusterId = 13,
}

const FIELDS: usize = 14;

/// The values without the length prefix of strings. The headers are a valid table with its prefix.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Properties<'a>([Option<&'a [u8]>; FIELDS]);

impl<'a> Properties<'a> {
    pub(crate) fn parse(mut bytes: &'a [u8]) -> Option<Self> {
        let flags = bytes.try_get_u16().ok().filter(|flags| flags.trailing_zeros() >= 2)?;
        let mut values = [None; FIELDS];
        for (index, value) in values.iter_mut().enumerate().filter(|(index, _)| flags & flag(*index) != 0) {
            let len = match fixed_len(index) {
                Some(len) => len,
                None if index == Field::Headers as usize => 4 + u32::from_be_bytes(*bytes.first_chunk()?) as usize,
                None => bytes.try_get_u8().ok()?.into(),
            };
            *value = Some(bytes.split_off(..len)?);
        }
        (bytes.is_empty() && values[Field::Headers as usize].is_none_or(codec::is_table)).then_some(Properties(values))
    }

    pub(crate) fn get(&self, field: Field) -> Option<&'a [u8]> {
        self.0[field as usize]
    }

    pub(crate) fn check_user(&self, user: &str) -> Result<(), Exception> {
        let Some(claimed) = self.get(Field::UserId).filter(|claimed| *claimed != user.as_bytes()) else {
            return Ok(());
        };
        let claimed = String::from_utf8_lossy(claimed);
        Err(Code::PreconditionFailed
            .because(format!("user_id property set to '{claimed}' but authenticated user was '{user}'")))
    }

    /// A string must have at most 255 bytes.
    pub(crate) fn with(mut self, field: Field, value: Option<&'a [u8]>) -> Self {
        self.0[field as usize] = value;
        self
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let present = || self.0.iter().enumerate().filter_map(|(index, value)| Some((index, (*value)?)));
        let mut out = Vec::with_capacity(2 + present().map(|(_, value)| 1 + value.len()).sum::<usize>());
        out.put_u16(present().map(|(index, _)| flag(index)).sum());
        for (index, value) in present() {
            if fixed_len(index).is_none() && index != Field::Headers as usize {
                out.put_u8(u8::try_from(value.len()).expect("callers set only short strings"));
            }
            out.put_slice(value);
        }
        out
    }
}

fn flag(index: usize) -> u16 {
    1 << (15 - index)
}

fn fixed_len(index: usize) -> Option<usize> {
    let fixed = [(Field::DeliveryMode, 1), (Field::Priority, 1), (Field::Timestamp, 8)];
    fixed.into_iter().find(|(field, _)| *field as usize == index).map(|(_, len)| len)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn properties_keep_their_bytes_and_nothing_shorter_or_longer_is_accepted() {
        let bytes = b"\xb4\x48\x01t\0\0\0\x03\x01aV\x02\x02\xff\xfe\0\0\0\0\0\0\0\x07\x03app";
        let properties = Properties::parse(bytes).unwrap();
        assert_eq!(properties.get(Field::CorrelationId), Some(&b"\xff\xfe"[..]));
        assert_eq!(properties.get(Field::Timestamp), Some(&7u64.to_be_bytes()[..]));
        assert_eq!(properties.encode(), bytes);
        assert!((0..bytes.len()).all(|len| Properties::parse(&bytes[..len]).is_none()));
        assert_eq!(Properties::parse(&[&bytes[..], b"x"].concat()), None);
    }
}
