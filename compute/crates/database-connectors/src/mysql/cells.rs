//! Decodes row images. The table map gives the storage of each column, and the definition gives its meaning.
//!
//! The driver's decoder is not used: it misreads negative `MEDIUMINT` and `TIME(1)` values and the year 0000, and takes
//! time in the square of the number of columns.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt::Write;
use std::net::{Ipv4Addr, Ipv6Addr};

use connector::values::{Civil, Fields, Times, Type, Value, hex};
use mysql_common::binlog::jsonb;
use mysql_common::constants::ColumnType;
use mysql_common::io::ParseBuf;

use super::charsets::{Charset, Charsets};
use super::definition::{Definition, Kind};
use super::event::{is_set, packed};
use crate::reader::{Malformed, Reader};

/// The nesting that MySQL allows.
const MAX_JSON_DEPTH: usize = 100;

/// How one column is stored.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Storage {
    Integer {
        bytes: usize,
    },
    Float,
    Double,
    Decimal {
        precision: usize,
        scale: usize,
    },
    Bit {
        bits: usize,
    },
    Year,
    Date,
    Time {
        digits: u8,
    },
    DateTime {
        digits: u8,
    },
    Timestamp {
        digits: u8,
    },
    /// The formats of tables that were made before MySQL 5.6.
    OldTime,
    OldDateTime,
    OldTimestamp,
    /// The log leaves out the padding of a column with a `width`.
    Bytes {
        length_bytes: usize,
        width: usize,
    },
    Json {
        length_bytes: usize,
    },
    Enum {
        bytes: usize,
    },
    Set {
        bytes: usize,
    },
}

/// Decodes the rows of one table.
#[derive(Debug)]
pub(super) struct Decoder {
    storage: Vec<Storage>,
    /// The hidden columns at the end have no entry, and only text has a character set.
    columns: Vec<(Kind, Option<Charset>)>,
}

/// Parses the types and their parameters in a table map.
pub(super) fn storage(columns: &[u8]) -> Result<Vec<Storage>, Malformed> {
    let mut body = Reader(columns);
    let types = packed(&mut body).and_then(|count| body.take(count))?;
    let mut meta = Reader(packed(&mut body).and_then(|count| body.take(count))?);
    let length_bytes = |max_length: usize| if max_length < 256 { 1 } else { 2 };
    let column = |code: &u8| {
        let mut at_most = |limit: u8| meta.byte().and_then(|n| (n <= limit).then_some(n).ok_or(BAD_PARAMETER));
        Ok(match code {
            1 => Storage::Integer { bytes: 1 },
            2 => Storage::Integer { bytes: 2 },
            9 => Storage::Integer { bytes: 3 },
            3 => Storage::Integer { bytes: 4 },
            8 => Storage::Integer { bytes: 8 },
            4 => at_most(8).map(|_| Storage::Float)?,
            5 => at_most(8).map(|_| Storage::Double)?,
            7 => Storage::OldTimestamp,
            10 | 14 => Storage::Date,
            11 => Storage::OldTime,
            12 => Storage::OldDateTime,
            13 => Storage::Year,
            15 | 253 => Storage::Bytes { length_bytes: length_bytes(meta.little_endian(2)? as usize), width: 0 },
            16 => Storage::Bit { bits: usize::from(at_most(7)? + at_most(8)? * 8) },
            17 => Storage::Timestamp { digits: at_most(6)? },
            18 => Storage::DateTime { digits: at_most(6)? },
            19 => Storage::Time { digits: at_most(6)? },
            245 => Storage::Json { length_bytes: at_most(4)?.into() },
            246 => {
                let precision = at_most(81)?;
                Storage::Decimal { precision: precision.into(), scale: at_most(precision)?.into() }
            }
            242 | 249..=252 | 255 => Storage::Bytes { length_bytes: at_most(4)?.into(), width: 0 },
            254 => match at_most(255)? {
                247 => Storage::Enum { bytes: at_most(2)?.into() },
                248 => Storage::Set { bytes: at_most(8)?.into() },
                // Two more bits of the width are inverted in the byte for the type.
                real => {
                    let width = usize::from(real & 0x30 ^ 0x30) << 4 | usize::from(at_most(255)?);
                    Storage::Bytes { length_bytes: length_bytes(width), width }
                }
            },
            140 | 141 => return Err(Malformed("compressed columns are not supported")),
            _ => return Err(Malformed("a column has an unknown type")),
        })
    };
    types.iter().map(column).collect()
}

const BAD_PARAMETER: Malformed = Malformed("a column's type has an impossible parameter");

/// Whether rows that are stored like this can be those of `definition`.
pub(super) fn fits(storage: &[Storage], definition: &Definition) -> bool {
    use Storage as S;
    let fits = |(storage, kind): (&Storage, &Kind)| match kind {
        Kind::Signed | Kind::Unsigned => matches!(storage, S::Integer { .. }),
        Kind::Float => matches!(storage, S::Float | S::Double),
        Kind::Decimal => matches!(storage, S::Decimal { .. }),
        Kind::Bit => matches!(storage, S::Bit { .. }),
        Kind::Temporal => {
            matches!(storage, S::Year | S::Date | S::Time { .. } | S::DateTime { .. } | S::Timestamp { .. })
                || matches!(storage, S::OldTime | S::OldDateTime | S::OldTimestamp)
        }
        Kind::Text(_) => matches!(storage, S::Bytes { .. } | S::Json { .. }),
        Kind::Geometry | Kind::Uuid | Kind::Inet4 | Kind::Inet6 => matches!(storage, S::Bytes { .. }),
        Kind::Enum(_) => matches!(storage, S::Enum { .. }),
        Kind::Set(_) => matches!(storage, S::Set { .. }),
    };
    storage.split_at_checked(definition.columns.len()).is_some_and(|(visible, hidden)| {
        visible.iter().zip(definition.columns.iter().map(|column| &column.kind)).all(fits)
            && hidden == vec![S::Integer { bytes: 8 }; definition.hidden]
            && !visible.is_empty()
    })
}

impl Storage {
    pub(super) fn type_of(self, kind: &Kind) -> Type {
        match (self, kind) {
            (Storage::Integer { bytes: 8 }, Kind::Unsigned) => Type::Unsigned,
            (Storage::Integer { bytes }, _) => {
                Type::Int((8 * bytes as u8 + u8::from(*kind == Kind::Unsigned)).next_power_of_two())
            }
            (Storage::Year, _) => Type::Int(16),
            (Storage::Float, _) => Type::Float,
            (Storage::Double, _) => Type::Double,
            (Storage::Decimal { precision, scale }, _) => Type::Decimal(Some((precision as u16, scale as u16))),
            (Storage::Bit { bits }, _) => Type::Bits(Some(bits as u32)),
            (Storage::Date, _) => Type::Date,
            (Storage::Time { digits }, _) => Type::Duration(digits),
            (Storage::DateTime { digits }, _) => Type::DateTime(digits),
            (Storage::Timestamp { digits }, _) => Type::Instant(digits),
            (Storage::OldTime, _) => Type::Duration(0),
            (Storage::OldDateTime, _) => Type::DateTime(0),
            (Storage::OldTimestamp, _) => Type::Instant(0),
            (Storage::Json { .. }, _) => Type::Json,
            (_, Kind::Set(_)) => Type::Set,
            (_, Kind::Geometry) => Type::Geometry,
            (_, Kind::Uuid) => Type::Uuid,
            (_, Kind::Text(charset)) if charset == "binary" => Type::Bytes,
            (Storage::Bytes { .. } | Storage::Enum { .. } | Storage::Set { .. }, _) => Type::Text,
        }
    }
}

impl Decoder {
    /// `storage` must [fit](fits) the definition.
    pub(super) fn new(storage: Vec<Storage>, definition: &Definition, charsets: &Charsets) -> Result<Decoder, String> {
        let column = |column: &super::definition::Column| match &column.kind {
            Kind::Text(name) => match charsets.get(name) {
                Some(Charset::Binary) => Ok((column.kind.clone(), None)),
                charset @ Some(_) => Ok((column.kind.clone(), charset)),
                None => Err(format!("the character set {name} of the column `{}` is not supported", column.name)),
            },
            other => Ok((other.clone(), None)),
        };
        Ok(Decoder { storage, columns: definition.columns.iter().map(column).collect::<Result<_, _>>()? })
    }

    pub(super) fn types(&self) -> impl Iterator<Item = Type> {
        self.storage.iter().zip(&self.columns).map(|(storage, (kind, _))| storage.type_of(kind))
    }

    /// Reads one image that has all columns.
    pub(super) fn row<'a>(&'a self, images: &mut Reader<'a>) -> Result<Vec<Value<'a>>, Malformed> {
        let nulls = images.take(self.storage.len().div_ceil(8))?;
        let mut row = Vec::with_capacity(self.storage.len());
        for (index, storage) in self.storage.iter().enumerate() {
            let column = self.columns.get(index);
            let (kind, charset) = column.map_or((&Kind::Signed, None), |(kind, charset)| (kind, charset.as_ref()));
            row.push(if is_set(nulls, index) { Value::Null } else { value(images, *storage, kind, charset)? });
        }
        row.truncate(self.columns.len());
        Ok(row)
    }
}

fn value<'a>(
    data: &mut Reader<'a>,
    storage: Storage,
    kind: &'a Kind,
    charset: Option<&Charset>,
) -> Result<Value<'a>, Malformed> {
    Ok(match storage {
        Storage::Integer { bytes } => match (data.little_endian(bytes)?, kind) {
            (number, Kind::Unsigned) if bytes == 8 => Value::unsigned(number),
            (number, Kind::Unsigned) => Value::Int(number as i64),
            (number, _) => Value::Int((number << (64 - 8 * bytes)) as i64 >> (64 - 8 * bytes)),
        },
        Storage::Float => Value::Float(f32::from_bits(data.little_endian(4)? as u32)),
        Storage::Double => Value::Double(f64::from_bits(data.little_endian(8)?)),
        Storage::Decimal { precision, scale } => Value::Decimal(decimal(data, precision, scale)?.into()),
        Storage::Bit { bits } => Value::Bits(hex::encode_bits(data.take(bits.div_ceil(8))?, bits).into()),
        Storage::Year => Value::Int(data.byte().map(|year| if year == 0 { 0 } else { 1900 + i64::from(year) })?),
        Storage::Date => {
            let date = data.little_endian(3)? as u32;
            Value::Date(Civil { year: (date >> 9) as i32, month: date >> 5 & 15, day: date & 31, nanos: 0 })
        }
        Storage::Time { digits } => {
            // The seconds and their fraction are one number with a bias.
            let fraction_bits = 8 * usize::from(digits.div_ceil(2));
            let signed = data.big_endian(3 + fraction_bits / 8)? as i64 - (0x80_0000 << fraction_bits);
            let (clock, fraction) =
                (signed.unsigned_abs() >> fraction_bits, signed.unsigned_abs() % (1 << fraction_bits));
            Value::Time { nanos: signed.signum() * packed_clock(clock, fraction * fraction_unit(digits)), digits }
        }
        Storage::DateTime { digits } => {
            let number = data.big_endian(5)? & 0x7f_ffff_ffff;
            let (months, day) = ((number >> 22) as u32, (number >> 17 & 31) as u32);
            let nanos = packed_clock(number & 0x1_ffff, fraction(data, digits)?);
            Value::DateTime { at: Civil { year: (months / 13) as i32, month: months % 13, day, nanos }, digits }
        }
        Storage::Timestamp { digits } => instant(data.big_endian(4)?, fraction(data, digits)?, digits),
        Storage::OldTimestamp => instant(data.little_endian(4)?, 0, 0),
        Storage::OldTime => {
            let signed = (data.little_endian(3)? << 40) as i64 >> 40;
            Value::Time { nanos: signed.signum() * decimal_clock(signed.unsigned_abs()), digits: 0 }
        }
        Storage::OldDateTime => {
            let number = data.little_endian(8)?;
            let (date, nanos) = ((number / 1_000_000) as u32, decimal_clock(number % 1_000_000));
            let at = Civil { year: (date / 10_000) as i32, month: date / 100 % 100, day: date % 100, nanos };
            Value::DateTime { at, digits: 0 }
        }
        Storage::Bytes { length_bytes, width } => {
            let length = data.little_endian(length_bytes)? as usize;
            string(data.take(length)?, width, kind, charset)?
        }
        Storage::Json { length_bytes } => {
            let length = data.little_endian(length_bytes)? as usize;
            Value::Json(json(data.take(length)?)?.into())
        }
        Storage::Enum { bytes } => match (data.little_endian(bytes)? as usize, kind) {
            (0, _) => Value::Text("".into()),
            (number, Kind::Enum(members)) if number <= members.len() => {
                Value::Text(members[number - 1].as_str().into())
            }
            _ => return Err(Malformed("an ENUM has a value that its definition lacks")),
        },
        Storage::Set { bytes } => {
            let (bits, members) = (data.take(bytes)?, if let Kind::Set(members) = kind { &members[..] } else { &[] });
            let chosen = members.iter().enumerate().filter(|(bit, _)| is_set(bits, *bit));
            Value::Text(chosen.map(|(_, member)| member.as_str()).collect::<Vec<_>>().join(",").into())
        }
    })
}

fn string<'a>(bytes: &'a [u8], width: usize, kind: &Kind, charset: Option<&Charset>) -> Result<Value<'a>, Malformed> {
    let padded = |width: usize| match width.saturating_sub(bytes.len()) {
        0 => Cow::Borrowed(bytes),
        missing => Cow::Owned([bytes, &vec![0; missing]].concat()),
    };
    Ok(match (kind, charset) {
        (Kind::Geometry, _) => geometry(bytes)?,
        (Kind::Uuid, _) => Value::Text(hex::uuid(&padded(16)).into()),
        (Kind::Inet4, _) => Value::Text(Ipv4Addr::from(Reader(&padded(4)).big_endian(4)? as u32).to_string().into()),
        (Kind::Inet6, _) => {
            let octets = <[u8; 16]>::try_from(&*padded(16)).map_err(|_| Malformed("an INET6 is too long"))?;
            Value::Text(inet6_text(octets.into()).into())
        }
        (_, None) => Value::Bytes(padded(width)),
        (_, Some(charset)) => Value::Text(charset.decode(bytes)),
    })
}

/// Unlike Rust, MariaDB also shortens a single group of zeros, and writes `::1.2.3.4`.
fn inet6_text(address: Ipv6Addr) -> String {
    let (text, groups) = (address.to_string(), address.segments());
    let join = |groups: &[u16]| groups.iter().map(|group| format!("{group:x}")).collect::<Vec<_>>().join(":");
    match (groups, groups.iter().position(|group| *group == 0)) {
        ([0, 0, 0, 0, 0, 0, 1..=u16::MAX, _], _) => format!("::{}", Ipv4Addr::from(address.to_bits() as u32)),
        (_, Some(at)) if !text.contains("::") => format!("{}::{}", join(&groups[..at]), join(&groups[at + 1..])),
        _ => text,
    }
}

pub(super) fn geometry(bytes: &[u8]) -> Result<Value<'_>, Malformed> {
    let mut bytes = Reader(bytes);
    Ok(Value::Geometry { srid: bytes.little_endian(bytes.0.len().min(4))? as u32, wkb: bytes.0.into() })
}

/// Turns MySQL's binary JSON into text.
fn json(bytes: &[u8]) -> Result<String, Malformed> {
    // A column that was added to existing rows as NOT NULL has no bytes.
    if bytes.is_empty() {
        return Ok("null".into());
    }
    let tree =
        ParseBuf(bytes).parse::<jsonb::Value<'_>>(()).ok().and_then(|root| json_value(root, 0, &mut bytes.len()));
    tree.map(|tree| tree.to_json(Times::Text)).ok_or(Malformed("a JSON value is corrupt"))
}

/// The driver's own conversion makes a string of a decimal. `left` limits the values, whose bytes could overlap.
fn json_value(value: jsonb::Value<'_>, depth: usize, left: &mut usize) -> Option<Value<'static>> {
    *left = left.checked_sub(1).filter(|_| depth <= MAX_JSON_DEPTH)?;
    let mut nested = |value: jsonb::Value<'_>| json_value(value, depth + 1, left);
    let mut member = |(key, value): (jsonb::ObjectKey<'_>, jsonb::Value<'_>)| {
        Some((Cow::Owned(key.value().into_owned()), nested(value)?))
    };
    let object = |members: BTreeMap<_, _>| Value::Record(Fields(members.into_iter().collect()));
    match value {
        jsonb::Value::SmallObject(all) => all.iter().map(|one| member(one.ok()?)).collect::<Option<_>>().map(object),
        jsonb::Value::LargeObject(all) => all.iter().map(|one| member(one.ok()?)).collect::<Option<_>>().map(object),
        jsonb::Value::SmallArray(all) => {
            all.iter().map(|one| nested(one.ok()?)).collect::<Option<_>>().map(Value::Array)
        }
        jsonb::Value::LargeArray(all) => {
            all.iter().map(|one| nested(one.ok()?)).collect::<Option<_>>().map(Value::Array)
        }
        jsonb::Value::Opaque(opaque) if opaque.value_type() == ColumnType::MYSQL_TYPE_NEWDECIMAL => {
            let ([precision, scale], digits) =
                opaque.data_raw().split_first_chunk().filter(|([precision, scale], _)| scale <= precision)?;
            Some(Value::Decimal(
                decimal(&mut Reader(digits), usize::from(*precision), usize::from(*scale)).ok()?.into(),
            ))
        }
        scalar => Some(Value::Json(serde_json::Value::from(scalar.parse().ok()?).to_string().into())),
    }
}

/// Each group of nine digits takes four bytes, and a shorter one at either end takes fewer. The first bit is inverted,
/// and in a negative number all are.
fn decimal(data: &mut Reader<'_>, precision: usize, scale: usize) -> Result<String, Malformed> {
    const BYTES: [usize; 10] = [0, 1, 1, 2, 2, 3, 3, 4, 4, 4];
    let is_negative = data.0.first().is_some_and(|first| *first < 0x80);
    let (mut text, mut sign) = (String::from(if is_negative { "-0" } else { "0" }), 0x80);
    let mut group = |text: &mut String, digits: usize| {
        if digits > 0 {
            let flip = |byte: &u8| u32::from(byte ^ std::mem::take(&mut sign) ^ if is_negative { 0xff } else { 0 });
            let number = data.take(BYTES[digits])?.iter().map(flip).fold(0, |number, byte| number << 8 | byte);
            let _ = write!(text, "{number:0digits$}");
        }
        Ok::<(), Malformed>(())
    };
    let whole = precision - scale;
    group(&mut text, whole % 9)?;
    (0..whole / 9).try_for_each(|_| group(&mut text, 9))?;
    text.extend((scale > 0).then_some('.'));
    (0..scale / 9).try_for_each(|_| group(&mut text, 9))?;
    group(&mut text, scale % 9)?;
    Ok(text)
}

/// A fraction has one byte for two digits.
fn fraction_unit(digits: u8) -> u64 {
    100_u64.pow(3 - u32::from(digits.div_ceil(2)))
}

fn fraction(data: &mut Reader<'_>, digits: u8) -> Result<u64, Malformed> {
    Ok(data.big_endian(digits.div_ceil(2).into())? * fraction_unit(digits))
}

pub(super) fn clock_nanos(hours: u64, minutes: u64, seconds: u64, micros: u64) -> i64 {
    (((hours * 60 + minutes) * 60 + seconds) * 1_000_000 + micros).wrapping_mul(1000) as i64
}

/// Minutes and seconds have six bits each.
fn packed_clock(clock: u64, micros: u64) -> i64 {
    clock_nanos(clock >> 12, clock >> 6 & 63, clock & 63, micros)
}

/// The decimal digits are `HHMMSS`.
fn decimal_clock(clock: u64) -> i64 {
    clock_nanos(clock / 10_000, clock / 100 % 100, clock % 100, 0)
}

/// The timestamp 0 is `0000-00-00 00:00:00`.
fn instant(seconds: u64, micros: u64, digits: u8) -> Value<'static> {
    let at = Civil::from_epoch_nanos(clock_nanos(0, 0, seconds, micros).into()).filter(|_| seconds + micros > 0);
    Value::Instant { at: at.unwrap_or_default(), digits }
}
