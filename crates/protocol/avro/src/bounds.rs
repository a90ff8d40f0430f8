//! Checks the lengths in encoded bytes, without allocating. The library reserves memory for whatever a length claims
//! before it reads the data.

use apache_avro::schema::Schema as Type;

use crate::definition::{Definition, map_values};
use crate::{AvroError, MAX_DEPTH, invalid};

/// Number of values allowed beyond one per input byte, because some values, such as nulls, take no bytes.
const SPARE_VALUES: usize = 1024;

/// Checks that `bytes` are exactly one value, and that it has no more parts than its size justifies.
pub(crate) fn check(definition: &Definition, bytes: &[u8]) -> Result<(), AvroError> {
    let mut skipper = Skipper { definition, bytes, values_left: bytes.len() + SPARE_VALUES };
    skipper.value(definition.root(), 0)?;
    match skipper.bytes.len() {
        0 => Ok(()),
        rest => invalid(format!("{rest} bytes follow the value")),
    }
}

/// Skips values in the bytes that remain.
struct Skipper<'a> {
    definition: &'a Definition,
    bytes: &'a [u8],
    values_left: usize,
}

impl Skipper<'_> {
    fn value(&mut self, kind: &Type, depth: usize) -> Result<(), AvroError> {
        if depth > MAX_DEPTH {
            return invalid("the values are nested too deeply");
        }
        match self.values_left.checked_sub(1) {
            Some(left) => self.values_left = left,
            None => return invalid("more values than their bytes can hold"),
        }
        let definition = self.definition;
        let kind = definition.resolve(kind)?;
        if let Some(values) = map_values(kind) {
            return self.blocks(|this| this.bytes_with_length().and_then(|()| this.value(values, depth + 1)));
        }
        match kind {
            Type::Null => Ok(()),
            Type::Boolean => self.skip(1),
            Type::Int | Type::Long | Type::Enum(_) => self.long().map(drop),
            Type::Float => self.skip(4),
            Type::Double => self.skip(8),
            Type::Bytes | Type::String => self.bytes_with_length(),
            Type::Fixed(fixed) => self.skip(fixed.size),
            Type::Array(array) => self.blocks(|this| this.value(&array.items, depth + 1)),
            Type::Union(union) => {
                let branch = self.long()?;
                match usize::try_from(branch).ok().and_then(|branch| union.variants().get(branch)) {
                    Some(kind) => self.value(kind, depth + 1),
                    None => invalid(format!("a union has no type {branch}")),
                }
            }
            Type::Record(record) => record.fields.iter().try_for_each(|field| {
                self.value(&field.schema, depth + 1).map_err(|error| error.in_field(&field.name))
            }),
            _ => invalid("the schema has a type that is not supported"),
        }
    }

    fn blocks(&mut self, mut item: impl FnMut(&mut Self) -> Result<(), AvroError>) -> Result<(), AvroError> {
        loop {
            let count = self.long()?;
            match count {
                0 => return Ok(()),
                // A negative count is followed by the block's size in bytes.
                ..0 => drop(self.long()?),
                1.. => {}
            }
            (0..count.unsigned_abs()).try_for_each(|_| item(self))?;
        }
    }

    fn bytes_with_length(&mut self) -> Result<(), AvroError> {
        let length = self.long()?;
        self.skip(usize::try_from(length).or_else(|_| invalid(format!("{length} is not a valid length")))?)
    }

    fn skip(&mut self, length: usize) -> Result<(), AvroError> {
        let Some(rest) = self.bytes.get(length..) else { return invalid("the bytes end within a value") };
        self.bytes = rest;
        Ok(())
    }

    fn long(&mut self) -> Result<i64, AvroError> {
        let mut number = 0_u64;
        for shift in (0..64).step_by(7) {
            let byte = self.bytes.first().copied().unwrap_or_default();
            self.skip(1)?;
            number |= u64::from(byte & 0x7f) << shift;
            if byte & 0x80 == 0 {
                return Ok((number >> 1) as i64 ^ -((number & 1) as i64));
            }
        }
        invalid("a number has more than 64 bits")
    }
}
