//! Reads change events with their types.
//!
//! The payloads are Debezium's and Maxwell's, whose JSON does not tell what a number or a string means. Properties
//! of the message add what they lack. `docs/formats.md` lists them.
//!
//! | Property | JSON |
//! |---|---|
//! | [`TYPES`] | A [`Table`]. Each column is `[name, type]` or `[name, type, native type]`. |
//! | [`EXACT`] | An object with the columns whose value the payload cannot hold, each as `[fingerprint, value]`. The value is text or an array of texts, `true` if it is unchanged, and `false` if it is too large. |
//! | [`ENCODED`] | No JSON, but an item for each column, with commas between: the fingerprint of a value that [needs its type](Encoding::needs_type), or nothing. |
//! | [`AMBIGUOUS`] | No JSON, but the fingerprints of the values that [would be misread](Encoding::is_misread), with commas between. |
//!
//! A function passes the properties on, whatever it does to the payload. So an exact value counts only while the
//! payload's value has the fingerprint.

mod unwrapped;

use std::borrow::Cow;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};

pub use self::unwrapped::refuse_ambiguous;
use crate::time::parse_time;
use crate::{BadRecord, Column, Fields, Times, Type, Value, decimal, hex, json};

pub const TYPES: &str = "hulse.types";
pub const EXACT: &str = "hulse.exact";
/// Like [`EXACT`], for the former row of an update.
pub const EXACT_BEFORE: &str = "hulse.exact.before";
pub const ENCODED: &str = "hulse.encoded";
/// The runtimes of functions pass this property on even if they pass on no other.
pub const AMBIGUOUS: &str = "hulse.ambiguous";

/// A decimal with more zeros after its point needs an exact value, so that a few bytes cannot expand to a long text.
pub const MAX_ZEROS: usize = 100;

const VERSION: u32 = 1;
/// The limit on the values in [`EXACT`]. Unlike a payload, a property cannot be split into chunks.
const MAX_EXACT_BYTES: usize = 256 << 10;
/// No database has more columns. This bounds the work of matching them by name.
const MAX_COLUMNS: usize = 4096;

/// A captured table, as it was at the time of a change.
#[derive(Debug, PartialEq)]
pub struct Table {
    /// MySQL's database or PostgreSQL's schema.
    pub schema: String,
    pub name: String,
    pub key: Vec<String>,
    pub columns: Vec<Column>,
    pub encoding: Encoding,
}

/// How the payload has its values. In Debezium's, a time that is a number counts units of its type's last digit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Encoding {
    Debezium { text_decimals: bool, hex_bytes: bool },
    Maxwell,
}

#[derive(Debug)]
pub struct Change<'a> {
    pub table: &'a Table,
    pub operation: Operation,
    /// The row after the change. For a delete it is the former row, in which all but the key may be null.
    pub row: Fields<'a>,
    before: Option<&'a str>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    /// Also a row of a snapshot. The target may have the row already.
    Insert,
    /// The key stays the same.
    Update,
    Delete,
    Truncate,
    /// The null value that follows a delete. It changes nothing.
    Tombstone,
}

/// Collects the property [`EXACT`].
#[derive(Default)]
pub struct ExactValues<'a> {
    entries: Fields<'a>,
    bytes: usize,
}

/// The property [`TYPES`].
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct StoredTable {
    version: u32,
    envelope: String,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    text_decimals: bool,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    hex_bytes: bool,
    schema: String,
    table: String,
    key: Vec<String>,
    columns: Vec<Vec<String>>,
}

impl Table {
    /// Reads the property [`TYPES`].
    ///
    /// # Errors
    /// It is invalid, or of another version.
    pub fn parse(property: &str) -> Result<Table, BadRecord> {
        let invalid =
            || BadRecord(format!("the property {TYPES} is invalid, or a newer version of Hulse has written it"));
        let StoredTable { version, envelope, text_decimals, hex_bytes, schema, table, key, columns } =
            serde_json::from_str(property).map_err(|_| invalid())?;
        let encoding = match (version, envelope.as_str(), columns.len().max(key.len())) {
            (VERSION, "debezium", ..=MAX_COLUMNS) => Encoding::Debezium { text_decimals, hex_bytes },
            (VERSION, "maxwell", ..=MAX_COLUMNS) => Encoding::Maxwell,
            _ => return Err(invalid()),
        };
        let column = |parts: Vec<String>| {
            let mut parts = parts.into_iter();
            Some(Column { name: parts.next()?, of: Type::named(&parts.next()?)?, native: parts.next() })
        };
        let columns = columns.into_iter().map(column).collect::<Option<_>>().ok_or_else(invalid)?;
        Ok(Table { schema, name: table, key, columns, encoding })
    }

    pub fn into_property(self) -> String {
        let Table { schema, name: table, key, columns, encoding } = self;
        let (envelope, text_decimals, hex_bytes) = match encoding {
            Encoding::Debezium { text_decimals, hex_bytes } => ("debezium".into(), text_decimals, hex_bytes),
            Encoding::Maxwell => ("maxwell".into(), false, false),
        };
        let parts = |column: Column| [column.name, column.of.to_string()].into_iter().chain(column.native).collect();
        let columns = columns.into_iter().map(parts).collect();
        let stored = StoredTable { version: VERSION, envelope, text_decimals, hex_bytes, schema, table, key, columns };
        serde_json::to_string(&stored).expect("it has only strings and numbers")
    }

    /// Returns the names of the members that the envelope may have.
    pub fn envelope_fields(&self) -> &'static [&'static str] {
        match self.encoding {
            Encoding::Debezium { .. } => &["before", "after", "source", "op", "ts_ms", "transaction"],
            Encoding::Maxwell => &["database", "table", "type", "ts", "xid", "commit", "xoffset", "data", "old"],
        }
    }

    pub fn tombstone(&self) -> Change<'_> {
        Change { table: self, operation: Operation::Tombstone, row: Fields::default(), before: None }
    }

    /// Returns whether an event may have placeholders for types, which must not decide those of any column. The binlog
    /// has no types for a truncation, so its source declares every column as text.
    pub fn lacks_types(&self, payload: &[u8]) -> bool {
        self.columns.iter().all(|column| column.of == Type::Text)
            && matches!(self.change(payload, None), Ok(Some(Change { operation: Operation::Truncate, .. })))
    }

    /// Decodes a payload with its property [`EXACT`]. Returns `None` if a function has replaced the envelope.
    ///
    /// # Errors
    /// A value is not of its column's type, or the event does not have it exactly.
    pub fn change<'a>(&'a self, payload: &'a [u8], exact: Option<&'a str>) -> Result<Option<Change<'a>>, BadRecord> {
        let Ok(members) = json::members(payload) else { return Ok(None) };
        let member = |name: &str| members.iter().find(|(other, _)| other == name).map(|(_, text)| *text);
        let object = |name: &str| member(name).filter(|text| text.starts_with('{'));
        let [origin, kind, new, deleted, old] = match self.encoding {
            Encoding::Debezium { .. } => ["source", "op", "after", "before", "before"],
            Encoding::Maxwell => ["table", "type", "data", "data", "old"],
        };
        let (operation, row, before) = match member(origin).and(member(kind)).unwrap_or_default().trim_matches('"') {
            "r" | "c" | "insert" | "bootstrap-insert" => (Operation::Insert, object(new), None),
            "u" | "update" => (Operation::Update, object(new), object(old)),
            "d" | "delete" => (Operation::Delete, object(deleted), None),
            "t" => (Operation::Truncate, member(new).and(Some("{}")), None),
            _ => return Ok(None),
        };
        let Some(row) = row else { return Ok(None) };
        Ok(Some(Change { table: self, operation, row: self.row(row, exact)?, before }))
    }

    fn row<'a>(&self, text: &'a str, exact: Option<&'a str>) -> Result<Fields<'a>, BadRecord> {
        let (members, exact) = (json::members(text.as_bytes())?, exact_values(exact)?);
        if members.len() > MAX_COLUMNS {
            return Err("the change event has too many columns".into());
        }
        let mut row = Fields(Vec::with_capacity(members.len()));
        for (place, (name, text)) in members.into_iter().enumerate() {
            let column = self.columns.get(place).into_iter().chain(&self.columns).find(|column| column.name == name);
            let exact = exact.iter().find(|one| one.name == name && one.fingerprint == fingerprint(text.as_bytes()));
            let exact = exact.filter(|one| column.is_none_or(|column| !one.is_negated(&column.of, text)));
            let value = match (column.map(|column| &column.of), exact.map(|exact| &exact.value)) {
                (None, _) => Some(json::parse(text.as_bytes())?),
                (_, Some(Value::Bool(true))) => Some(Value::Unchanged),
                (_, Some(Value::Bool(false))) => {
                    return Err(format!("column `{name}`: the exact value is too large for a change event").into());
                }
                (Some(of), Some(exact)) => typed(exact.clone(), of, &|value, of| of.parse(into_text(value)?)),
                (Some(Type::Json), None) if self.encoding == Encoding::Maxwell && text != "null" => {
                    Type::Json.parse(text.into())
                }
                (Some(of), None) => {
                    typed(json::parse(text.as_bytes())?, of, &|value, of| self.encoding.read(value, of))
                }
            };
            let value = value.ok_or_else(|| format!("column `{name}`: the value is not of the type in {TYPES}"))?;
            row.0.push((name, value));
        }
        restore_unchanged(&mut row, exact);
        Ok(row)
    }
}

impl<'a> Change<'a> {
    /// Returns the columns of the table's key, which are none if it has no key.
    ///
    /// # Errors
    /// The row lacks one of them.
    pub fn key(&self) -> Result<Fields<'a>, BadRecord> {
        let field = |name: &'a String| match self.row.get(name) {
            None | Some(Value::Unchanged) => Err(format!("the key column `{name}` has no value").into()),
            Some(value) => Ok((name.into(), value.clone())),
        };
        self.table.key.iter().map(field).collect::<Result<_, _>>().map(Fields)
    }

    /// Returns the former row of an update with its property [`EXACT_BEFORE`]. All but the key may be null.
    ///
    /// # Errors
    /// As [`Table::change`].
    pub fn exact_before(&self, exact: Option<&'a str>) -> Result<Option<Fields<'a>>, BadRecord> {
        self.before.map(|before| self.table.row(before, exact)).transpose()
    }

    /// Returns what an update tells of the former row. Columns may be missing or null, and values inexact.
    pub fn before(&self) -> Option<Fields<'a>> {
        let read = |(name, text): (Cow<'a, str>, &'a str)| {
            let of = &self.table.columns.iter().find(|column| column.name == name)?.of;
            Some((
                name,
                typed(json::parse(text.as_bytes()).ok()?, of, &|value, of| self.table.encoding.read(value, of))?,
            ))
        };
        let members = json::members(self.before?.as_bytes()).ok()?;
        Some(Fields(members.into_iter().take(MAX_COLUMNS).filter_map(read).collect()))
    }
}

impl Encoding {
    /// Gives a value of the payload its type, which is not an array.
    fn read<'a>(self, value: Value<'a>, of: &Type) -> Option<Value<'a>> {
        let base64 = |value: &Value<'_>| STANDARD.decode(&*value.text()).ok();
        let unscaled = |value: &Value<'_>, scale: i64| {
            let bytes = base64(value).filter(|bytes| scale.unsigned_abs() <= (MAX_ZEROS + 3 * bytes.len()) as u64)?;
            of.parse(decimal::from_unscaled(&bytes, scale)?.into())
        };
        let bits = |bytes: &[u8], count: &u32| Some(Value::Bits(hex::encode_bits(bytes, *count as usize).into()));
        match (of, &value, self) {
            (Type::Bool, Value::Bool(_), _) | (Type::Int(_), Value::Int(_), _) => Some(value),
            (Type::Date | Type::Time(_) | Type::Duration(_) | Type::DateTime(_), Value::Int(count), _) => {
                of.counted(*count)
            }
            (Type::Unsigned, Value::Text(_), _) => unscaled(&value, 0),
            (Type::Decimal(Some((_, scale))), Value::Text(_), Encoding::Debezium { text_decimals: false, .. }) => {
                unscaled(&value, i64::from(*scale))
            }
            (Type::Decimal(_), Value::Record(parts), _) => {
                unscaled(parts.get("value")?, parts.get("scale")?.exact_integer()?.try_into().ok()?)
            }
            (Type::Bytes, Value::Text(digits), Encoding::Debezium { hex_bytes: true, .. }) => {
                Some(Value::Bytes(hex::decode(digits)?.into()))
            }
            (Type::Bits(Some(count)), Value::Bool(bit), _) => bits(&[u8::from(*bit)], count),
            (Type::Bits(Some(count)), Value::Text(_), Encoding::Maxwell) => bits(&base64(&value)?, count),
            (Type::Bits(Some(count)), Value::Text(_), _) => {
                bits(&base64(&value)?.into_iter().rev().collect::<Vec<_>>(), count)
            }
            (Type::Bits(Some(count)), ..) => bits(&value.exact_integer()?.to_be_bytes(), count),
            // These have lost their length and their months, so only an exact value will do.
            (Type::Bits(None), ..) | (Type::Interval, Value::Int(_), _) => None,
            (Type::Set, Value::Array(members), _) => {
                Some(Value::Text(members.iter().map(Value::text).collect::<Vec<_>>().join(",").into()))
            }
            (Type::Geometry, Value::Record(parts), _) => {
                let srid = parts.get("srid")?.exact_integer().unwrap_or(0).try_into().ok()?;
                Some(Value::Geometry { srid, wkb: base64(parts.get("wkb")?)?.into() })
            }
            _ => of.parse(into_text(value)?),
        }
    }
}

impl<'a> ExactValues<'a> {
    /// Adds the value of a column for which the payload has the JSON text `published`.
    pub fn add(&mut self, name: &'a str, published: &[u8], value: &Value<'_>) {
        fn texts(value: &Value<'_>) -> Value<'static> {
            match value {
                Value::Null => Value::Null,
                Value::Unchanged => Value::Bool(true),
                Value::Array(items) => Value::Array(items.iter().map(texts).collect()),
                _ => Value::Text(value.text().into_owned().into()),
            }
        }
        let text = Some(texts(value).to_json(Times::Text)).filter(|text| self.bytes + text.len() <= MAX_EXACT_BYTES);
        self.bytes += text.as_ref().map_or(0, String::len);
        let exact = text.map_or(Value::Bool(false), |text| Value::Json(text.into()));
        self.entries.0.push((name.into(), Value::Array(vec![Value::Int(fingerprint(published)), exact])));
    }

    pub fn into_property(self) -> Option<String> {
        (!self.entries.is_empty()).then(|| Value::Record(self.entries).to_json(Times::Text))
    }
}

/// Marks the unchanged columns of a row that a function has taken out of its envelope.
///
/// # Errors
/// `exact` is not a valid property [`EXACT`].
pub fn mark_unchanged<'a>(row: &mut Fields<'a>, exact: &'a str) -> Result<(), BadRecord> {
    exact_values(Some(exact)).map(|exact| restore_unchanged(row, exact))
}

/// Parses an interval such as `P1Y-2M3DT4H5M-6.5S`. As in Debezium, a month has 365.25 / 12 days.
pub fn interval_micros(text: &str) -> Option<i64> {
    const DAY_MICROS: i64 = 86_400_000_000;
    const MONTH_MICROS: i64 = DAY_MICROS * 1461 / 48;
    let (mut total, mut is_time) = (0_i64, false);
    for part in text.strip_prefix('P')?.split_inclusive(|character: char| character.is_ascii_uppercase()) {
        let (number, unit) = part.split_at_checked(part.len() - 1)?;
        let unit_micros = match (unit, is_time) {
            ("T", _) => {
                is_time = true;
                continue;
            }
            ("Y", false) => 12 * MONTH_MICROS,
            ("M", false) => MONTH_MICROS,
            ("D", false) => DAY_MICROS,
            ("H", true) => 3_600_000_000,
            ("M", true) => 60_000_000,
            ("S", true) => 1_000_000,
            _ => return None,
        };
        let (whole, fraction) = number.split_once('.').unwrap_or((number, "0"));
        let fraction = parse_time(&format!("0:0:0.{fraction}"))? / 1000 * if whole.starts_with('-') { -1 } else { 1 };
        total = total.saturating_add(whole.parse::<i64>().ok()?.saturating_mul(unit_micros)).saturating_add(fraction);
    }
    Some(total)
}

/// One member of [`EXACT`].
struct Exact<'a> {
    name: Cow<'a, str>,
    fingerprint: i64,
    value: Value<'a>,
}

impl Exact<'_> {
    /// Whether a function has changed the sign of an interval in `json`, which the fingerprint does not show.
    fn is_negated(&self, of: &Type, json: &str) -> bool {
        if *of.element() != Type::Interval {
            return false;
        }
        let (text, separators) = (self.value.text(), ['[', ']', '{', '}', ',', '"']);
        let numbers = json.split(separators).filter_map(|part| part.trim().parse::<f64>().ok());
        let mut pairs = text.split(separators).filter_map(interval_micros).zip(numbers.filter(|one| one.is_finite()));
        pairs.any(|(micros, number)| (micros < 0) != (number < 0.0))
    }
}

fn exact_values<'a>(property: Option<&'a str>) -> Result<Vec<Exact<'a>>, BadRecord> {
    let entry = |(name, parts): (Cow<'a, str>, Value<'a>)| {
        let Value::Array(parts) = parts else { return None };
        let [Value::Int(fingerprint), value] = <[_; 2]>::try_from(parts).ok()? else { return None };
        Some(Exact { name, fingerprint, value })
    };
    let entries = match property.map(|text| json::parse(text.as_bytes())) {
        None => Some(Vec::new()),
        Some(Ok(Value::Record(entries))) if entries.len() <= MAX_COLUMNS => entries.0.into_iter().map(entry).collect(),
        Some(_) => None,
    };
    entries.ok_or_else(|| format!("the property {EXACT} is invalid").into())
}

/// Debezium's envelope has a placeholder for an unchanged value, and Maxwell's leaves the column out.
fn restore_unchanged<'a>(row: &mut Fields<'a>, exact: Vec<Exact<'a>>) {
    for exact in exact.into_iter().filter(|exact| exact.value == Value::Bool(true)) {
        match row.0.iter_mut().take(MAX_COLUMNS).find(|(name, _)| *name == exact.name) {
            None => row.0.push((exact.name, Value::Unchanged)),
            Some((_, value)) if fingerprint(value.text().as_bytes()) == exact.fingerprint => *value = Value::Unchanged,
            Some(_) => {}
        }
    }
}

/// Only letters and digits count, so that it stays the same when a function writes the JSON anew.
fn fingerprint(json: &[u8]) -> i64 {
    hash(json.iter().filter(|byte| byte.is_ascii_alphanumeric()))
}

/// The fingerprint in [`ENCODED`]. It also tells a value from a string that contains its JSON.
pub fn encoded_fingerprint(json: &[u8]) -> i64 {
    hash(json.iter().filter(|byte| !byte.is_ascii_whitespace()))
}

fn hash<'a>(counted: impl Iterator<Item = &'a u8>) -> i64 {
    counted.fold(0_u32, |hash, byte| hash.wrapping_mul(31).wrapping_add((*byte).into())).into()
}

/// Applies `read` to a value, or to the items of an array, except for nulls.
fn typed<'a>(value: Value<'a>, of: &Type, read: &impl Fn(Value<'a>, &Type) -> Option<Value<'a>>) -> Option<Value<'a>> {
    match (value, of) {
        (Value::Null, _) => Some(Value::Null),
        (Value::Array(items), Type::Array(element)) => {
            let item =
                |item| if matches!(item, Value::Array(_)) { typed(item, of, read) } else { typed(item, element, read) };
            items.into_iter().map(item).collect::<Option<_>>().map(Value::Array)
        }
        (value, _) => read(value, of),
    }
}

fn into_text(value: Value<'_>) -> Option<Cow<'_, str>> {
    match value {
        Value::Text(text) => Some(text),
        Value::Number(digits) => Some(digits.into()),
        Value::Int(number) => Some(number.to_string().into()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fuzz;

    /// Each event has four lines: the two properties, the payload, and the row that they mean.
    const GOLDEN: &str = include_str!("../../golden/change-events-1.txt");

    #[test]
    fn events_in_their_first_format_are_read() {
        for [types, exact, payload, expected] in GOLDEN.lines().collect::<Vec<_>>().as_chunks().0 {
            let table = Table::parse(types).unwrap();
            let row = table.change(payload.as_bytes(), Some(exact)).unwrap().unwrap().row;
            assert_eq!(row.get("large"), Some(&Value::Unchanged));
            assert_eq!(Value::Record(row).text(), *expected);
            assert!(table.change(expected.as_bytes(), Some(exact)).unwrap().is_none());
            assert_eq!(table.into_property(), *types);
            assert!(Table::parse(&types.replace(r#""version":1"#, r#""version":2"#)).is_err());
            fuzz::mutate([*types, exact, payload].join("\n").as_bytes(), fuzz::change_event);
        }
    }

    #[test]
    fn an_exact_value_does_not_undo_what_a_function_has_changed() {
        let table = Table::parse(GOLDEN.lines().next().unwrap()).unwrap();
        let read = |exact: &str, published: &str| {
            let mut values = ExactValues::default();
            values.add("span", b"7", &Value::Interval(exact.into()));
            let (property, payload) =
                (values.into_property(), format!(r#"{{"source":{{}},"op":"c","after":{{"span": {published}}}}}"#));
            table.change(payload.as_bytes(), property.as_deref()).map(|one| one.unwrap().row.0[0].1.text().into_owned())
        };
        assert_eq!((read("P1M", "7"), read("P1M", "null")), (Ok("P1M".into()), Ok("null".into())));
        assert!(read("P1M", "-7").is_err() && read("P-1M", "7").is_err());
        assert_eq!(read("P1M-1D", "7"), Ok("P1M-1D".into()));
        assert!(read(&"1".repeat(MAX_EXACT_BYTES), "7").unwrap_err().0.contains("too large"));
    }
}
