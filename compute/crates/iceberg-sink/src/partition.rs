//! Iceberg's partitioning by time.

use connector::values::{Civil, Fields};
use serde::{Deserialize, Serialize};

use crate::cell::Conversion;
use crate::schema::{Field, Kind, Primitive, Schema};

const HOUR_MICROS: i64 = 3_600_000_000;
/// The id that the specification gives to the first partition field.
const FIRST_FIELD_ID: i32 = 1000;

/// The only field of a partition spec.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) struct Partitioning {
    pub source_id: i32,
    pub field_id: i32,
    pub name: String,
    pub transform: Period,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Period {
    Hour,
    Day,
    Month,
    Year,
}

impl Partitioning {
    pub(crate) fn new(schema: &Schema, column: &str, transform: Period) -> Result<Self, String> {
        let fits = |field: &&Field| match field.kind {
            Kind::Primitive(Primitive::Timestamp | Primitive::Timestamptz) => true,
            Kind::Primitive(Primitive::Date) => transform != Period::Hour,
            _ => false,
        };
        let source = schema.fields.iter().find(|field| field.name == column).filter(fits);
        let source =
            source.ok_or_else(|| format!("the `partitionColumn` `{column}` is missing, or is no timestamp"))?;
        // Spark and others skip directories whose names begin with an underscore.
        let name = format!(
            "{}_{transform:?}",
            column.replace(|one: char| !one.is_ascii_alphanumeric(), "_").trim_matches('_')
        );
        Ok(Partitioning { source_id: source.id, field_id: FIRST_FIELD_ID, name: name.to_lowercase(), transform })
    }

    pub(crate) fn source<'a>(&self, schema: &'a Schema) -> Option<&'a Field> {
        schema.fields.iter().find(|field| field.id == self.source_id)
    }

    /// Returns the number of periods since 1970. It is `None` for a null, and for a value that its column refuses.
    pub(crate) fn of(&self, schema: &Schema, row: &Fields<'_>, conversion: Conversion) -> Result<Option<i32>, String> {
        let Some(Field { name, kind: Kind::Primitive(of), .. }) = self.source(schema) else { return Ok(None) };
        let Some(count) = row.get(name).and_then(|value| conversion.number(value, *of)) else { return Ok(None) };
        let hours = if *of == Primitive::Date { count * 24 } else { count.div_euclid(HOUR_MICROS) };
        let date = || Civil::from_days(hours.div_euclid(24));
        let periods = match self.transform {
            Period::Hour => hours.try_into().ok(),
            Period::Day => hours.div_euclid(24).try_into().ok(),
            Period::Month => date().map(|date| (date.year - 1970) * 12 + date.month as i32 - 1),
            Period::Year => date().map(|date| date.year - 1970),
        };
        periods.map(Some).ok_or_else(|| format!("field `{name}`: the time is out of range for a partition"))
    }

    /// Returns the name of a partition's directory, as Hive has it.
    pub(crate) fn directory(&self, partition: Option<i32>) -> String {
        let date = |days: i32| Civil::from_days(days.into()).unwrap_or_default().date_text();
        let value = match (partition, self.transform) {
            (None, _) => "__HIVE_DEFAULT_PARTITION__".to_owned(),
            (Some(hours), Period::Hour) => format!("{}-{:02}", date(hours.div_euclid(24)), hours.rem_euclid(24)),
            (Some(days), Period::Day) => date(days),
            (Some(months), Period::Month) => {
                format!("{:04}-{:02}", 1970 + months.div_euclid(12), months.rem_euclid(12) + 1)
            }
            (Some(years), Period::Year) => format!("{:04}", 1970 + years),
        };
        format!("{}={value}", self.plain_name())
    }

    /// Returns the name in a form that paths and Avro allow.
    pub(crate) fn plain_name(&self) -> String {
        let prefix = if self.name.starts_with(|first: char| first.is_ascii_digit()) { "p" } else { "" };
        prefix.to_owned() + &self.name.replace(|one: char| !one.is_ascii_alphanumeric(), "_")
    }
}

#[cfg(test)]
mod tests {
    use connector::values::{Shape, Type};

    use super::*;

    #[test]
    fn the_last_moment_before_1970_is_in_the_period_minus_one() {
        let schema = Schema::default().fitted(&[("at".into(), Shape::Scalar(Type::Instant(6)))]).unwrap();
        let row = Fields(vec![("at".into(), Type::Instant(6).counted(-1).unwrap())]);
        for (period, expected) in [
            (Period::Hour, "at_hour=1969-12-31-23"),
            (Period::Day, "at_day=1969-12-31"),
            (Period::Month, "at_month=1969-12"),
            (Period::Year, "at_year=1969"),
        ] {
            let partitioning = Partitioning::new(&schema, "at", period).unwrap();
            assert_eq!(partitioning.of(&schema, &row, Conversion::default()), Ok(Some(-1)));
            assert_eq!(partitioning.directory(Some(-1)), expected);
        }
    }
}
