//! Iceberg's partition specs and their transforms.

use connector::values::{Civil, Fields};
use serde::{Deserialize, Serialize};

use crate::cell::{Conversion, decimal_bytes};
use crate::columns::Layout;
use crate::scalar::{self, Scalar};
use crate::schema::{Field, Kind, Primitive, Schema, column_for};

const HOUR_MICROS: i64 = 3_600_000_000;
/// The id that the specification gives to the first partition field.
const FIRST_FIELD_ID: i32 = 1000;

/// A field of a partition spec.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) struct Partitioning {
    pub source_id: i32,
    pub field_id: i32,
    pub name: String,
    pub transform: Transform,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub(crate) enum Transform {
    Hour,
    Day,
    Month,
    Year,
    Identity,
    Bucket(i32),
    Truncate(i32),
    Void,
}

/// A partition spec with the types that it has under one schema.
#[derive(Clone, Default)]
pub(crate) struct Spec(pub Vec<Bound>);

#[derive(Clone)]
pub(crate) struct Bound {
    pub field: Partitioning,
    /// The field's name in a form that paths and Avro allow.
    pub plain_name: String,
    source: Primitive,
    pub result: Primitive,
}

/// A value for each field of the spec, or `None` for a null.
pub(crate) type Partition = Vec<Option<Scalar<'static>>>;

impl Partitioning {
    /// Returns the only field of a new table's spec, whose transform is a period.
    pub(crate) fn new(schema: &Schema, column: &str, transform: Transform) -> Result<Self, String> {
        let fits = |field: &&Field| matches!(field.kind, Kind::Primitive(of) if transform.result(of).is_some());
        let source = column_for(column, schema.fields.iter().map(|field| field.name.as_str()));
        let source = source.map(|index| &schema.fields[index]).filter(fits);
        let source =
            source.ok_or_else(|| format!("the `partitionColumn` `{column}` is missing, or is no timestamp"))?;
        // Spark and others skip directories whose names begin with an underscore.
        let name = format!("{}_{transform:?}", plain(column).trim_matches('_'));
        Ok(Partitioning { source_id: source.id, field_id: FIRST_FIELD_ID, name: name.to_lowercase(), transform })
    }
}

impl Spec {
    pub(crate) fn new(fields: &[Partitioning], columns: &[Field]) -> Result<Self, String> {
        let mut all = Vec::<Bound>::new();
        for field in fields {
            let source = match Field::find(columns, field.source_id).map(|column| &column.kind) {
                Some(Kind::Primitive(of)) => Some(*of),
                // The column of such a field may have been dropped.
                _ => (field.transform == Transform::Void).then_some(Primitive::Int),
            };
            let (source, result) = source.and_then(|of| Some((of, field.transform.result(of)?))).ok_or_else(|| {
                format!("the sink cannot compute the partition field `{}`: remove it from the table", field.name)
            })?;
            let prefix = if field.name.starts_with(|first: char| first.is_ascii_digit()) { "p" } else { "" };
            let mut plain_name = format!("{prefix}{}", plain(&field.name));
            while all.iter().any(|other| other.plain_name == plain_name) {
                plain_name.push('_');
            }
            all.push(Bound { field: field.clone(), plain_name, source, result });
        }
        Ok(Spec(all))
    }

    /// A value that its column refuses counts as a null, because its row is not written.
    pub(crate) fn partition_of(
        &self,
        layout: &Layout,
        row: &Fields<'_>,
        conversion: Conversion,
    ) -> Result<Partition, String> {
        let part = |Bound { field, source, .. }: &Bound| {
            let value = layout.value_of(field.source_id, row).filter(|_| field.transform != Transform::Void);
            let Some(cell) = value.and_then(|value| conversion.cell(value, *source)) else { return Ok(None) };
            let part = field.transform.apply(Scalar::of_cell(cell, *source), *source);
            part.map(Some).ok_or_else(|| format!("the value is out of range for the partition field `{}`", field.name))
        };
        self.0.iter().map(part).collect()
    }

    /// Returns the directories of a partition as Hive names them, each with a slash after it. Only periods and buckets
    /// have one: readers do not need them, and do not agree on how other values are escaped.
    pub(crate) fn directory(&self, partition: &Partition) -> String {
        let date = |days: i128| Civil::from_days(days as i64).unwrap_or_default().date_text();
        let part = |(bound, value): (&Bound, &Option<Scalar<'_>>)| {
            let value = match (bound.field.transform, value) {
                (Transform::Identity | Transform::Truncate(_) | Transform::Void, _) => return None,
                (Transform::Hour, Some(Scalar::Integer(hours))) => {
                    format!("{}-{:02}", date(hours.div_euclid(24)), hours.rem_euclid(24))
                }
                (Transform::Day, Some(Scalar::Integer(days))) => date(*days),
                (Transform::Month, Some(Scalar::Integer(months))) => {
                    format!("{:04}-{:02}", 1970 + months.div_euclid(12), months.rem_euclid(12) + 1)
                }
                (Transform::Year, Some(Scalar::Integer(years))) => format!("{:04}", 1970 + years),
                (Transform::Bucket(_), Some(Scalar::Integer(bucket))) => bucket.to_string(),
                _ => "__HIVE_DEFAULT_PARTITION__".to_owned(),
            };
            Some(format!("{}={value}/", bound.plain_name))
        };
        self.0.iter().zip(partition).filter_map(part).collect()
    }
}

impl Transform {
    /// Returns the type of the partition's values, or `None` if the transform does not apply to the column's.
    fn result(self, column: Primitive) -> Option<Primitive> {
        use Primitive as P;
        let has_time = matches!(column, P::Timestamp | P::Timestamptz | P::TimestampNs | P::TimestamptzNs);
        match self {
            Transform::Hour => has_time.then_some(P::Int),
            Transform::Day => (has_time || column == P::Date).then_some(P::Date),
            Transform::Month | Transform::Year => (has_time || column == P::Date).then_some(P::Int),
            Transform::Identity | Transform::Void => Some(column),
            Transform::Bucket(_) => (!matches!(column, P::Boolean | P::Float | P::Double)).then_some(P::Int),
            Transform::Truncate(_) => {
                matches!(column, P::Int | P::Long | P::Decimal { .. } | P::String | P::Binary).then_some(column)
            }
        }
    }

    /// Returns `None` if the result is out of range.
    fn apply(self, value: Scalar<'_>, of: Primitive) -> Option<Scalar<'static>> {
        let value = match (value, of) {
            (value, _) if self == Transform::Identity => return Some(value.into_owned()),
            (Scalar::Integer(nanos), Primitive::TimestampNs | Primitive::TimestamptzNs) => {
                Scalar::Integer(nanos.div_euclid(1000))
            }
            (value, _) => value,
        };
        match (self, &value) {
            (Transform::Bucket(count), _) => {
                // Integers of all widths have the same hash, so that a column can be widened.
                let of = if matches!(of, Primitive::Decimal { .. }) { of } else { Primitive::Long };
                Some(Scalar::Integer(((murmur3(&value.serialized(of)) & i32::MAX) % count).into()))
            }
            (Transform::Truncate(step), Scalar::Integer(number)) => {
                let bytes = match of {
                    Primitive::Int => 4,
                    Primitive::Decimal { precision, .. } => decimal_bytes(precision),
                    _ => 8,
                };
                let lower = number - number.rem_euclid(step.into());
                (scalar::width(lower) <= bytes).then_some(Scalar::Integer(lower))
            }
            (Transform::Truncate(length), Scalar::Bytes(bytes)) => {
                let is_start = |index: &usize| of != Primitive::String || bytes[*index] & 0xc0 != 0x80;
                let end = (0..bytes.len()).filter(is_start).nth(length as usize).unwrap_or(bytes.len());
                Some(Scalar::Bytes(bytes[..end].to_vec().into()))
            }
            (_, Scalar::Integer(count)) => {
                let count = *count as i64;
                let hours = if of == Primitive::Date { count * 24 } else { count.div_euclid(HOUR_MICROS) };
                let date = || Civil::from_days(hours.div_euclid(24));
                let periods: i32 = match self {
                    Transform::Hour => hours.try_into().ok()?,
                    Transform::Day => hours.div_euclid(24).try_into().ok()?,
                    Transform::Month => date().map(|date| (date.year - 1970) * 12 + date.month as i32 - 1)?,
                    _ => date()?.year - 1970,
                };
                Some(Scalar::Integer(periods.into()))
            }
            _ => None,
        }
    }
}

impl From<Transform> for String {
    fn from(transform: Transform) -> String {
        format!("{transform:?}").to_lowercase().replace('(', "[").replace(')', "]")
    }
}

impl TryFrom<String> for Transform {
    type Error = String;

    fn try_from(name: String) -> Result<Self, String> {
        use Transform::{Bucket, Day, Hour, Identity, Month, Truncate, Void, Year};
        let number = name.trim_matches(|one: char| !one.is_ascii_digit()).parse::<i32>().unwrap_or(1).max(1);
        let all = [Hour, Day, Month, Year, Identity, Void, Bucket(number), Truncate(number)];
        all.into_iter().find(|one| String::from(*one) == name).ok_or_else(|| format!("the transform {name} is unknown"))
    }
}

fn plain(name: &str) -> String {
    name.replace(|one: char| !one.is_ascii_alphanumeric(), "_")
}

/// MurmurHash3 for 32 bits with the seed 0, which Iceberg's buckets use.
fn murmur3(bytes: &[u8]) -> i32 {
    let mixed = |word: u32| word.wrapping_mul(0xcc9e_2d51).rotate_left(15).wrapping_mul(0x1b87_3593);
    let (words, rest) = bytes.as_chunks::<4>();
    let mut hash = words.iter().fold(0_u32, |hash, word| {
        (hash ^ mixed(u32::from_le_bytes(*word))).rotate_left(13).wrapping_mul(5).wrapping_add(0xe654_6b64)
    });
    hash ^= mixed(rest.iter().rev().fold(0, |word, byte| word << 8 | u32::from(*byte))) ^ bytes.len() as u32;
    hash = (hash ^ hash >> 16).wrapping_mul(0x85eb_ca6b);
    hash = (hash ^ hash >> 13).wrapping_mul(0xc2b2_ae35);
    (hash ^ hash >> 16).cast_signed()
}

#[cfg(test)]
mod tests {
    use connector::values::{Shape, Type, Value};

    use super::*;

    #[test]
    fn the_last_moment_before_1970_is_in_the_period_minus_one() {
        let schema = Schema::default().fitted(&[("at".into(), Shape::Scalar(Type::Instant(6)))]).unwrap();
        let row = Fields(vec![("at".into(), Type::Instant(6).counted(-1).unwrap())]);
        let layout = Layout::new(&schema.fields).unwrap();
        for (period, expected) in [
            (Transform::Hour, "at_hour=1969-12-31-23/"),
            (Transform::Day, "at_day=1969-12-31/"),
            (Transform::Month, "at_month=1969-12/"),
            (Transform::Year, "at_year=1969/"),
        ] {
            let spec = Spec::new(&[Partitioning::new(&schema, "at", period).unwrap()], &schema.fields).unwrap();
            let partition = spec.partition_of(&layout, &row, Conversion::default()).unwrap();
            assert_eq!(partition, [Some(Scalar::Integer(-1))]);
            assert_eq!(spec.directory(&partition), expected);
        }
    }

    /// The hashes are the examples in appendix B of Iceberg's specification.
    #[test]
    fn buckets_and_truncations_are_those_of_the_specification() {
        let text = |text: &'static str| Value::Text(text.into());
        let hash = |hash: i32| Some(Scalar::Integer((hash & i32::MAX).into()));
        for (transform, of, value, expected) in [
            ("bucket[2147483647]", "int", Value::Int(34), hash(2_017_239_379)),
            ("bucket[2147483647]", "decimal(9,2)", text("14.20"), hash(-500_754_589)),
            ("bucket[2147483647]", "decimal(30,2)", text("14.20"), hash(-500_754_589)),
            ("bucket[2147483647]", "date", text("2017-11-16"), hash(-653_330_422)),
            ("bucket[2147483647]", "timestamp_ns", text("2017-11-16T22:31:08.000001001"), hash(-1_207_196_810)),
            ("bucket[2147483647]", "string", text("iceberg"), hash(1_210_000_089)),
            ("bucket[2147483647]", "uuid", text("f79c3e09-677c-4bbd-a479-3f349cb785e7"), hash(1_488_055_340)),
            ("bucket[10]", "long", Value::Int(34), Some(Scalar::Integer(9))),
            ("truncate[10]", "int", Value::Int(-1), Some(Scalar::Integer(-10))),
            ("truncate[10]", "int", Value::Int(i32::MIN.into()), None),
            ("truncate[2]", "string", text("ééé"), Some(Scalar::Bytes("éé".as_bytes().into()))),
        ] {
            let of = Primitive::try_from(of.to_owned()).unwrap();
            let scalar = Scalar::of_cell(Conversion::default().cell(&value, of).unwrap(), of);
            assert_eq!(Transform::try_from(transform.to_owned()).unwrap().apply(scalar, of), expected, "{of:?}");
        }
        assert!(["bucket[0]", "zorder"].iter().all(|name| Transform::try_from(name.to_string()).is_err()));
    }
}
