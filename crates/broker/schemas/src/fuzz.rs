//! Fuzz targets of this crate, which `cargo xtask fuzz` runs. The server never calls them.

use std::fmt::Debug;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use broker_types::SchemaCompatibility::{AlwaysIncompatible, Backward, Forward, Full};
use broker_types::{Schema, SchemaType};
use bytes::Bytes;
use prost::Message;
use pulsar_proto::PayloadBlock;
use pulsar_proto::batch::BatchBuilder;
use pulsar_proto::proto::{MessageMetadata, SingleMessageMetadata};

use crate::formats::{SchemaEntry, SchemaInfo, SchemaLocator};
use crate::limits::Work;
use crate::rules::{check, identity, validate};
use crate::subjects::changes::Changes;
use crate::subjects::definition::{Resolved, Root, convert};
use crate::subjects::{Definition, Format, Index, Style};
use crate::translation::entry::{Ids, Plan, Target, Unpacked};
use crate::translation::keys::KeySchema;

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

    let follows = |old, new, strategy| check(old, new, strategy, &mut Work::for_check()).is_ok();
    let (backward, forward) = (follows(&old, &new, Backward), follows(&old, &new, Forward));
    assert_eq!(follows(&old, &new, Full), backward && forward);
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
    check_round_trip::<Changes>(input);
    let mut index = Index::default();
    [input, &input[input.len() / 2..]].into_iter().flat_map(Changes::decode).for_each(|changes| index.apply(changes));
}

/// Registers two versions of a subject, and translates a batch. The input is their format, where 3 means an encoded
/// descriptor, and then the two schemas and any number of values, with [`SEPARATOR`] between them.
pub fn schema_subjects(input: &[u8]) {
    let [kind, rest @ ..] = input else { return };
    let format = Format::try_from(i32::from(*kind)).unwrap_or(Format::Protobuf);
    let mut parts = rest.split(|byte| *byte == SEPARATOR);
    let versions: [_; 2] = std::array::from_fn(|_| {
        let part = parts.next().unwrap_or_default();
        let text = if *kind == 3 { BASE64_STANDARD.encode(part) } else { String::from_utf8_lossy(part).into_owned() };
        Resolved { definition: Definition { format, text, references: Vec::new() }, imports: Vec::new() }
    });
    if versions.iter().any(|version| version.guid().is_err()) {
        return;
    }
    [Style::Canonical, Style::Normalized].into_iter().for_each(|style| drop(versions[0].in_style(style)));
    let _ = versions[1].follows(&versions[0], Full, &mut Work::for_check());
    let keys =
        (1..).zip(&versions).filter_map(|(id, one)| Some((id, std::sync::Arc::new(KeySchema::new(one)?)))).collect();
    let of_topic = versions.map(|version| version.for_topic(&Root::Preferably(String::new())).ok().flatten());
    of_topic.iter().flatten().for_each(|schema| drop(convert(schema)));

    let mut batch = BatchBuilder::new();
    for value in parts {
        let (partition_key, partition_key_b64_encoded) = (Some(BASE64_STANDARD.encode(value)), Some(true));
        batch.push(SingleMessageMetadata { partition_key, partition_key_b64_encoded, ..Default::default() }, value);
    }
    let metadata = MessageMetadata { num_messages_in_batch: Some(batch.count() as i32), ..Default::default() };
    let unpack = |entry| Unpacked::new(entry, 1 << 20).expect("the batch is well-formed");
    let before = unpack(PayloadBlock::build(&metadata, &batch.finish()).into_bytes());
    let ids = Ids {
        formats: [(1, format), (2, format)].into(),
        by_guid: Default::default(),
        record_types: Default::default(),
        last_id: 3,
    };
    let targets = before.survey(&ids, &ids).written.into_iter().map(|written| Target {
        version: written.id.into(),
        is_bytes: of_topic[written.id as usize - 1].as_ref().is_some_and(crate::avro::Avro::is_bytes),
        schema: of_topic[written.id as usize - 1].clone(),
        written,
    });
    let foreign = before.foreign(&ids, &Vec::from_iter(of_topic.iter().flatten().map(|schema| schema.data.clone())));
    let after = before.rewrite(&ids, &ids, Plan { targets: targets.collect(), keys, foreign });
    assert_eq!(unpack(after).messages().count(), before.messages().count());
}

fn check_against_itself(schema: &Schema) {
    assert_eq!(check(schema, schema, AlwaysIncompatible, &mut Work::for_check()), Ok(()));
    if validate(schema).is_ok() && schema.kind == SchemaType::Avro {
        // Identical definitions are equal without being parsed. Append a space to exercise the full comparison.
        let spaced = Schema { data: [&schema.data[..], b" "].concat().into(), ..schema.clone() };
        assert!(identity(schema).is_some() && identity(schema) == identity(&spaced));
        if let Err(why) = check(schema, &spaced, Full, &mut Work::for_check()) {
            assert!(why.contains("too complex"), "a schema cannot read itself: {why}");
        }
    }
}

fn check_round_trip<M: Message + Default + PartialEq + Debug>(input: &[u8]) {
    if let Ok(message) = M::decode(input) {
        assert_eq!(M::decode(&message.encode_to_vec()[..]), Ok(message));
    }
}
