//! Decides whether a new version of a topic's schema is compatible with the earlier ones, by schema type and
//! compatibility strategy. No I/O.

use broker_types::{Schema, SchemaCompatibility, SchemaType, SchemaVersion};
use serde_json::Value;

use super::avro::Avro;

/// Checks that the data is a valid schema of its type.
///
/// # Errors
/// A description of the problem.
pub(super) fn validate(schema: &Schema) -> Result<(), String> {
    match schema.kind {
        SchemaType::Avro | SchemaType::Protobuf => {
            Avro::parse(&schema.data).map(drop).map_err(|why| format!("Invalid schema definition data: {why}"))
        }
        // Old clients send a JSON Schema here instead of an Avro schema.
        SchemaType::Json => match serde_json::from_slice::<Value>(&schema.data) {
            Ok(Value::Object(_)) => Ok(()),
            _ => Avro::parse(&schema.data).map(drop).map_err(|why| format!("Invalid schema definition data: {why}")),
        },
        SchemaType::ProtobufNative => root_message(schema).map(drop),
        SchemaType::KeyValue => key_and_value(schema).and_then(|(key, value)| {
            validate(&key)?;
            validate(&value)
        }),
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

/// Returns whether two definitions count as the same version.
pub(super) fn is_same(one: &Schema, other: &Schema) -> bool {
    if one.kind != other.kind {
        return false;
    }
    if one.data == other.data {
        return true;
    }
    // Whitespace and `doc` attributes do not distinguish versions.
    is_avro(one.kind)
        && match (serde_json::from_slice::<Value>(&one.data), serde_json::from_slice::<Value>(&other.data)) {
            (Ok(mut one), Ok(mut other)) => {
                without_docs(&mut one);
                without_docs(&mut other);
                one == other
            }
            _ => false,
        }
}

fn without_docs(value: &mut Value) {
    match value {
        Value::Object(object) => {
            object.remove("doc");
            object.values_mut().for_each(without_docs);
        }
        Value::Array(all) => all.iter_mut().for_each(without_docs),
        _ => {}
    }
}

fn is_avro(kind: SchemaType) -> bool {
    matches!(kind, SchemaType::Avro | SchemaType::Json | SchemaType::Protobuf)
}

/// Checks that a new version may follow the earlier ones.
///
/// # Errors
/// A description of the incompatibility.
pub(super) fn may_follow(before: &[SchemaVersion], new: &Schema, strategy: SchemaCompatibility) -> Result<(), String> {
    if strategy == SchemaCompatibility::AlwaysCompatible {
        return Ok(());
    }
    let from = if strategy.is_transitive() { 0 } else { before.len().saturating_sub(1) };
    before[from..].iter().try_for_each(|version| check(&version.schema, new, strategy))
}

/// Checks that a consumer can read messages written with these versions.
///
/// # Errors
/// A description of the incompatibility.
pub(super) fn may_consume(
    written: &[SchemaVersion],
    reader: &Schema,
    strategy: SchemaCompatibility,
) -> Result<(), String> {
    may_follow(written, reader, strategy.for_consumer())
}

/// Checks a new schema against one earlier version.
fn check(before: &Schema, new: &Schema, strategy: SchemaCompatibility) -> Result<(), String> {
    use SchemaCompatibility::{
        AlwaysCompatible, AlwaysIncompatible, Backward, BackwardTransitive, Forward, ForwardTransitive, Full,
        FullTransitive,
    };
    if before.kind != new.kind {
        let (exists, kind) = (before.kind.name(), new.kind.name());
        return Err(format!("Incompatible schema: exists schema type {exists}, new schema type {kind}"));
    }
    if before.data == new.data {
        return Ok(());
    }
    if strategy == AlwaysIncompatible {
        return Err("Incompatible schema: the strategy allows no other".to_owned());
    }
    match new.kind {
        SchemaType::Avro | SchemaType::Json | SchemaType::Protobuf => {
            let parse = |schema: &Schema| Avro::parse(&schema.data);
            let (old, new) = match (parse(before), parse(new)) {
                (Ok(old), Ok(new)) => (old, new),
                // An old JSON schema that is not in Avro's syntax cannot be checked.
                (Err(_), _) if new.kind == SchemaType::Json => return Ok(()),
                (Err(why), _) | (_, Err(why)) => return Err(format!("Incompatible schema: {why}")),
            };
            let backward = || new.can_read(&old);
            let forward = || old.can_read(&new);
            match strategy {
                Backward | BackwardTransitive => backward(),
                Forward | ForwardTransitive => forward(),
                Full | FullTransitive => backward().and_then(|()| forward()),
                AlwaysCompatible | AlwaysIncompatible => Ok(()),
            }
            .map_err(|why| format!("Incompatible schema: {why}"))
        }
        SchemaType::ProtobufNative => {
            let (old, new) = (root_message(before)?, root_message(new)?);
            if old == new {
                Ok(())
            } else {
                Err(format!("Protobuf root message isn't allow change: `{old}` became `{new}`"))
            }
        }
        SchemaType::KeyValue => {
            let ((old_key, old_value), (key, value)) = (key_and_value(before)?, key_and_value(new)?);
            check(&old_key, &key, strategy)?;
            check(&old_value, &value, strategy)
        }
        _ => Ok(()),
    }
}

/// Returns the name of the root message type of a PROTOBUF_NATIVE schema.
fn root_message(schema: &Schema) -> Result<String, String> {
    let wrong = |why: &str| format!("Invalid schema definition data: {why}");
    let value: Value = serde_json::from_slice(&schema.data).map_err(|error| wrong(&error.to_string()))?;
    let has_files = value.get("fileDescriptorSet").is_some_and(Value::is_string);
    let root = value.get("rootMessageTypeName").and_then(Value::as_str);
    match root {
        Some(root) if has_files => Ok(root.to_owned()),
        _ => Err(wrong("`fileDescriptorSet` or `rootMessageTypeName` is missing")),
    }
}

/// Splits a KEY_VALUE schema into its two schemas, taking their types from its properties.
fn key_and_value(schema: &Schema) -> Result<(Schema, Schema), String> {
    let wrong = || "Invalid schema definition data: not a key schema and a value schema".to_owned();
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

    fn versions(all: &[&str]) -> Vec<SchemaVersion> {
        let version = |(at, fields): (usize, &&str)| SchemaVersion {
            version: at as i64,
            registered_ms: 0,
            deleted: false,
            schema: record(fields),
        };
        all.iter().enumerate().map(version).collect()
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
            let found = may_consume(&versions(&[A]), &record(reader), parsed).is_ok();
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
            let found = check(&before, &new, SchemaCompatibility::Full);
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
