//! Makes the `_id` and the source of a document from a record.

use std::borrow::Cow;
use std::collections::HashMap;
use std::sync::LazyLock;

use base64::prelude::{BASE64_STANDARD_NO_PAD, Engine as _};
use connector::values::{Fields, Times, Value as Typed};
use connector::{BadRecord, Config, Datum, SchemaType, Value, for_each_scalar};
use regex::Regex;
use serde::de::IgnoredAny;
use sha2::{Digest, Sha256, Sha512};

pub(super) const MAX_ID_BYTES: usize = 512;

static NON_PRINTABLE: LazyLock<Regex> = LazyLock::new(|| Regex::new(r"\p{C}").expect("the pattern is valid"));

pub(super) struct Documents {
    uses_key: bool,
    primary_fields: Vec<String>,
    sorts_key_fields: bool,
    hash: Option<fn(&str) -> String>,
    /// The length up to which an id is not hashed.
    unhashed_bytes: usize,
    copies_key_fields: bool,
    strips_nulls: bool,
    strips_non_printable: bool,
}

impl Documents {
    pub(super) fn new(config: &Config) -> Self {
        Documents {
            uses_key: !config.bool("keyIgnore"),
            primary_fields: config.list("primaryFields"),
            sorts_key_fields: config.bool("canonicalKeyFields"),
            hash: match config.text("idHashingAlgorithm") {
                "SHA256" => Some(hash::<Sha256>),
                "SHA512" => Some(hash::<Sha512>),
                _ => None,
            },
            unhashed_bytes: if config.bool("conditionalIdHashing") { MAX_ID_BYTES } else { 0 },
            copies_key_fields: config.bool("copyKeyFields"),
            strips_nulls: config.bool("schemaEnable") && config.bool("stripNulls"),
            strips_non_printable: config.bool("stripNonPrintableCharacters"),
        }
    }

    /// Returns whether every value must be parsed into its fields.
    pub(super) fn reads_fields(&self) -> bool {
        !self.primary_fields.is_empty()
    }

    /// Returns the id, if the record has one, and the source on one line. `fit_times` gets a source that has types.
    pub(super) fn convert<'a>(
        &self,
        key: &Datum,
        value: &'a Datum,
        is_key_value: bool,
        fit_times: impl FnOnce(&mut Typed<'_>),
    ) -> Result<(Option<String>, Cow<'a, str>), BadRecord> {
        let key_row = (self.copies_key_fields && is_key_value).then(|| key.row().ok()).flatten();
        let has_key_fields = key_row.is_some();
        let with_fractions = value.row_with_fractions(&|_| false);
        let is_rewritten = has_key_fields
            || value.is_binary_record()
            || value.has_avro_types()
            || (self.strips_nulls && value.text()?.contains("null"));
        // Text that needs no change is passed on, which is faster.
        let mut text = if is_rewritten {
            let mut document =
                self.rewritten(key_row.unwrap_or_default(), with_fractions.map_or_else(|| value.row(), Ok)?);
            fit_times(&mut document);
            document.to_json(Times::Numbers).into()
        } else if let Some(row) = with_fractions {
            Typed::Record(row).to_json(Times::Numbers).into()
        } else {
            value.text()?
        };
        let is_plain = text.bytes().all(|byte| (b' '..=b'~').contains(&byte));
        if !is_plain && self.strips_non_printable {
            text = NON_PRINTABLE.replace_all(&text, "").into_owned().into();
        }
        serde_json::from_str::<IgnoredAny>(&text).map_err(|error| format!("the record is not valid JSON: {error}"))?;
        if !text.trim_start().starts_with('{') {
            return Err("the record is not a JSON object".into());
        }
        if !is_plain && !self.strips_non_printable {
            // In valid JSON a line break is only ever white space.
            text = text.replace(['\n', '\r'], " ").into();
        }
        if self.primary_fields.is_empty() {
            return Ok((self.key_id(key, is_key_value)?, text));
        }
        let (fields, key_fields) = (value.object()?, has_key_fields.then(|| key.object().ok()).flatten());
        let field = |name: &String| {
            let in_value = fields.get(name).map(|field| id_part(value, name, field));
            let field = in_value.or_else(|| Some(id_part(key, name, key_fields?.get(name)?)));
            field.filter(|field| !field.is_null()).ok_or_else(|| format!("the record lacks the primary field `{name}`"))
        };
        let id = self.fields_id(self.primary_fields.iter().map(field).collect::<Result<_, _>>()?);
        Ok((Some(self.hashed(id)), text))
    }

    fn rewritten<'a>(&self, key: Fields<'a>, value: Fields<'a>) -> Typed<'a> {
        let (mut fields, mut places) = (Vec::new(), HashMap::new());
        for field in key.0.into_iter().chain(value.0) {
            let place = *places.entry(field.0.clone()).or_insert(fields.len());
            if place == fields.len() { fields.push(field) } else { fields[place] = field }
        }
        let mut document = Typed::Record(Fields(fields));
        if self.strips_nulls {
            strip_nulls(&mut document);
        }
        for_each_scalar(&mut document, |scalar| {
            if let Typed::Float(number) = scalar {
                *scalar = Typed::Double((*number).into());
            }
        });
        document
    }

    /// Returns the id for the key of a captured table, if it has one.
    pub(super) fn row_id(&self, mut key: Fields<'_>) -> Option<String> {
        if self.sorts_key_fields {
            key.0.sort_by(|one, other| one.0.cmp(&other.0));
        }
        let part =
            |value: &Typed<'_>| if let Typed::Int(number) = value { Value::from(*number) } else { value.text().into() };
        (!key.is_empty()).then(|| self.hashed(self.fields_id(key.0.iter().map(|(_, value)| part(value)).collect())))
    }

    /// Returns the id that a key gives, if it is used.
    pub(super) fn key_id(&self, key: &Datum, is_key_value: bool) -> Result<Option<String>, BadRecord> {
        let Some(bytes) = key.bytes().filter(|_| self.uses_key) else { return Ok(None) };
        let id = match key.kind() {
            SchemaType::Avro | SchemaType::Json if is_key_value => {
                let mut fields = key.object()?.clone();
                if self.sorts_key_fields {
                    fields.sort_keys();
                }
                self.fields_id(fields.iter().map(|(name, field)| id_part(key, name, field)).collect())
            }
            SchemaType::None => {
                key.text().map_or_else(|_| base64::prelude::BASE64_STANDARD.encode(bytes), Cow::into_owned)
            }
            _ => key.text()?.into_owned(),
        };
        Ok(Some(self.hashed(id)))
    }

    /// As in Pulsar, one field gives its JSON text without quotation marks, and several give an array.
    fn fields_id(&self, mut fields: Vec<Value>) -> String {
        let mut id = if fields.len() == 1 { fields.remove(0) } else { fields.into() };
        if self.sorts_key_fields {
            id.sort_all_objects();
        }
        let text = id.to_string();
        if id.is_string() { text[1..text.len() - 1].to_owned() } else { text }
    }

    fn hashed(&self, id: String) -> String {
        self.hash.filter(|_| id.len() > self.unhashed_bytes).map_or(id.clone(), |hash| hash(&id))
    }
}

/// Returns a field of `datum` for an id. A number that no double holds is its digits, or two documents could get one id.
fn id_part(datum: &Datum, name: &str, field: &Value) -> Value {
    let row = field.is_f64().then(|| datum.row().ok()).flatten();
    match row.as_ref().and_then(|row| row.get(name)) {
        Some(number @ (Typed::Number(_) | Typed::Decimal(_))) if number.exact_f64().is_none() => number.text().into(),
        _ => field.clone(),
    }
}

/// Returns the source for the row of a change event.
pub(super) fn of_row(mut document: Typed<'_>, times: Times) -> String {
    // A column of JSON has no fixed mapping, and an update makes the server read all fractions as doubles.
    for_each_scalar(&mut document, |scalar| {
        if matches!(scalar, Typed::Json(_)) || (matches!(scalar, Typed::Decimal(_)) && scalar.exact_f64().is_none()) {
            *scalar = Typed::Text(scalar.text().into_owned().into());
        }
    });
    document.to_json(times)
}

/// Returns an id, or its hash if it is too long.
pub(super) fn fitting(id: String) -> String {
    if id.len() <= MAX_ID_BYTES { id } else { hash::<Sha256>(&id) }
}

fn hash<D: Digest>(id: &str) -> String {
    BASE64_STANDARD_NO_PAD.encode(D::digest(id))
}

fn strip_nulls(value: &mut Typed<'_>) {
    let is_kept = |value: &mut Typed<'_>| {
        strip_nulls(value);
        !matches!(value, Typed::Null)
    };
    match value {
        Typed::Record(fields) => fields.0.retain_mut(|(_, field)| is_kept(field)),
        Typed::Array(items) => items.retain_mut(is_kept),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use connector::{Config, Datum, Value, json};

    use super::Documents;

    /// Returns the id and the source, with a space between them.
    fn convert(mut configs: Value, key: &Datum, value: &str) -> Option<String> {
        configs["elasticSearchUrl"] = "http://h".into();
        let documents = Documents::new(&Config::for_test(&super::super::SINK, configs).unwrap());
        let value = Datum::raw(value.to_owned());
        let (id, source) = documents.convert(key, &value, key.kind() == connector::SchemaType::Json, |_| ()).ok()?;
        Some(format!("{} {source}", id.as_deref().unwrap_or("-")))
    }

    #[test]
    fn ids_and_sources_are_those_of_pulsar() {
        let (plain, one, two) =
            (Datum::string("k"), Datum::of_json(&json!({"a": "x"})), Datum::of_json(&json!({"b": 2, "a": 1})));
        let keyed = json!({"keyIgnore": false});
        for (configs, key, value, expected) in [
            (json!({}), &plain, r#"{"a":0.10,"b":null}"#, Some(r#"- {"a":0.10,"b":null}"#)),
            (json!({"schemaEnable": true}), &plain, r#"{"a":[null,1],"b":null}"#, Some(r#"- {"a":[1]}"#)),
            (keyed.clone(), &plain, "{}", Some("k {}")),
            (keyed.clone(), &one, "{}", Some("x {}")),
            (keyed.clone(), &two, "{}", Some("[2,1] {}")),
            (json!({"keyIgnore": false, "canonicalKeyFields": true}), &two, "{}", Some("[1,2] {}")),
            (json!({"copyKeyFields": true}), &two, r#"{"a":3}"#, Some(r#"- {"b":2,"a":3}"#)),
            (json!({"primaryFields": "a,b"}), &plain, r#"{"b":1,"a":"x"}"#, Some(r#"["x",1] {"b":1,"a":"x"}"#)),
            (json!({"primaryFields": "a"}), &plain, "{}", None),
            (json!({"primaryFields": "a"}), &plain, r#"{"a":1.50}"#, Some(r#"1.5 {"a":1.50}"#)),
            (
                json!({"primaryFields": "a"}),
                &plain,
                r#"{"a":123456789012345678901}"#,
                Some(r#"123456789012345678901 {"a":123456789012345678901}"#),
            ),
            (
                json!({"keyIgnore": false, "idHashingAlgorithm": "SHA256"}),
                &Datum::string("abc"),
                "{}",
                Some("ungWv48Bz+pBQUDeXa4iI7ADYaOWF3qctBD/YfIAFa0 {}"),
            ),
            (
                json!({"keyIgnore": false, "idHashingAlgorithm": "SHA256", "conditionalIdHashing": true}),
                &plain,
                "{}",
                Some("k {}"),
            ),
        ] {
            assert_eq!(convert(configs.clone(), key, value).as_deref(), expected, "{configs} {value}");
        }
    }

    #[test]
    fn a_value_cannot_add_an_action() {
        for (strips, pretty) in [(true, r#"- {"a":"ü"}"#), (false, r#"- { "a":"ü"  }"#)] {
            let check = |value| convert(json!({"stripNonPrintableCharacters": strips}), &Datum::null(), value);
            assert_eq!(check("{\n\"a\":\"ü\"\r\n}").as_deref(), Some(pretty));
            assert_eq!(check("{}\n{\"delete\":{\"_index\":\"i\",\"_id\":\"1\"}}"), None);
            assert_eq!((check("[1]"), check("\n")), (None, None));
        }
    }
}
