//! Iceberg's schemas, in their JSON form, and the rules by which they follow the schemas of records.

use connector::values::{Shape, Type, Value, hex};
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) struct Schema {
    pub fields: Vec<Field>,
    /// The highest id that a column has ever had.
    pub last_column_id: i32,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Field {
    pub id: i32,
    pub name: String,
    pub required: bool,
    #[serde(rename = "type")]
    pub kind: Kind,
    /// What others have stored, such as a comment.
    #[serde(flatten)]
    others: serde_json::Map<String, serde_json::Value>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "lowercase", rename_all_fields = "kebab-case")]
pub(crate) enum Kind {
    Struct {
        fields: Vec<Field>,
    },
    List {
        element_id: i32,
        element: Box<Kind>,
        element_required: bool,
    },
    Map {
        key_id: i32,
        key: Box<Kind>,
        value_id: i32,
        value: Box<Kind>,
        value_required: bool,
    },
    #[serde(untagged)]
    Primitive(Primitive),
    /// A type such as `variant`. Files leave out such a column, so that it is null.
    #[serde(untagged)]
    Unsupported(String),
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub(crate) enum Primitive {
    Boolean,
    Int,
    Long,
    Float,
    Double,
    Decimal { precision: u16, scale: u16 },
    Date,
    Time,
    Timestamp,
    Timestamptz,
    TimestampNs,
    TimestamptzNs,
    String,
    Uuid,
    Fixed(u16),
    Binary,
}

impl Schema {
    /// Returns the schema with the columns added and widened that records with these fields need.
    ///
    /// # Errors
    /// Iceberg does not allow the change of a column.
    pub(crate) fn fitted(&self, wanted: &[(String, Shape)]) -> Result<Schema, String> {
        let mut schema = self.clone();
        fit_fields(&mut schema.fields, wanted, &mut schema.last_column_id).map_err(|conflict| {
            format!("the table cannot follow the schema: {conflict}; rename that column, or use a new table")
        })?;
        Ok(schema)
    }
}

impl Field {
    /// Returns the field with this id, also within structs.
    pub(crate) fn find(fields: &[Field], id: i32) -> Option<&Field> {
        fields.iter().find_map(|field| match &field.kind {
            _ if field.id == id => Some(field),
            Kind::Struct { fields } => Field::find(fields, id),
            _ => None,
        })
    }

    /// Returns the value for rows that lack the field, which a column of format version 3 may have.
    pub(crate) fn write_default(&self) -> Value<'static> {
        use serde_json::Value as Json;
        let Kind::Primitive(of) = self.kind else { return Value::Null };
        let value = match (self.others.get("write-default"), of) {
            (Some(Json::Bool(flag)), _) => Some(Value::Bool(*flag)),
            (Some(Json::Number(number)), Primitive::Float) => number.as_f64().map(|one| Value::Float(one as f32)),
            (Some(Json::Number(number)), Primitive::Double) => number.as_f64().map(Value::Double),
            (Some(Json::Number(number)), _) => Some(Value::Decimal(number.to_string().into())),
            (Some(Json::String(text)), Primitive::Binary | Primitive::Fixed(_)) => {
                hex::decode(text).map(|bytes| Value::Bytes(bytes.into()))
            }
            (Some(Json::String(text)), Primitive::Time) => Type::Time(6).parse(text.clone().into()),
            (Some(Json::String(text)), Primitive::Timestamptz | Primitive::TimestamptzNs) => {
                Some(Value::Text(text.replace("+00:00", "Z").into()))
            }
            (Some(Json::String(text)), _) => Some(Value::Text(text.clone().into())),
            _ => None,
        };
        value.unwrap_or(Value::Null)
    }
}

/// Returns the index of the column that takes a field: that of its name, or else the first that differs only in case.
pub(crate) fn column_for<'a>(field: &str, mut columns: impl Iterator<Item = &'a str> + Clone) -> Option<usize> {
    columns.clone().position(|column| column == field).or_else(|| columns.position(|column| is_alike(column, field)))
}

/// Returns whether two names are equal apart from case.
pub(crate) fn is_alike(one: &str, other: &str) -> bool {
    if one.is_ascii() && other.is_ascii() {
        return one.eq_ignore_ascii_case(other);
    }
    one.chars().flat_map(char::to_lowercase).eq(other.chars().flat_map(char::to_lowercase))
}

fn fit_fields(fields: &mut Vec<Field>, wanted: &[(String, Shape)], last_id: &mut i32) -> Result<(), String> {
    for (name, shape) in wanted {
        match column_for(name, fields.iter().map(|field| field.name.as_str())) {
            Some(index) => {
                let Field { name: column, kind, .. } = &mut fields[index];
                // Most engines ignore case, and could read neither of two such columns.
                if column != name && wanted.iter().any(|(other, _)| other != name && is_alike(other, name)) {
                    return Err(format!("column `{column}`: the field `{name}` differs from another only in case"));
                }
                kind.fit(shape, last_id).map_err(|conflict| format!("column `{column}`: {conflict}"))?;
            }
            None => {
                let (id, kind) = (next(last_id), Kind::new(shape, last_id)?);
                fields.push(Field { id, name: name.clone(), required: false, kind, others: serde_json::Map::new() });
            }
        }
    }
    Ok(())
}

fn next(last_id: &mut i32) -> i32 {
    *last_id = last_id.saturating_add(1);
    *last_id
}

impl Kind {
    /// Returns whether files have a column for it.
    pub(crate) fn is_written(&self) -> bool {
        match self {
            Kind::Struct { fields } => fields.iter().any(|field| field.kind.is_written()),
            Kind::List { element, .. } => element.is_written(),
            Kind::Map { key, value, .. } => key.is_written() && value.is_written(),
            Kind::Primitive(_) => true,
            Kind::Unsupported(_) => false,
        }
    }

    /// Returns whether the column is meant for values of a type.
    pub(crate) fn takes(&self, of: &Type) -> bool {
        match (self, of) {
            (Kind::Primitive(Primitive::String), _) => true,
            (Kind::List { element, .. }, Type::Array(of)) => element.takes(of),
            (Kind::Primitive(column), _) => column.holding(of).is_some(),
            _ => false,
        }
    }

    fn new(shape: &Shape, last_id: &mut i32) -> Result<Kind, String> {
        Ok(match shape {
            Shape::Scalar(of) => Kind::Primitive(Primitive::of(of)),
            Shape::List(of) => Kind::List {
                element_id: next(last_id),
                element: Kind::new(of, last_id)?.into(),
                element_required: false,
            },
            Shape::Map(of) => Kind::Map {
                key_id: next(last_id),
                key: Kind::Primitive(Primitive::String).into(),
                value_id: next(last_id),
                value: Kind::new(of, last_id)?.into(),
                value_required: false,
            },
            // Parquet has no empty groups.
            Shape::Record(wanted) if wanted.is_empty() => Kind::Primitive(Primitive::String),
            Shape::Record(wanted) => {
                let mut fields = Vec::new();
                fit_fields(&mut fields, wanted, last_id)?;
                Kind::Struct { fields }
            }
        })
    }

    fn fit(&mut self, shape: &Shape, last_id: &mut i32) -> Result<(), String> {
        match (self, shape) {
            // Every value has a text, and a field without a fixed type is judged by its values.
            (Kind::Primitive(Primitive::String), _) | (_, Shape::Scalar(Type::Json)) => Ok(()),
            (Kind::Unsupported(name), _) => Err(format!("the sink cannot write the type {name}")),
            (Kind::Struct { fields }, Shape::Record(wanted)) => fit_fields(fields, wanted, last_id),
            (Kind::List { element: inner, .. }, Shape::List(of)) | (Kind::Map { value: inner, .. }, Shape::Map(of)) => {
                inner.fit(of, last_id)
            }
            (Kind::Primitive(column), Shape::Scalar(of)) => {
                *column = column.holding(of).ok_or_else(|| format!("{} cannot become {of}", String::from(*column)))?;
                Ok(())
            }
            _ => Err("it is nested in another way".into()),
        }
    }
}

impl Primitive {
    /// Returns the type of a new column. A time of day is text, because Spark refuses a table that has a `time`.
    fn of(of: &Type) -> Self {
        match *of {
            Type::Bool => Self::Boolean,
            Type::Int(..=32) => Self::Int,
            Type::Int(_) | Type::DateTime(7..) | Type::Instant(7..) => Self::Long,
            Type::Unsigned => Self::Decimal { precision: 20, scale: 0 },
            Type::Float => Self::Float,
            Type::Double => Self::Double,
            Type::Decimal(Some((precision @ 1..=38, scale))) if scale <= precision => {
                Self::Decimal { precision, scale }
            }
            Type::Uuid => Self::Uuid,
            Type::Bytes => Self::Binary,
            Type::Date => Self::Date,
            Type::DateTime(_) => Self::Timestamp,
            Type::Instant(_) => Self::Timestamptz,
            _ => Self::String,
        }
    }

    /// Returns this type, or the wider one that Iceberg allows it to become, if that takes values of the type `of`.
    fn holding(self, of: &Type) -> Option<Self> {
        match (self, Self::of(of), of) {
            (Self::Int, wider @ Self::Long, Type::Int(_)) | (Self::Float, wider @ Self::Double, _) => Some(wider),
            (Self::Decimal { precision, scale }, Self::Decimal { precision: digits, scale: fraction }, _) => {
                let precision = precision.max(digits - fraction + scale).min(38);
                (fraction <= scale).then_some(Self::Decimal { precision, scale })
            }
            (Self::Long | Self::Float | Self::Double | Self::Decimal { .. }, _, Type::Int(_))
            | (Self::Double, _, Type::Float)
            | (Self::Decimal { .. }, _, Type::Decimal(_))
            | (Self::Time, _, Type::Time(_))
            | (Self::Timestamp | Self::TimestampNs, _, Type::DateTime(_) | Type::Text)
            | (Self::Timestamptz | Self::TimestamptzNs, _, Type::Instant(_) | Type::Text)
            | (Self::Fixed(_), _, Type::Bytes)
            | (Self::Binary | Self::Uuid | Self::Date, _, Type::Text) => Some(self),
            (_, wanted, _) => (self == wanted).then_some(self),
        }
    }
}

impl From<Primitive> for String {
    fn from(of: Primitive) -> String {
        match of {
            Primitive::Decimal { precision, scale } => format!("decimal({precision}, {scale})"),
            Primitive::Fixed(bytes) => format!("fixed[{bytes}]"),
            _ => format!("{of:?}").replace("Ns", "_ns").to_lowercase(),
        }
    }
}

impl TryFrom<String> for Primitive {
    type Error = String;

    fn try_from(name: String) -> Result<Self, String> {
        use Primitive::{Binary, Boolean, Date, Double, Float, Int, Long, Time, Timestamp, Timestamptz, Uuid};
        let plain = [Boolean, Int, Long, Float, Double, Date, Time, Timestamp, Timestamptz, Self::String, Uuid, Binary];
        let mut plain = plain.into_iter().chain([Self::TimestampNs, Self::TimestamptzNs]);
        let fixed = || name.strip_prefix("fixed[")?.strip_suffix(']')?.parse().ok().map(Self::Fixed);
        let decimal =
            || Some(Self::of(&Type::named(&name.replace(' ', ""))?)).filter(|of| matches!(of, Self::Decimal { .. }));
        let found = plain.find(|of| String::from(*of) == name).or_else(fixed).or_else(decimal);
        found.ok_or_else(|| format!("the type {name} is not supported"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_column_is_added_that_differs_from_another_only_in_case() {
        let flat = |names: &[&str]| names.iter().map(|name| ((*name).to_owned(), Shape::Scalar(Type::Text))).collect();
        let nested = |names: &[&str]| vec![("in".to_owned(), Shape::Record(flat(names)))];
        let names: [&[&str]; 3] = [&["état"], &["État"], &["état", "État"]];
        for [first, second, both] in [names.map(flat), names.map(nested)] {
            let schema = Schema::default().fitted(&first).unwrap();
            assert_eq!(schema.fitted(&second).unwrap(), schema);
            assert!(schema.fitted(&both).unwrap_err().contains("column `état`: the field `État` differs"));
        }
    }

    #[test]
    fn a_column_changes_only_as_iceberg_allows() {
        for (column, field, expected) in [
            ("int", "int(64)", Some("long")),
            ("long", "int(32)", Some("long")),
            ("float", "double", Some("double")),
            ("decimal(5,2)", "decimal(9,1)", Some("decimal(10, 2)")),
            ("decimal(5, 2)", "decimal(9,3)", None),
            ("int", "double", None),
            ("long", "instant(3)", None),
            ("timestamp", "instant(6)", None),
            ("timestamptz_ns", "instant(9)", Some("timestamptz_ns")),
            ("fixed[4]", "bytes", Some("fixed[4]")),
        ] {
            let found = Primitive::try_from(column.to_owned()).unwrap().holding(&Type::named(field).unwrap());
            assert_eq!(found.map(String::from).as_deref(), expected, "{column} {field}");
        }
    }
}
