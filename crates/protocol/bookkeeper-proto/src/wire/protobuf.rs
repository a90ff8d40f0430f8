//! A hand-written protobuf codec for the messages that are read or written once per entry. It does not allocate, and
//! bytes fields stay slices.

use super::WireError;

/// Walks the fields of a protobuf message, in the order they were written.
pub(super) struct Reader<'a> {
    rest: &'a [u8],
}

/// One field as encoded on the wire.
#[derive(Clone, Copy)]
pub(super) struct Field<'a> {
    pub(super) number: u32,
    value: Value<'a>,
}

/// The value of a field, by wire type.
#[derive(Clone, Copy)]
enum Value<'a> {
    Varint(u64),
    Bytes(&'a [u8]),
    /// Fixed-width numbers: no message here has any, so they are only skipped.
    Other,
}

const MAX_FIELD_NUMBER: u64 = (1 << 29) - 1;

impl<'a> Reader<'a> {
    pub(super) fn new(message: &'a [u8]) -> Self {
        Reader { rest: message }
    }

    /// Returns the next field, or `None` at the end of the message. Protobuf groups, which this protocol has never
    /// used, are refused.
    #[inline]
    pub(super) fn next_field(&mut self) -> Result<Option<Field<'a>>, WireError> {
        if self.rest.is_empty() {
            return Ok(None);
        }
        let key = self.varint()?;
        let number = key >> 3;
        if number == 0 || number > MAX_FIELD_NUMBER {
            return Err(WireError::BadField);
        }
        let value = match key & 7 {
            0 => Value::Varint(self.varint()?),
            1 => self.take(8).map(|_| Value::Other)?,
            2 => {
                let len = self.varint()?;
                Value::Bytes(self.take(len)?)
            }
            5 => self.take(4).map(|_| Value::Other)?,
            _ => return Err(WireError::BadField),
        };
        Ok(Some(Field { number: number as u32, value }))
    }

    #[inline]
    fn varint(&mut self) -> Result<u64, WireError> {
        let mut value = 0u64;
        for (index, byte) in self.rest.iter().take(10).enumerate() {
            value |= u64::from(byte & 0x7f) << (7 * index);
            if byte & 0x80 == 0 {
                // The tenth byte holds one bit of 64; more would not fit.
                if index == 9 && *byte > 1 {
                    return Err(WireError::BadField);
                }
                self.rest = &self.rest[index + 1..];
                return Ok(value);
            }
        }
        Err(if self.rest.len() < 10 { WireError::Truncated } else { WireError::BadField })
    }

    #[inline]
    fn take(&mut self, len: u64) -> Result<&'a [u8], WireError> {
        let len = usize::try_from(len).map_err(|_| WireError::Truncated)?;
        let (taken, rest) = self.rest.split_at_checked(len).ok_or(WireError::Truncated)?;
        self.rest = rest;
        Ok(taken)
    }
}

impl<'a> Field<'a> {
    #[inline]
    pub(super) fn u64(&self) -> Result<u64, WireError> {
        match self.value {
            Value::Varint(value) => Ok(value),
            Value::Bytes(_) | Value::Other => Err(WireError::BadField),
        }
    }

    #[inline]
    pub(super) fn i64(&self) -> Result<i64, WireError> {
        self.u64().map(|value| value as i64)
    }

    /// An `int32` or `uint32`; like every protobuf reader it keeps the low 32 bits of what was written.
    #[inline]
    pub(super) fn i32(&self) -> Result<i32, WireError> {
        self.u64().map(|value| value as i32)
    }

    #[inline]
    pub(super) fn bytes(&self) -> Result<&'a [u8], WireError> {
        match self.value {
            Value::Bytes(bytes) => Ok(bytes),
            Value::Varint(_) | Value::Other => Err(WireError::BadField),
        }
    }
}

/// The fields of a message before and after its large ones, built on the stack.
pub(super) struct Fields {
    bytes: [u8; Fields::CAPACITY],
    len: usize,
}

impl Fields {
    /// The largest use, the head of an ADD, takes 76 bytes.
    const CAPACITY: usize = 96;

    #[inline]
    pub(super) fn new() -> Fields {
        Fields { bytes: [0; Fields::CAPACITY], len: 0 }
    }

    #[inline]
    pub(super) fn as_slice(&self) -> &[u8] {
        &self.bytes[..self.len]
    }

    #[inline]
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// An integer field.
    #[inline]
    pub(super) fn int(&mut self, number: u32, value: u64) {
        self.varint(u64::from(number) << 3);
        self.varint(value);
    }

    /// A signed integer field: negative numbers take ten bytes.
    #[inline]
    pub(super) fn int64(&mut self, number: u32, value: i64) {
        self.int(number, value as u64);
    }

    /// Writes the key and length of a bytes field. The caller writes the `len` bytes of content.
    #[inline]
    pub(super) fn bytes_key(&mut self, number: u32, len: usize) {
        self.varint(u64::from(number) << 3 | 2);
        self.varint(len as u64);
    }

    /// A short bytes field.
    #[inline]
    pub(super) fn bytes(&mut self, number: u32, bytes: &[u8]) {
        self.bytes_key(number, bytes.len());
        self.raw(bytes);
    }

    #[inline]
    pub(super) fn raw(&mut self, bytes: &[u8]) {
        self.bytes[self.len..self.len + bytes.len()].copy_from_slice(bytes);
        self.len += bytes.len();
    }

    #[inline]
    fn varint(&mut self, mut value: u64) {
        while value >= 0x80 {
            self.bytes[self.len] = value as u8 | 0x80;
            self.len += 1;
            value >>= 7;
        }
        self.bytes[self.len] = value as u8;
        self.len += 1;
    }
}
