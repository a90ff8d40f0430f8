//! Fuzz targets of this crate, which `cargo xtask fuzz` runs. The server never calls them.

use std::fmt::Debug;

use broker_types::SchemaCompatibility::{AlwaysIncompatible, Backward, Forward, Full};
use broker_types::{Schema, SchemaType, SchemaVersion};
use bytes::Bytes;
use prost::Message;

use crate::avro::Avro;
use crate::formats::{SchemaEntry, SchemaInfo, SchemaLocator};
use crate::rules::{is_same, may_consume, may_follow, validate};

/// Separates the two definitions in an input of [`schema_rules`]. It cannot occur in JSON.
pub const SEPARATOR: u8 = 0xff;

/// Validates and compares two schemas. The input is their type, the type of their parts if they are `KEY_VALUE`
/// schemas, and the two definitions with [`SEPARATOR`] between them.
pub fn schema_rules(input: &[u8]) {
    let [kind, part_kind, definitions @ ..] = input else { return };
    let [Some(kind), Some(part_kind)] = [kind, part_kind].map(|byte| SchemaType::from_wire((*byte).into())) else {
        return;
    };
    let mut definitions = definitions.splitn(2, |byte| *byte == SEPARATOR);
    let [old, new] = std::array::from_fn(|_| Schema {
        kind,
        data: Bytes::copy_from_slice(definitions.next().unwrap_or_default()),
        properties: ["key.schema.type", "value.schema.type"].map(|key| (key.into(), part_kind.name().into())).into(),
    });
    check_against_itself(&old);
    assert_eq!(is_same(&old, &new), is_same(&new, &old));

    let follows = |old, new, strategy| may_follow(&history(old), new, strategy).is_ok();
    let (backward, forward) = (follows(&old, &new, Backward), follows(&old, &new, Forward));
    assert_eq!(follows(&old, &new, Full), backward && forward);
    assert_eq!(may_consume(&history(&old), &new, Full).is_ok(), backward);
    // Swapping the schemas turns backward into forward compatibility. JSON is the exception: if the old schema is not
    // in Avro's syntax, the new one is not checked.
    if kind != SchemaType::Json && part_kind != SchemaType::Json {
        assert_eq!(follows(&new, &old, Backward), forward);
    }
}

/// Decodes the stored forms of schemas. Whatever is accepted is unchanged by encoding and decoding it again.
pub fn schema_formats(input: &[u8]) {
    check_round_trip::<SchemaLocator>(input);
    check_round_trip::<SchemaEntry>(input);
    check_round_trip::<SchemaInfo>(input);
}

fn check_against_itself(schema: &Schema) {
    assert!(is_same(schema, schema));
    assert_eq!(may_follow(&history(schema), schema, AlwaysIncompatible), Ok(()));
    if validate(schema).is_ok() && schema.kind == SchemaType::Avro {
        // Identical definitions are equal without being parsed. Append a space to exercise the full comparison.
        assert!(is_same(schema, &Schema { data: [&schema.data[..], b" "].concat().into(), ..schema.clone() }));
        let avro = Avro::parse(&schema.data).expect("the schema is valid");
        if let Err(why) = avro.can_read(&avro) {
            assert!(why.contains("too complex"), "a schema cannot read itself: {why}");
        }
    }
}

fn history(schema: &Schema) -> [SchemaVersion; 1] {
    [SchemaVersion { version: 0, registered_ms: 0, deleted: false, schema: schema.clone() }]
}

fn check_round_trip<M: Message + Default + PartialEq + Debug>(input: &[u8]) {
    if let Ok(message) = M::decode(input) {
        assert_eq!(M::decode(&message.encode_to_vec()[..]), Ok(message));
    }
}
