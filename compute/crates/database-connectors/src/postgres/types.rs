//! Parses the text in which PostgreSQL writes values, under the session's options.

use std::borrow::Cow;

use connector::values::{Type, Value, hex};
use serde::{Deserialize, Serialize};

use crate::reader::Malformed;

/// The most dimensions that PostgreSQL allows.
const MAX_DIMENSIONS: usize = 6;

/// The built-in types that say more than their [`Type`], so that a sink creates its column with them.
pub(crate) const NATIVE: &[&str] = &[
    "bpchar",
    "jsonb",
    "jsonpath",
    "money",
    "oid",
    "xml",
    "inet",
    "cidr",
    "macaddr",
    "macaddr8",
    "point",
    "line",
    "lseg",
    "box",
    "_box",
    "path",
    "polygon",
    "circle",
    "tsvector",
    "tsquery",
    "pg_lsn",
    "int4range",
    "int8range",
    "numrange",
    "tsrange",
    "tstzrange",
    "daterange",
    "int4multirange",
    "int8multirange",
    "nummultirange",
    "tsmultirange",
    "tstzmultirange",
    "datemultirange",
];

/// The id and the modifier of a column's type.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Declared(pub u32, pub i32);

impl Declared {
    /// The limits of `varchar` and `numeric` do not count, because a copy widens those without a snapshot.
    pub(super) fn differs_from(self, other: Declared) -> bool {
        !matches!((self.0, other.0), (25 | 1043, 25 | 1043) | (1700, 1700)) && self != other
    }
}

/// Returns `None` for a type that may be a domain or an array. Every other type is published as its text.
pub(super) fn built_in(type_id: u32, modifier: i32) -> Option<Type> {
    let digits = u8::try_from(modifier).unwrap_or(6);
    Some(match type_id {
        16 => Type::Bool,
        17 => Type::Bytes,
        20 | 26 => Type::Int(64),
        21 => Type::Int(16),
        23 => Type::Int(32),
        25 | 1042 | 1043 => Type::Text,
        114 | 3802 => Type::Json,
        700 => Type::Float,
        701 => Type::Double,
        790 => Type::Decimal(Some((19, 2))),
        1082 => Type::Date,
        1083 => Type::Time(digits),
        1114 => Type::DateTime(digits),
        1184 => Type::Instant(digits),
        1186 => Type::Interval,
        1266 => Type::ZonedTime,
        1560 => Type::Bits(modifier.try_into().ok()),
        1562 => Type::Bits(None),
        // The scale has 11 bits. A negative one is treated as none.
        1700 => {
            let size = (modifier >= 4).then(|| (((modifier - 4) >> 16) as u16, (modifier - 4) as u16 & 0x7ff));
            Type::Decimal(size.filter(|(_, scale)| *scale < 0x400))
        }
        2950 => Type::Uuid,
        _ => return None,
    })
}

pub(super) fn parse<'a>(of: &Type, text: &'a str) -> Result<Value<'a>, Malformed> {
    let value = match of {
        Type::Array(element) => text.find('{').and_then(|start| {
            // Bounds that do not start at 1 come first, as in `[0:1]={a,b}`.
            let items = array(&mut &text[start..], element, MAX_DIMENSIONS)?;
            Some(if start == 0 { items } else { Value::BoundedArray(Box::new((text.into(), items))) })
        }),
        _ => scalar(of, text.into()),
    };
    value.ok_or(Malformed("a value does not have the format of its type"))
}

fn scalar<'a>(of: &Type, text: Cow<'a, str>) -> Option<Value<'a>> {
    Some(match of {
        Type::Bool => Value::Bool(text == "t"),
        Type::Decimal(_) if text.contains('$') => Value::Decimal(text.replace(['$', ','], "").into()),
        Type::Decimal(_) => Value::Decimal(text),
        Type::Json => Value::Json(text),
        Type::Bytes => Value::Bytes(hex::decode(text.strip_prefix("\\x")?)?.into()),
        _ => of.parse(text)?,
    })
}

/// Parses the array at the start of `rest`, and moves past it.
fn array<'a>(rest: &mut &'a str, element: &Type, dimensions: usize) -> Option<Value<'a>> {
    *rest = rest.strip_prefix('{')?;
    let mut items = Vec::new();
    while !rest.starts_with('}') {
        let text: &'a str = rest;
        items.push(if text.starts_with('{') {
            array(rest, element, dimensions.checked_sub(1).filter(|left| *left > 0)?)?
        } else if let Some(quoted) = text.strip_prefix('"') {
            let (mut unescaped, mut characters) = (String::new(), quoted.chars());
            loop {
                match characters.next()? {
                    '"' => break,
                    '\\' => unescaped.push(characters.next()?),
                    other => unescaped.push(other),
                }
            }
            *rest = characters.as_str();
            scalar(element, unescaped.into())?
        } else {
            let item;
            (item, *rest) = text.split_at(text.find([',', '}'])?);
            if item == "NULL" { Value::Null } else { scalar(element, item.into())? }
        });
        *rest = rest.strip_prefix(',').unwrap_or(rest);
    }
    *rest = &rest[1..];
    Some(Value::Array(items))
}

#[cfg(test)]
mod tests {
    use connector::values::Civil;

    use super::*;
    use crate::testing::mutate;

    #[test]
    fn texts_become_values() {
        let text = |text: &'static str| Value::Text(text.into());
        let array = |element| Type::Array(Box::new(element));
        let at = Civil { year: -43, month: 3, day: 15, nanos: 3_723_500_000_000 };
        let nested = vec![Value::Array(vec![Value::Int(1)]), Value::Array(vec![Value::Null])];
        let cases = [
            (Type::Bytes, "\\x00ff", Value::Bytes(vec![0, 255].into())),
            (Type::Bits(None), "01", Value::Bits("01".into())),
            (Type::Decimal(None), "-$1,234.50", Value::Decimal("-1234.50".into())),
            (Type::Double, "-Infinity", Value::Double(f64::NEG_INFINITY)),
            (Type::Instant(6), "0044-03-15 01:02:03.5+00 BC", Value::Instant { at, digits: 6 }),
            (Type::Date, "-infinity", Value::Infinity { is_negative: true }),
            (
                array(Type::Int(32)),
                "[0:1][1:1]={{1},{NULL}}",
                Value::BoundedArray(Box::new(("[0:1][1:1]={{1},{NULL}}".into(), Value::Array(nested)))),
            ),
            (array(Type::Int(32)), "{}", Value::Array(vec![])),
            (array(Type::Text), r#"{é,"NULL","\"\\,}"}"#, Value::Array(vec![text("é"), text("NULL"), text("\"\\,}")])),
        ];
        for (kind, text, value) in cases {
            assert_eq!(parse(&kind, text), Ok(value), "{text}");
            mutate(text.as_bytes(), |bytes| drop(parse(&kind, &String::from_utf8_lossy(bytes))));
        }
        assert!(parse(&array(Type::Int(32)), &"{".repeat(100_000)).is_err());
    }
}
