//! Writes Avro's dates and times as the index's mapping reads them.
//!
//! A field of the type `date` takes a number for milliseconds or seconds, while Avro may count days, microseconds or
//! nanoseconds. Other fields get Avro's numbers, as from Pulsar's sink.

use std::collections::{BTreeMap, HashMap};

use connector::values::Value;
use serde::Deserialize;
use serde::de::IgnoredAny;

const DEFAULT_FORMAT: &str = "strict_date_optional_time||epoch_millis";

/// What the sink knows of the mapping of an index, an alias or a data stream.
#[derive(Default)]
pub(super) struct Mapping {
    /// The fields by their paths, with the format of those that are dates.
    fields: HashMap<String, Option<DateFormat>>,
    /// Whether a number in a new field is certain to stay a number. A template can make it a date.
    is_settled: bool,
}

/// What a conversion has depended on.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Dependence {
    #[default]
    None,
    Mapping,
    /// The write itself decides the type of a field, so the mapping must be read again after it.
    NewField,
}

#[derive(Clone, Copy, PartialEq)]
struct DateFormat {
    /// The digits of a second that a number counts, if numbers are taken for times since 1970.
    epoch_digits: Option<u32>,
    reads_iso_8601: bool,
}

/// The answer to `GET INDEX/_mapping`.
pub(super) type MappingReply = BTreeMap<String, Index>;

#[derive(Deserialize)]
pub(super) struct Index {
    mappings: Field,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Field {
    r#type: String,
    format: Option<String>,
    properties: BTreeMap<String, Field>,
    dynamic_templates: Vec<IgnoredAny>,
}

impl Mapping {
    /// Of several indexes, the one whose name is last is taken: rollover numbers them upwards.
    pub(super) fn new(mut reply: MappingReply) -> Self {
        let Some((_, Index { mappings })) = reply.pop_last() else { return Self::default() };
        let mut mapping = Mapping { fields: HashMap::new(), is_settled: mappings.dynamic_templates.is_empty() };
        mapping.add("", &mappings);
        mapping
    }

    /// Returns a mapping without dates, for an index whose mapping the sink may not read.
    pub(super) fn hidden() -> Self {
        Mapping { fields: HashMap::new(), is_settled: true }
    }

    fn add(&mut self, prefix: &str, object: &Field) {
        for (name, field) in &object.properties {
            let is_date = matches!(field.r#type.as_str(), "date" | "date_nanos");
            let format = is_date.then(|| DateFormat::new(field.format.as_deref().unwrap_or(DEFAULT_FORMAT)));
            self.fields.insert(format!("{prefix}{name}"), format);
            self.add(&format!("{prefix}{name}."), field);
        }
    }

    pub(super) fn has_the_dates_of(&self, other: &Self) -> bool {
        let is_within = |one: &Self, other: &Self| {
            one.fields.iter().all(|(path, format)| format.is_none() || other.fields.get(path) == Some(format))
        };
        is_within(self, other) && is_within(other, self)
    }

    /// Replaces the times in `document` that their fields would misread as numbers.
    pub(super) fn convert(&self, document: &mut Value<'_>, is_data_stream: bool) -> Dependence {
        self.convert_at(&mut String::new(), document, is_data_stream)
    }

    fn convert_at(&self, path: &mut String, value: &mut Value<'_>, is_data_stream: bool) -> Dependence {
        let nanos = match value {
            Value::Array(items) => {
                let each = items.iter_mut().map(|item| self.convert_at(path, item, is_data_stream));
                return each.max().unwrap_or_default();
            }
            Value::Record(fields) => {
                let parent = path.len();
                let each = fields.0.iter_mut().map(|(name, field)| {
                    path.extend([if parent == 0 { "" } else { "." }, name]);
                    let dependence = self.convert_at(path, field, is_data_stream);
                    path.truncate(parent);
                    dependence
                });
                return each.max().unwrap_or_default();
            }
            Value::Date(at) | Value::DateTime { at, .. } | Value::Instant { at, .. } => at.epoch_nanos(),
            Value::Time { nanos, .. } => Some(i128::from(*nanos)),
            _ => None,
        };
        let Some(nanos) = nanos else { return Dependence::None };
        match self.fields.get(path) {
            Some(Some(format)) => format.convert(value, nanos),
            Some(None) => {}
            // A document of a data stream cannot be written again, and text is never misread.
            None if is_data_stream => *value = as_text(value),
            None if self.is_settled => {}
            None => return Dependence::NewField,
        }
        Dependence::Mapping
    }
}

impl DateFormat {
    fn new(formats: &str) -> Self {
        let epoch_digits = formats.split("||").find_map(|format| match format {
            "epoch_second" => Some(0),
            "epoch_millis" => Some(3),
            "epoch_micros" => Some(6),
            _ => None,
        });
        DateFormat { epoch_digits, reads_iso_8601: formats.contains("date_optional_time") }
    }

    /// The server refuses a text that none of the field's formats reads, which makes the record a dead letter.
    fn convert(self, value: &mut Value<'_>, nanos: i128) {
        let Some(digits) = self.epoch_digits else { return *value = as_text(value) };
        let unit = 10_i128.pow(9 - digits);
        if value.count().is_some_and(|count| i128::from(count) * unit == nanos) {
            return;
        }
        let (sign, whole, fraction) = (if nanos < 0 { "-" } else { "" }, nanos.abs() / unit, nanos.abs() % unit);
        *value = match fraction {
            _ if self.reads_iso_8601 => as_text(value),
            0 => Value::Decimal(format!("{sign}{whole}").into()),
            _ => Value::Text(format!("{sign}{whole}.{fraction:0width$}", width = 9 - digits as usize).into()),
        };
    }
}

fn as_text(value: &Value<'_>) -> Value<'static> {
    Value::Text(value.text().into_owned().into())
}

#[cfg(test)]
mod tests {
    use connector::json;
    use connector::values::{Civil, Fields, Times, Value};

    use super::{Dependence, Mapping};

    fn instant(nanos: i128, digits: u8) -> Value<'static> {
        Value::Instant { at: Civil::from_epoch_nanos(nanos).unwrap(), digits }
    }

    /// Converts `{"a":[{"b":VALUE}]}`, and returns the text of the value.
    fn convert(mappings: serde_json::Value, value: Value<'_>, is_data_stream: bool) -> (String, Dependence) {
        let mapping = Mapping::new(serde_json::from_value(json!({"i": {"mappings": mappings}})).unwrap());
        let record = |name: &'static str, value| Value::Record(Fields(vec![(name.into(), value)]));
        let mut document = record("a", Value::Array(vec![record("b", value)]));
        let dependence = mapping.convert(&mut document, is_data_stream);
        let text = document.to_json(Times::Numbers);
        (text.strip_prefix(r#"{"a":[{"b":"#).unwrap().strip_suffix("}]}").unwrap().to_owned(), dependence)
    }

    #[test]
    fn a_time_is_written_as_its_field_reads_it() {
        let day = || Value::Date(Civil::from_days(1).unwrap());
        let date = |format: &str| json!({"type": "date", "format": format});
        for (field, value, expected) in [
            (json!({"type": "long"}), instant(2_000_001_000, 6), "2000001"),
            (json!({"type": "date"}), instant(2_001_000_000, 3), "2001"),
            (json!({"type": "date_nanos"}), instant(2_000_001_000, 6), r#""1970-01-01T00:00:02.000001Z""#),
            (json!({"type": "date"}), day(), r#""1970-01-02""#),
            (date("epoch_millis"), day(), "86400000"),
            (date("epoch_millis"), instant(-1000, 6), r#""-0.001000""#),
            (date("yyyy-MM-dd||epoch_second||epoch_millis"), instant(2_000_000_000, 3), "2"),
            (date("yyyy-MM-dd"), day(), r#""1970-01-02""#),
        ] {
            let mappings = json!({"properties": {"a": {"properties": {"b": field}}}});
            assert_eq!(convert(mappings, value, false), (expected.to_owned(), Dependence::Mapping), "{field}");
        }
    }

    #[test]
    fn a_new_field_is_looked_at_again_if_a_template_may_make_it_a_date() {
        let (templates, at) = (json!({"dynamic_templates": [{}]}), || instant(1000, 6));
        assert_eq!(convert(json!({}), at(), false), ("1".to_owned(), Dependence::Mapping));
        assert_eq!(convert(templates.clone(), at(), false), ("1".to_owned(), Dependence::NewField));
        assert_eq!(convert(templates.clone(), Value::Int(1), false), ("1".to_owned(), Dependence::None));
        assert_eq!(convert(templates, at(), true).0, r#""1970-01-01T00:00:00.000001Z""#);
    }
}
