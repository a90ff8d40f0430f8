//! Decides whether a schema is valid, is the same as an earlier version, or is compatible with one, by schema type and
//! compatibility strategy. No I/O.
//!
//! Each reason for a refusal begins with Pulsar's text, which applications match.

use broker_types::{Schema, SchemaCompatibility, SchemaType};
use sha2::{Digest as _, Sha256};

use super::avro::Avro;
use super::json::{Json, hash_text};
use super::limits::{Problem, Work, check_name_size};

/// Checks that the data is a valid schema of its type.
///
/// # Errors
/// A description of the problem.
pub(super) fn validate(schema: &Schema) -> Result<(), String> {
    let invalid = |problem: Problem| {
        format!("Invalid schema definition data for {} schema: {}", schema.kind.name(), problem.into_text())
    };
    match schema.kind {
        SchemaType::Avro | SchemaType::Protobuf | SchemaType::Json => {
            let json = Json::parse(&schema.data).map_err(invalid)?;
            match Avro::parse(&json) {
                // Old clients send a JSON Schema here instead of an Avro schema.
                Err(Problem::Invalid(_)) if schema.kind == SchemaType::Json && matches!(json, Json::Object(_)) => {
                    Ok(())
                }
                parsed => parsed.map(drop).map_err(invalid),
            }
        }
        SchemaType::ProtobufNative => root_message(schema).map(drop),
        SchemaType::KeyValue => key_and_value(schema).and_then(|(key, value)| {
            [key, value].iter().try_for_each(|part| {
                validate(part)?;
                // The REST API returns a part as JSON even if its type needs no definition.
                match part.data.trim_ascii_start().first() {
                    Some(b'[' | b'{') => Json::parse(&part.data).map(drop).map_err(invalid),
                    _ => Ok(()),
                }
            })
        }),
        SchemaType::External => Ok(()),
        // The Python client sends non-empty data for this type.
        SchemaType::String => Ok(()),
        kind if schema.data.is_empty() || kind == SchemaType::None => Ok(()),
        kind => Err(format!(
            "Invalid schema definition data for primitive schemas :length of schema data should be zero, but {} bytes is found: {}",
            schema.data.len(),
            kind.name()
        )),
    }
}

/// Refuses the JSON Schema of an old client, which [`validate`] accepts.
pub(super) fn check_not_legacy(schema: &Schema) -> Result<(), String> {
    match schema.kind {
        SchemaType::Json => {
            Json::parse(&schema.data).and_then(|json| Avro::parse(&json).map(drop)).map_err(|problem| {
                format!(
                    "Invalid schema definition data for JSON schema: {}; write it as an Avro schema, or set \
                 schemaJsonAllowLegacyJacksonFormat=true",
                    problem.into_text()
                )
            })
        }
        SchemaType::KeyValue => {
            key_and_value(schema).and_then(|(key, value)| [key, value].iter().try_for_each(check_not_legacy))
        }
        _ => Ok(()),
    }
}

/// Returns a value that is equal for two schemas that are the same version although their data differs. `None` if only
/// identical data counts.
pub(super) fn identity(schema: &Schema) -> Option<[u8; 32]> {
    let mut hash = Sha256::new();
    hash_text(b'T', schema.kind.name(), &mut hash);
    match schema.kind {
        SchemaType::Avro | SchemaType::Protobuf | SchemaType::Json => {
            let json = Json::parse(&schema.data).ok()?;
            match Avro::parse(&json) {
                Ok(avro) => avro.hash(&mut hash),
                Err(_) => json.hash(&mut hash),
            }
        }
        // Pulsar compares only the bytes. But Hulse has stored versions whose JSON members were sorted on upload.
        SchemaType::KeyValue => {
            let encoding = schema.properties.get("kv.encoding.type").map_or("INLINE", String::as_str);
            hash_text(b'E', encoding, &mut hash);
            let (key, value) = key_and_value(schema).ok()?;
            for part in [key, value] {
                hash_text(b'T', part.kind.name(), &mut hash);
                if !part.data.is_empty() {
                    Json::parse(&part.data).ok()?.hash(&mut hash);
                }
            }
        }
        _ => return None,
    }
    Some(hash.finalize().into())
}

/// Checks a new schema against one earlier version.
///
/// # Errors
/// A description of the incompatibility.
pub(super) fn check(
    before: &Schema,
    new: &Schema,
    strategy: SchemaCompatibility,
    work: &mut Work,
) -> Result<(), String> {
    if strategy == SchemaCompatibility::AlwaysCompatible {
        return Ok(());
    }
    if before.kind != new.kind {
        let (exists, kind) = (before.kind.name(), new.kind.name());
        return Err(format!("Incompatible schema: exists schema type {exists}, new schema type {kind}"));
    }
    if before.data == new.data || new.kind == SchemaType::External {
        return Ok(());
    }
    let unreadable = |problem: Problem| {
        format!(
            "Error during schema compatibility check with strategy {}: org.apache.avro.SchemaValidationException: \
             Unable to read schema: {}",
            strategy.name(),
            problem.into_text()
        )
    };
    // Both definitions are parsed below.
    work.spend((before.data.len() + new.data.len()) / 8).map_err(unreadable)?;
    let is_avro = matches!(new.kind, SchemaType::Avro | SchemaType::Json | SchemaType::Protobuf);
    match new.kind {
        _ if strategy == SchemaCompatibility::AlwaysIncompatible => {
            let why = "Schema compatibility strategy is ALWAYS_INCOMPATIBLE";
            match identity(before) {
                Some(before) if identity(new) == Some(before) => Ok(()),
                _ if is_avro => Err(unreadable(why.into())),
                _ => Err(why.to_owned()),
            }
        }
        _ if is_avro => check_avro(before, new, strategy, work).map_err(unreadable),
        SchemaType::ProtobufNative => match (root_message(before)?, root_message(new)?) {
            (old, new) if old == new => Ok(()),
            (old, new) => Err(format!(
                "Protobuf root message change is not allowed under the '{}' strategy. \
                 Original message name: '{old}', new message name: '{new}'.",
                strategy.name()
            )),
        },
        SchemaType::KeyValue => {
            let ((old_key, old_value), (key, value)) = (key_and_value(before)?, key_and_value(new)?);
            if (old_key.kind, old_value.kind) != (key.kind, value.kind) {
                let [old_key, key, old_value, value] = [old_key, key, old_value, value].map(|part| part.kind.name());
                return Err(format!(
                    "Key schemas or Value schemas are different schema type, from key schema type is {old_key} and to \
                     key schema is {key}, from value schema is {old_value} and to value schema is {value}"
                ));
            }
            check(&old_key, &key, strategy, work)?;
            check(&old_value, &value, strategy, work)
        }
        _ => Ok(()),
    }
}

fn check_avro(before: &Schema, new: &Schema, strategy: SchemaCompatibility, work: &mut Work) -> Result<(), Problem> {
    use SchemaCompatibility::{Backward, BackwardTransitive, Forward, ForwardTransitive};
    let is_json = new.kind == SchemaType::Json;
    let (old_json, new_json) = (Json::parse(&before.data)?, Json::parse(&new.data)?);
    let (old, new) = match (Avro::parse(&old_json), Avro::parse(&new_json)) {
        // The JSON Schema of an old client cannot be compared with anything.
        (Err(Problem::Invalid(_)), _) if is_json => return Ok(()),
        (Ok(_), Err(_)) if is_json && new_json.get("type").and_then(Json::as_str) == Some("object") => return Ok(()),
        (old, new) => (old?, new?),
    };
    let explain = |who: &str, problem: Problem| Problem::Invalid(format!("{who}: {}", problem.into_text()));
    if !matches!(strategy, Forward | ForwardTransitive) {
        new.can_read(&old, work)
            .map_err(|why| explain("the new schema cannot read data of an existing version", why))?;
    }
    if !matches!(strategy, Backward | BackwardTransitive) {
        old.can_read(&new, work)
            .map_err(|why| explain("an existing version cannot read data of the new schema", why))?;
    }
    Ok(())
}

/// Returns the name of the root message type of a PROTOBUF_NATIVE schema.
fn root_message(schema: &Schema) -> Result<String, String> {
    let wrong = |why: Problem| format!("deserialize ProtobufNative Schema failed: {}", why.into_text());
    let json = Json::parse(&schema.data).map_err(wrong)?;
    match ["fileDescriptorSet", "rootMessageTypeName"].map(|name| json.get(name).and_then(Json::as_str)) {
        [Some(_), Some(root)] => check_name_size(root.len()).map(|()| root.to_owned()).map_err(wrong),
        _ => Err(wrong("`fileDescriptorSet` or `rootMessageTypeName` is missing".into())),
    }
}

/// Returns the part of a schema's versions against which a new one is checked.
pub(super) fn checked_versions<T>(versions: &[T], strategy: SchemaCompatibility) -> &[T] {
    &versions[if strategy.is_transitive() { 0 } else { versions.len().saturating_sub(1) }..]
}

/// Splits a KEY_VALUE schema into its two schemas, taking their types from its properties.
fn key_and_value(schema: &Schema) -> Result<(Schema, Schema), String> {
    let wrong =
        || "Invalid schema definition data for KEY_VALUE schema: not a key schema and a value schema".to_owned();
    let (key, value) = schema.key_and_value().ok_or_else(wrong)?;
    let part = |data, name: &str| {
        let kind = schema.properties.get(&format!("{name}.schema.type")).map_or("BYTES", String::as_str);
        let kind = SchemaType::from_name(kind).ok_or_else(wrong)?;
        Ok::<_, String>(Schema { kind, data, properties: Default::default() })
    };
    Ok((part(key, "key")?, part(value, "value")?))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    fn schema(kind: SchemaType, data: &str) -> Schema {
        Schema { kind, data: Bytes::copy_from_slice(data.as_bytes()), properties: Default::default() }
    }

    fn record(fields: &str) -> Schema {
        schema(SchemaType::Avro, &format!(r#"{{"type":"record","name":"R","fields":[{fields}]}}"#))
    }

    const A: &str = r#"{"name":"a","type":"int"}"#;
    const AB: &str = r#"{"name":"a","type":"int"},{"name":"b","type":"int"}"#;
    const AB_DEFAULT: &str = r#"{"name":"a","type":"int"},{"name":"b","type":"int","default":0}"#;

    fn versions(all: &[&str]) -> Vec<Schema> {
        all.iter().copied().map(record).collect()
    }

    fn may_follow(before: &[Schema], new: &Schema, strategy: SchemaCompatibility) -> Result<(), String> {
        let mut work = Work::for_check();
        checked_versions(before, strategy).iter().try_for_each(|before| check(before, new, strategy, &mut work))
    }

    fn is_same(one: &Schema, other: &Schema) -> bool {
        identity(one).is_some_and(|one| identity(other) == Some(one))
    }

    #[test]
    fn refusals_begin_with_the_texts_of_pulsar() {
        let why = may_follow(&versions(&[A]), &record(AB), SchemaCompatibility::Full).unwrap_err();
        let expected = "Error during schema compatibility check with strategy FULL: \
            org.apache.avro.SchemaValidationException: Unable to read schema: the new schema cannot read data of an \
            existing version: field `b` of record `R` was not written and has no default";
        assert_eq!(why, expected);
        let why = validate(&schema(SchemaType::Avro, "{}")).unwrap_err();
        assert_eq!(why, "Invalid schema definition data for AVRO schema: an object without `type`");
    }

    #[test]
    fn a_limit_is_not_escaped_as_an_old_json_schema() {
        let long = format!(r#"{{"type":"record","name":"R","namespace":"{}","fields":[]}}"#, "n".repeat(600));
        assert!(validate(&schema(SchemaType::Json, &long)).unwrap_err().contains("the limit is 512"));
        assert_eq!(validate(&schema(SchemaType::Json, r#"{"type":"object"}"#)), Ok(()));
    }

    #[test]
    fn the_work_of_a_check_is_limited_over_all_versions() {
        let large = record(&format!(r#"{{"name":"a","type":"int","doc":"{}"}}"#, "d".repeat(8000)));
        let (before, mut work) = (record(A), Work { steps_left: 2500 });
        let results = [(); 3].map(|()| check(&before, &large, SchemaCompatibility::FullTransitive, &mut work).is_ok());
        assert_eq!(results, [true, true, false]);
    }

    #[test]
    fn a_key_value_schema_with_sorted_members_is_the_same_version() {
        let pair = |value: &str, encoding: &str| {
            let properties =
                [("key.schema.type", "STRING"), ("value.schema.type", "AVRO"), ("kv.encoding.type", encoding)];
            let properties = properties.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
            Schema { kind: SchemaType::KeyValue, data: Schema::join_key_and_value(b"", value.as_bytes()), properties }
        };
        let sorted = pair(r#"{"fields":[],"name":"R","type":"record"}"#, "INLINE");
        assert!(is_same(&sorted, &pair(r#"{"type":"record","name":"R","fields":[]}"#, "INLINE")));
        assert!(!is_same(&sorted, &pair(r#"{"type":"record","name":"R","fields":[]}"#, "SEPARATED")));
        assert!(!is_same(&sorted, &pair(r#"{"type":"record","name":"Q","fields":[]}"#, "INLINE")));
    }

    #[test]
    fn each_strategy_checks_its_own_direction_of_compatibility() {
        // Each row has the strategy, and whether these are allowed: A to AB, AB to A, A to AB with a default, and AB
        // then A to AB.
        for (strategy, expected) in [
            ("ALWAYS_INCOMPATIBLE", [false, false, false, false]),
            ("ALWAYS_COMPATIBLE", [true, true, true, true]),
            ("BACKWARD", [false, true, true, false]),
            ("FORWARD", [true, false, true, true]),
            ("FULL", [false, false, true, false]),
            ("BACKWARD_TRANSITIVE", [false, true, true, false]),
            ("FORWARD_TRANSITIVE", [true, false, true, true]),
            ("FULL_TRANSITIVE", [false, false, true, false]),
        ] {
            let parsed = SchemaCompatibility::from_name(strategy).unwrap();
            assert_eq!(parsed.name(), strategy);
            let is_compatible = |before: &[&str], new| may_follow(&versions(before), &record(new), parsed).is_ok();
            let found = [
                is_compatible(&[A], AB),
                is_compatible(&[AB], A),
                is_compatible(&[A], AB_DEFAULT),
                is_compatible(&[AB, A], AB),
            ];
            assert_eq!(found, expected, "{strategy}");
        }
        assert_eq!(SchemaCompatibility::from_name("UNDEFINED"), None);
    }

    #[test]
    fn transitive_strategies_look_at_every_version() {
        let before = versions(&[AB, AB_DEFAULT]);
        let text = record(r#"{"name":"a","type":"int"},{"name":"b","type":"long"}"#);
        let is_compatible = |strategy| may_follow(&before, &text, strategy).is_ok();
        assert!(is_compatible(SchemaCompatibility::Backward) && is_compatible(SchemaCompatibility::BackwardTransitive));
        let shorter = record(A);
        let is_compatible = |strategy| may_follow(&before, &shorter, strategy).is_ok();
        assert!(is_compatible(SchemaCompatibility::Forward), "b has a default in the newest version");
        assert!(!is_compatible(SchemaCompatibility::ForwardTransitive), "b has none in the one before");
    }

    #[test]
    fn consumers_must_be_able_to_read() {
        for (strategy, reader, expected) in [
            ("FULL", A, true),
            ("FULL", AB, false),
            ("FORWARD", AB, false),
            ("ALWAYS_COMPATIBLE", AB, true),
            ("BACKWARD_TRANSITIVE", A, true),
        ] {
            let parsed = SchemaCompatibility::from_name(strategy).unwrap();
            let found = may_follow(&versions(&[A]), &record(reader), parsed.for_consumer()).is_ok();
            assert_eq!(found, expected, "{strategy} {reader}");
        }
    }

    #[test]
    fn other_types() {
        let native = |root: &str| {
            let text =
                format!(r#"{{"fileDescriptorSet":"","rootMessageTypeName":"{root}","rootFileDescriptorName":"f"}}"#);
            schema(SchemaType::ProtobufNative, &text)
        };
        let pair = |key: &str, value: &str| {
            let data = Schema::join_key_and_value(key.as_bytes(), value.as_bytes());
            let types = [("key.schema.type", "AVRO"), ("value.schema.type", "AVRO")];
            let properties = types.into_iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
            Schema { kind: SchemaType::KeyValue, data, properties }
        };
        let string = schema(SchemaType::String, "");
        for (before, new, expected) in [
            (string.clone(), schema(SchemaType::Int8, ""), false),
            (string.clone(), schema(SchemaType::String, "null"), true),
            (schema(SchemaType::String, "null"), string.clone(), true),
            (native("a.B"), native("a.B"), true),
            (native("a.B"), native("a.C"), false),
            (pair("\"int\"", "\"int\""), pair("\"int\"", "\"int\" "), true),
            (pair("\"int\"", "\"int\""), pair("\"int\"", "\"long\""), false),
        ] {
            validate(&before).unwrap();
            let found = check(&before, &new, SchemaCompatibility::Full, &mut Work::for_check());
            assert_eq!(found.is_ok(), expected, "{before:?} {new:?} {found:?}");
        }
        for wrong in [
            schema(SchemaType::Avro, "{}"),
            schema(SchemaType::Json, "nope"),
            schema(SchemaType::Int8, "x"),
            schema(SchemaType::ProtobufNative, "{}"),
            schema(SchemaType::KeyValue, "\0\0\0\u{7f}"),
        ] {
            assert!(validate(&wrong).is_err(), "{wrong:?}");
        }
    }

    #[test]
    fn deeply_nested_parts_of_a_key_value_schema_are_refused() {
        let deep = "[".repeat(20_000) + &"]".repeat(20_000);
        for kind in ["BYTES", "NONE", "STRING", "INT8", "AVRO", "JSON", "KEY_VALUE"] {
            for (part, key, value) in [("key", deep.as_str(), ""), ("value", "", deep.as_str())] {
                let data = Schema::join_key_and_value(key.as_bytes(), value.as_bytes());
                let properties = [(format!("{part}.schema.type"), kind.to_owned())].into();
                assert!(validate(&Schema { kind: SchemaType::KeyValue, data, properties }).is_err(), "{part} {kind}");
            }
        }
    }

    #[test]
    fn formatting_and_documentation_do_not_create_a_version() {
        let one = record(A);
        let text = String::from_utf8(one.data.to_vec()).unwrap();
        let spaced = schema(
            SchemaType::Avro,
            &text.replace(':', " : ").replace("\"name\" : \"R\"", "\"name\":\"R\",\"doc\":\"d\""),
        );
        assert_ne!(one.data, spaced.data);
        assert!(is_same(&one, &spaced));
        assert!(!is_same(&one, &record(AB)));
        assert!(!is_same(&schema(SchemaType::Int8, ""), &schema(SchemaType::Int16, "")));
    }
}
