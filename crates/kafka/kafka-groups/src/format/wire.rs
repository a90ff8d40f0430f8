//! Kafka's primitive types. Integers are big-endian, and a length of -1 means null.

use bytes::Bytes;

use super::FormatError;

pub(crate) struct Reader<'a> {
    rest: &'a [u8],
    /// Whether lengths are unsigned varints that are one too high, as in Kafka's flexible versions.
    pub(crate) is_flexible: bool,
}

impl<'a> Reader<'a> {
    pub(crate) fn new(bytes: &'a [u8]) -> Self {
        Self { rest: bytes, is_flexible: false }
    }

    pub(crate) fn rest(&self) -> &'a [u8] {
        self.rest
    }

    pub(crate) fn take(&mut self, count: usize) -> Result<&'a [u8], FormatError> {
        self.rest.split_off(..count).ok_or(FormatError::Truncated)
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], FormatError> {
        self.take(N)?.try_into().map_err(|_| FormatError::Truncated)
    }

    pub(crate) fn i16(&mut self) -> Result<i16, FormatError> {
        self.array().map(i16::from_be_bytes)
    }

    pub(crate) fn i32(&mut self) -> Result<i32, FormatError> {
        self.array().map(i32::from_be_bytes)
    }

    pub(crate) fn u32(&mut self) -> Result<u32, FormatError> {
        self.array().map(u32::from_be_bytes)
    }

    pub(crate) fn i64(&mut self) -> Result<i64, FormatError> {
        self.array().map(i64::from_be_bytes)
    }

    pub(crate) fn uuid(&mut self) -> Result<u128, FormatError> {
        self.array().map(u128::from_be_bytes)
    }

    pub(crate) fn unsigned_varint(&mut self) -> Result<u64, FormatError> {
        let mut value = 0;
        for shift in (0..64).step_by(7) {
            let [byte] = self.array()?;
            value |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Ok(value);
            }
        }
        Err(FormatError::Invalid("a varint is too long"))
    }

    /// Reads a zigzag-encoded varint.
    pub(crate) fn varint(&mut self) -> Result<i64, FormatError> {
        self.unsigned_varint().map(|value| (value >> 1) as i64 ^ -((value & 1) as i64))
    }

    /// Takes as many bytes as `length` says, or none if it is negative.
    pub(crate) fn sized(&mut self, length: i64) -> Result<Option<&'a [u8]>, FormatError> {
        usize::try_from(length).ok().map(|length| self.take(length)).transpose()
    }

    fn length(&mut self, fixed: impl FnOnce(&mut Self) -> Result<i64, FormatError>) -> Result<i64, FormatError> {
        if self.is_flexible { Ok((self.unsigned_varint()? as i64).saturating_sub(1)) } else { fixed(self) }
    }

    pub(crate) fn nullable_string(&mut self) -> Result<Option<String>, FormatError> {
        let length = self.length(|reader| reader.i16().map(i64::from))?;
        let Some(bytes) = self.sized(length)? else { return Ok(None) };
        let text = str::from_utf8(bytes).ok().filter(|text| text.len() <= super::MAX_STRING_BYTES);
        Ok(Some(text.ok_or(FormatError::Invalid("a string is too long or not UTF-8"))?.to_owned()))
    }

    pub(crate) fn string(&mut self) -> Result<String, FormatError> {
        self.nullable_string().map(Option::unwrap_or_default)
    }

    /// Null is read as empty.
    pub(crate) fn nullable_bytes(&mut self) -> Result<&'a [u8], FormatError> {
        let length = self.length(|reader| reader.i32().map(i64::from))?;
        self.sized(length).map(Option::unwrap_or_default)
    }

    pub(crate) fn bytes(&mut self) -> Result<Bytes, FormatError> {
        self.nullable_bytes().map(Bytes::copy_from_slice)
    }

    /// Reads the items one by one, so a count that lies allocates nothing. Each item must take at least one byte.
    pub(crate) fn list<T, C: Default + Extend<T>>(
        &mut self,
        mut item: impl FnMut(&mut Self) -> Result<T, FormatError>,
    ) -> Result<C, FormatError> {
        let mut items = C::default();
        for _ in 0..self.length(|reader| reader.i32().map(i64::from))? {
            items.extend([item(self)?]);
        }
        Ok(items)
    }

    /// Reads the tagged fields that end a structure in a flexible version.
    pub(crate) fn tagged_fields(
        &mut self,
        mut field: impl FnMut(u64, Reader<'a>) -> Result<(), FormatError>,
    ) -> Result<(), FormatError> {
        for _ in 0..if self.is_flexible { self.unsigned_varint()? } else { 0 } {
            let (tag, length) = (self.unsigned_varint()?, self.unsigned_varint()?);
            field(tag, Reader::new(self.take(usize::try_from(length).map_err(|_| FormatError::Truncated)?)?))?;
        }
        Ok(())
    }
}

#[derive(Default)]
pub(crate) struct Writer(Vec<u8>);

impl Writer {
    pub(crate) fn versioned(version: i16) -> Self {
        let mut writer = Self(Vec::with_capacity(128));
        writer.i16(version);
        writer
    }

    pub(crate) fn finish(self) -> Bytes {
        self.0.into()
    }

    pub(crate) fn raw(&mut self, bytes: &[u8]) {
        self.0.extend_from_slice(bytes);
    }

    pub(crate) fn i16(&mut self, value: i16) {
        self.raw(&value.to_be_bytes());
    }

    pub(crate) fn i32(&mut self, value: i32) {
        self.raw(&value.to_be_bytes());
    }

    pub(crate) fn u32(&mut self, value: u32) {
        self.raw(&value.to_be_bytes());
    }

    pub(crate) fn i64(&mut self, value: i64) {
        self.raw(&value.to_be_bytes());
    }

    pub(crate) fn uuid(&mut self, value: u128) {
        self.raw(&value.to_be_bytes());
    }

    pub(crate) fn unsigned_varint(&mut self, mut value: usize) {
        while value >= 0x80 {
            self.0.push(value as u8 | 0x80);
            value >>= 7;
        }
        self.0.push(value as u8);
    }

    /// Writes bytes after their length as a zigzag-encoded varint.
    pub(crate) fn varint_bytes(&mut self, bytes: &[u8]) {
        self.unsigned_varint(bytes.len() << 1);
        self.raw(bytes);
    }

    pub(crate) fn string(&mut self, text: &str) {
        self.i16(i16::try_from(text.len()).expect("the length of a string is checked when it arrives"));
        self.raw(text.as_bytes());
    }

    pub(crate) fn nullable_string(&mut self, text: Option<&str>) {
        match text {
            Some(text) => self.string(text),
            None => self.i16(-1),
        }
    }

    pub(crate) fn bytes(&mut self, bytes: &[u8]) {
        self.u32(bytes.len() as u32);
        self.raw(bytes);
    }

    pub(crate) fn list<T>(&mut self, items: impl ExactSizeIterator<Item = T>, mut item: impl FnMut(&mut Self, T)) {
        self.u32(items.len() as u32);
        items.for_each(|one| item(self, one));
    }
}
