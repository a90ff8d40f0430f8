//! Decodes Avro's binary encoding into values that borrow from it.

use super::{MAX_DEPTH, Node, Schema};
use crate::{Fields, Type, Value, decimal, hex};

/// Why bytes do not match their schema.
pub type Corrupt = &'static str;

/// The bytes that have not been read yet.
pub struct Input<'a>(pub &'a [u8]);

const TRUNCATED: Corrupt = "the Avro data ends too early";
const OUT_OF_RANGE: Corrupt = "a date, a time or a decimal in the Avro data is out of range";

/// The number of values that are allowed beyond two for each byte, because some, such as nulls, take no bytes.
const SPARE_VALUES: usize = 1024;
/// A text that the bytes do not contain, such as a name, counts as one more value for this many of its bytes.
const VALUE_BYTES: usize = 64;

struct Decoder<'a> {
    nodes: &'a [Node],
    input: Input<'a>,
    values_left: usize,
}

impl Schema {
    /// Decodes one value, in memory that is proportional to its bytes.
    ///
    /// # Errors
    /// The bytes are truncated, continue after the value, or contain something that the schema does not allow.
    pub fn decode<'a>(&'a self, bytes: &'a [u8]) -> Result<Value<'a>, Corrupt> {
        let mut input = Input(bytes);
        let value = self.decode_next(&mut input)?;
        if input.0.is_empty() { Ok(value) } else { Err("bytes follow the Avro data") }
    }

    /// Like [`decode`](Self::decode), for the first of several values.
    ///
    /// # Errors
    /// The bytes are truncated, or contain something that the schema does not allow.
    #[inline]
    pub fn decode_next<'a>(&'a self, input: &mut Input<'a>) -> Result<Value<'a>, Corrupt> {
        let mut decoder =
            Decoder { nodes: &self.nodes, input: Input(input.0), values_left: 2 * input.0.len() + SPARE_VALUES };
        let value = decoder.value(self.root, 0);
        *input = decoder.input;
        value
    }

    /// Returns whether [`annotate`](Self::annotate) can change anything.
    pub fn has_logical_numbers(&self) -> bool {
        self.nodes.iter().any(|node| match node {
            Node::Integer(of) => !matches!(of, Type::Int(_)),
            other => matches!(other, Node::Bytes(_, Type::Decimal(_))),
        })
    }

    /// Gives a fraction to the integers in a value of JSON that the node `index` declares as floats or decimals, except
    /// in its own fields that are `kept`. Returns whether there were any.
    pub fn add_fractions(&self, index: usize, value: &mut Value<'_>, kept: &dyn Fn(&str) -> bool) -> bool {
        let mut has_changed = false;
        let mut add = |of: usize, part: &mut Value<'_>| has_changed |= self.add_fractions(of, part, &|_| false);
        match (&self.nodes[self.without_null(index)], &mut *value) {
            (Node::Float | Node::Double | Node::Bytes(_, Type::Decimal(None | Some((_, 1..)))), Value::Int(number)) => {
                *value = Value::Decimal(format!("{number}.0").into());
                return true;
            }
            (Node::Array(of), Value::Array(items)) => items.iter_mut().for_each(|item| add(*of, item)),
            (Node::Map(of), Value::Record(map)) => map.0.iter_mut().for_each(|(_, item)| add(*of, item)),
            (Node::Record(declared), Value::Record(fields)) => {
                for (place, (name, value)) in fields.0.iter_mut().enumerate().filter(|(_, field)| !kept(&field.0)) {
                    if let Some(field) = declared.get(place).into_iter().chain(declared).find(|one| one.name == *name) {
                        add(field.of, value);
                    }
                }
            }
            _ => {}
        }
        has_changed
    }

    /// Gives the numbers in a value of JSON the logical types of the node `index`.
    pub fn annotate(&self, index: usize, value: &mut Value<'_>) {
        let typed = match (&self.nodes[self.without_null(index)], &mut *value) {
            (Node::Integer(of), Value::Int(count)) => of.counted(*count),
            (Node::Bytes(_, of @ Type::Decimal(_)), Value::Number(digits)) => of.parse((*digits).into()),
            (Node::Array(of), Value::Array(items)) => {
                return items.iter_mut().for_each(|item| self.annotate(*of, item));
            }
            (Node::Map(of), Value::Record(map)) => {
                return map.0.iter_mut().for_each(|(_, item)| self.annotate(*of, item));
            }
            (Node::Record(declared), Value::Record(fields)) => {
                for (place, (name, value)) in fields.0.iter_mut().enumerate() {
                    if let Some(field) = declared.get(place).into_iter().chain(declared).find(|one| one.name == *name) {
                        self.annotate(field.of, value);
                    }
                }
                None
            }
            _ => None,
        };
        if let Some(typed) = typed {
            *value = typed;
        }
    }
}

impl<'a> Decoder<'a> {
    fn value(&mut self, index: usize, depth: usize) -> Result<Value<'a>, Corrupt> {
        self.spend(1)?;
        Ok(match &self.nodes[index] {
            _ if depth > MAX_DEPTH => return Err("the Avro data is nested too deeply"),
            Node::Union(branches) => {
                let branch = *self.input.choose(branches)?;
                self.value(branch, depth + 1)?
            }
            Node::Array(of) => Value::Array(self.items(|this| this.value(*of, depth + 1))?),
            Node::Map(of) => {
                Value::Record(Fields(self.items(|this| Ok((this.input.text()?.into(), this.value(*of, depth + 1)?)))?))
            }
            Node::Record(declared) => {
                let mut fields = Vec::with_capacity(declared.len().min(self.values_left));
                for field in declared {
                    self.spend(field.name.len() / VALUE_BYTES)?;
                    fields.push((field.name.as_str().into(), self.value(field.of, depth + 1)?));
                }
                Value::Record(Fields(fields))
            }
            scalar => {
                let value = self.input.scalar(scalar)?;
                if let Value::Text(text) | Value::Decimal(text) = &value {
                    self.spend(text.len() / VALUE_BYTES)?;
                }
                value
            }
        })
    }

    fn items<T>(&mut self, read: impl Fn(&mut Self) -> Result<T, Corrupt>) -> Result<Vec<T>, Corrupt> {
        let mut items = Vec::new();
        while let count @ 1.. = self.input.block()? {
            for _ in 0..count {
                items.push(read(self)?);
            }
        }
        Ok(items)
    }

    fn spend(&mut self, values: usize) -> Result<(), Corrupt> {
        self.values_left = self.values_left.checked_sub(values).ok_or("more values than their bytes can hold")?;
        Ok(())
    }
}

impl<'a> Input<'a> {
    /// Reads a value with its logical type. For a node that is not scalar, it reads nothing and returns null.
    pub fn scalar(&mut self, node: &'a Node) -> Result<Value<'a>, Corrupt> {
        let decimal = |bytes, scale| decimal::from_unscaled(bytes, scale).ok_or(OUT_OF_RANGE);
        Ok(match node {
            Node::Boolean => match self.array()? {
                [byte @ (0 | 1)] => Value::Bool(byte == 1),
                _ => return Err("a boolean in the Avro data is neither 0 nor 1"),
            },
            Node::Integer(of) => of.counted(self.long()?).ok_or(OUT_OF_RANGE)?,
            Node::Float => Value::Float(f32::from_le_bytes(self.array()?)),
            Node::Double => Value::Double(f64::from_le_bytes(self.array()?)),
            Node::String(_) => Value::Text(self.text()?.into()),
            Node::Enum(symbols) => Value::Text(self.choose(symbols)?.into()),
            Node::Bytes(size, Type::Decimal(Some((_, scale)))) => {
                Value::Decimal(decimal(self.sized(*size)?, i64::from(*scale))?.into())
            }
            Node::Bytes(size, Type::Decimal(None)) => {
                let mut parts = Input(self.sized(*size)?);
                Value::Decimal(decimal(parts.sized(None)?, parts.long()?)?.into())
            }
            Node::Bytes(size, Type::Uuid) => Value::Text(hex::uuid(self.sized(*size)?).into()),
            Node::Bytes(_, Type::Interval) => {
                let mut part = || self.array().map(u32::from_le_bytes);
                let (months, days, millis) = (part()?, part()?, part()?);
                Value::Interval(format!("P{months}M{days}DT{}.{:03}S", millis / 1000, millis % 1000).into())
            }
            Node::Bytes(size, _) => Value::Bytes(self.sized(*size)?.into()),
            Node::Null | Node::Array(_) | Node::Map(_) | Node::Union(_) | Node::Record(_) => Value::Null,
        })
    }

    /// Begins a block of an array or a map, and returns the number of its items, which is 0 at the end.
    #[inline]
    pub fn block(&mut self) -> Result<u64, Corrupt> {
        let count = self.long()?;
        if count < 0 {
            // This is the size of the block.
            self.long()?;
        }
        Ok(count.unsigned_abs())
    }

    fn text(&mut self) -> Result<&'a str, Corrupt> {
        std::str::from_utf8(self.sized(None)?).map_err(|_| "a string in the Avro data is not UTF-8")
    }

    #[inline]
    pub fn choose<'b, T>(&mut self, among: &'b [T]) -> Result<&'b T, Corrupt> {
        let index = usize::try_from(self.long()?).ok();
        index
            .and_then(|index| among.get(index))
            .ok_or("the Avro data names a union branch or symbol that does not exist")
    }

    #[inline]
    pub fn long(&mut self) -> Result<i64, Corrupt> {
        let mut zigzag = 0_u64;
        for (index, byte) in self.0.iter().take(10).enumerate() {
            zigzag |= u64::from(byte & 0x7f) << (7 * index);
            if *byte < 0x80 {
                self.0 = &self.0[index + 1..];
                return Ok((zigzag >> 1).cast_signed() ^ -(zigzag & 1).cast_signed());
            }
        }
        Err(if self.0.len() < 10 { TRUNCATED } else { "a number in the Avro data is too long" })
    }

    /// Takes `size` bytes, or as many as the next number says.
    #[inline]
    pub fn sized(&mut self, size: Option<usize>) -> Result<&'a [u8], Corrupt> {
        let size = match size {
            Some(size) => size,
            None => usize::try_from(self.long()?).map_err(|_| "a length in the Avro data is negative")?,
        };
        self.0.split_off(..size).ok_or(TRUNCATED)
    }

    #[inline]
    pub fn array<const N: usize>(&mut self) -> Result<[u8; N], Corrupt> {
        let (first, rest) = self.0.split_first_chunk().ok_or(TRUNCATED)?;
        self.0 = rest;
        Ok(*first)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::fuzz;

    #[test]
    fn the_bytes_of_the_specification_become_typed_values() {
        let logical = |of, name, size| json!({"type": of, "logicalType": name, "name": "F", "size": size, "precision": 5, "scale": 2});
        let list = json!({"type": "record", "name": "L", "fields": [{"name": "a", "type": ["null", "L"]}]});
        for (schema, bytes, expected) in [
            (logical("bytes", "decimal", 0), "043232", "128.50"),
            (logical("fixed", "decimal", 3), "ffffff", "-0.01"),
            (logical("bytes", "big-decimal", 0), "0804323206", "12.850"),
            (logical("int", "date", 0), "01", "1969-12-31"),
            (logical("int", "time-millis", 0), "02", "00:00:00.001"),
            (logical("long", "timestamp-nanos", 0), "01", "1969-12-31T23:59:59.999999999Z"),
            (logical("long", "local-timestamp-micros", 0), "02", "1970-01-01T00:00:00.000001"),
            (logical("long", "time-micros", 0), "feffffffffffffffff01", OUT_OF_RANGE),
            (logical("fixed", "duration", 12), "010000000200000003000000", "P1M2DT0.003S"),
            (logical("fixed", "uuid", 16), "123e4567e89b12d3a456426655440000", "123e4567-e89b-12d3-a456-426655440000"),
            (json!("float"), "000080ff", "-Infinity"),
            (json!({"type": "map", "values": "bytes"}), "0108026102ff00", r#"{"a":"/w=="}"#),
            (json!({"type": "array", "items": "null"}), "feffffff0f00", "more values than their bytes can hold"),
            (list.clone(), "0200", r#"{"a":{"a":null}}"#),
            (list.clone(), "0000", "bytes follow the Avro data"),
            (list, &"02".repeat(100), "the Avro data is nested too deeply"),
        ] {
            let (text, bytes) = (schema.to_string(), hex::decode(bytes).unwrap());
            let schema = Schema::parse(text.as_bytes()).unwrap();
            assert_eq!(schema.decode(&bytes).map_or_else(String::from, |value| value.text().into()), expected);
            fuzz::mutate(&[text.as_bytes(), b"\n", &bytes].concat(), fuzz::avro);
        }
    }
}
