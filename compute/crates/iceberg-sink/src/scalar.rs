//! Single values as manifests have them, in partitions and in bounds.

use std::borrow::Cow;

use connector::values::Value;

use crate::cell::{Cell, decimal_bytes};
use crate::schema::Primitive;

/// A value in the order of Iceberg's type. It stays the same when its column is widened.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Scalar<'a> {
    /// Also a boolean, a time, or an unscaled decimal.
    Integer(i128),
    /// The bits of a double, [in their order](ordered).
    Float(i64),
    Bytes(Cow<'a, [u8]>),
}

/// The lowest and the highest of some values, and how many there are.
#[derive(Clone, Default)]
pub(crate) struct Extent<'a> {
    /// A NaN has no place between them.
    pub bounds: Option<[Scalar<'a>; 2]>,
    pub count: usize,
    pub nans: usize,
}

impl<'a> Scalar<'a> {
    pub(crate) fn of_cell(cell: Cell<'a>, of: Primitive) -> Self {
        match (cell, of) {
            (Cell::Number(bits), Primitive::Float) => Scalar::of_float(f32::from_bits(bits as u32).into()),
            (Cell::Number(bits), Primitive::Double) => Scalar::of_float(f64::from_bits(bits.cast_unsigned())),
            (Cell::Number(number), _) => Scalar::Integer(number.into()),
            (Cell::Bytes(bytes), Primitive::Decimal { .. }) => {
                let sign = if bytes.first().is_some_and(|first| *first >= 0x80) { -1 } else { 0 };
                Scalar::Integer(bytes.iter().fold(sign, |number, byte| number << 8 | i128::from(*byte)))
            }
            (Cell::Bytes(bytes), _) => Scalar::Bytes(bytes),
        }
    }

    fn of_float(number: f64) -> Self {
        Scalar::Float(ordered(number.to_bits().cast_signed()))
    }

    /// Reads a value of a manifest's partition. Returns `None` if it is of no primitive type.
    pub(crate) fn of_avro(value: &'a Value<'_>, of: Primitive) -> Option<Self> {
        Some(match value {
            Value::Bool(flag) => Scalar::Integer((*flag).into()),
            Value::Int(number) => Scalar::Integer((*number).into()),
            Value::Float(number) => Scalar::of_float((*number).into()),
            Value::Double(number) => Scalar::of_float(*number),
            Value::Text(text) if of == Primitive::String => Scalar::Bytes(text.as_bytes().into()),
            Value::Bytes(bytes) => Scalar::of_cell(Cell::Bytes(Cow::Borrowed(bytes)), of),
            _ => return None,
        })
    }

    pub(crate) fn into_owned(self) -> Scalar<'static> {
        match self {
            Scalar::Integer(number) => Scalar::Integer(number),
            Scalar::Float(bits) => Scalar::Float(bits),
            Scalar::Bytes(bytes) => Scalar::Bytes(bytes.into_owned().into()),
        }
    }

    pub(crate) fn to_avro(&self, of: Primitive) -> Value<'_> {
        match (self, of) {
            (Scalar::Integer(number), Primitive::Boolean) => Value::Bool(*number != 0),
            (Scalar::Integer(number), Primitive::Decimal { precision, .. }) => {
                Value::Bytes(number.to_be_bytes()[16 - decimal_bytes(precision)..].to_vec().into())
            }
            (Scalar::Integer(number), _) => Value::Int(*number as i64),
            (Scalar::Float(bits), Primitive::Float) => Value::Float(float(*bits) as f32),
            (Scalar::Float(bits), _) => Value::Double(float(*bits)),
            (Scalar::Bytes(bytes), Primitive::String) => Value::Text(String::from_utf8_lossy(bytes)),
            (Scalar::Bytes(bytes), _) => Value::Bytes(Cow::Borrowed(bytes)),
        }
    }

    /// Returns the bytes of a bound, as in appendix D of Iceberg's specification.
    pub(crate) fn serialized(&self, of: Primitive) -> Vec<u8> {
        match (self, of) {
            (Scalar::Integer(number), Primitive::Boolean) => vec![*number as u8],
            (Scalar::Integer(number), Primitive::Int | Primitive::Date) => (*number as i32).to_le_bytes().into(),
            (Scalar::Integer(number), Primitive::Decimal { .. }) => number.to_be_bytes()[16 - width(*number)..].into(),
            (Scalar::Integer(number), _) => (*number as i64).to_le_bytes().into(),
            (Scalar::Float(bits), Primitive::Float) => (float(*bits) as f32).to_le_bytes().into(),
            (Scalar::Float(bits), _) => float(*bits).to_le_bytes().into(),
            (Scalar::Bytes(bytes), _) => bytes.to_vec(),
        }
    }
}

impl<'a> Extent<'a> {
    pub(crate) fn add(&mut self, value: Scalar<'a>) {
        self.count += 1;
        match &mut self.bounds {
            _ if matches!(value, Scalar::Float(bits) if float(bits).is_nan()) => self.nans += 1,
            None => self.bounds = Some([value.clone(), value]),
            Some([lowest, _]) if value < *lowest => *lowest = value,
            Some([_, highest]) if value > *highest => *highest = value,
            Some(_) => {}
        }
    }
}

/// Returns the fewest bytes that hold a number and its sign.
pub(crate) fn width(number: i128) -> usize {
    (128 - (number ^ (number >> 127)).leading_zeros() as usize) / 8 + 1
}

/// Converts between the bits of a double and an integer that has the same order, with -0 before 0.
fn ordered(bits: i64) -> i64 {
    if bits < 0 { bits ^ i64::MAX } else { bits }
}

fn float(bits: i64) -> f64 {
    f64::from_bits(ordered(bits).cast_unsigned())
}
