//! The bytes that a consumer gets before each value of an entry.

/// Room for a schema id, and for the indexes of a Protobuf message that is nested 32 deep.
const MAX_BYTES: usize = 46;

/// A few bytes, stored in place so that options stay `Copy`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ValuePrefix {
    bytes: [u8; MAX_BYTES],
    len: u8,
    /// The varint at the start of each value is left out.
    replaces_length: bool,
}

impl ValuePrefix {
    /// Returns `None` if there are no bytes, or too many.
    pub fn new(prefix: &[u8], replaces_length: bool) -> Option<ValuePrefix> {
        let mut bytes = [0; MAX_BYTES];
        bytes.get_mut(..prefix.len())?.copy_from_slice(prefix);
        (!prefix.is_empty()).then_some(ValuePrefix { bytes, len: prefix.len() as u8, replaces_length })
    }

    /// Returns the prefix and the value, joined in `buffer`.
    pub(crate) fn before<'a>(&self, mut value: &[u8], buffer: &'a mut Vec<u8>) -> &'a [u8] {
        if self.replaces_length {
            crate::varint::take_signed(&mut value);
        }
        buffer.clear();
        buffer.extend_from_slice(&self.bytes[..self.len.into()]);
        buffer.extend_from_slice(value);
        buffer
    }
}
