//! Whether one Protobuf file can read the messages of another, by the rules of Confluent's registry.

use protox::prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};
use runtime::HashSet;

use super::Protobuf;
use crate::limits::Problem;

/// A reader's and a writer's message type.
type Pair = (MessageDescriptor, MessageDescriptor);

impl Protobuf {
    pub(crate) fn can_read(&self, writer: &Protobuf) -> Result<(), Problem> {
        if self.0.package_name() != writer.0.package_name() {
            return Err("the package differs".into());
        }
        let mut pending = Vec::new();
        let own = writer.0.parent_pool().all_messages().filter(|message| message.parent_file() == writer.0);
        for written in own.filter(|message| !message.is_map_entry()) {
            let read = self.message_named(written.full_name());
            pending.push((read.ok_or_else(|| format!("message `{}` is missing", written.full_name()))?, written));
        }
        let mut seen = HashSet::default();
        while let Some((read, written)) = pending.pop() {
            if seen.insert([&read, &written].map(|message| message.full_name().to_owned())) {
                check_fields(&read, &written, &mut pending)?;
                check_oneofs(&read, &written)?;
            }
        }
        Ok(())
    }
}

fn check_fields(reader: &MessageDescriptor, writer: &MessageDescriptor, pending: &mut Vec<Pair>) -> Result<(), String> {
    for field in reader.fields().chain(writer.fields()) {
        let why = match (reader.get_field(field.number()), writer.get_field(field.number())) {
            (Some(read), Some(written)) if !has_same_encoding(&read, &written, pending) => "changes its encoding",
            (None, _) | (_, None) if field.is_required() => "is required, and only one side has it",
            _ => continue,
        };
        return Err(format!("field `{}` {why}", field.full_name()));
    }
    Ok(())
}

fn has_same_encoding(read: &FieldDescriptor, written: &FieldDescriptor, pending: &mut Vec<Pair>) -> bool {
    match (family(read.kind()), family(written.kind())) {
        (Kind::Message(one), Kind::Message(other)) => {
            let local = |message: &MessageDescriptor| {
                let name = message.full_name()[message.package_name().len()..].trim_start_matches('.');
                (!message.is_map_entry()).then(|| name.to_owned())
            };
            let is_same = local(&one) == local(&other);
            pending.push((one, other));
            is_same
        }
        (Kind::Bytes, Kind::Bytes) => true,
        // Repeated numbers are packed. Confluent compares only the labels that the text has.
        (one, other) => {
            let has_label = |field: &FieldDescriptor| !super::printing::label(field).is_empty();
            one == other && (read.cardinality() == written.cardinality() || !has_label(read) || !has_label(written))
        }
    }
}

/// Returns one type for all those that may replace each other.
fn family(kind: Kind) -> Kind {
    match kind {
        Kind::Int32 | Kind::Uint32 | Kind::Uint64 | Kind::Bool | Kind::Enum(_) => Kind::Int64,
        Kind::Sint32 => Kind::Sint64,
        Kind::Sfixed32 => Kind::Fixed32,
        Kind::Sfixed64 => Kind::Fixed64,
        Kind::String => Kind::Bytes,
        other => other,
    }
}

fn check_oneofs(reader: &MessageDescriptor, writer: &MessageDescriptor) -> Result<(), String> {
    let mut names = HashSet::default();
    for oneof in reader.oneofs() {
        let written: Vec<_> = oneof.fields().filter_map(|field| writer.get_field(field.number())).collect();
        let origins: Vec<_> = written.iter().map(FieldDescriptor::containing_oneof).collect();
        if origins.windows(2).any(|pair| pair[0].is_none() || pair[0] != pair[1]) {
            return Err(format!("oneof `{}` joins fields that could be set together", oneof.full_name()));
        }
        names.insert(oneof.name().to_owned());
    }
    for oneof in writer.oneofs().filter(|oneof| !oneof.is_synthetic()) {
        let kept = oneof.fields().filter(|field| reader.get_field(field.number()).is_some()).count();
        if kept < oneof.fields().len() && (kept > 0 || names.contains(oneof.name())) {
            return Err(format!("a field of oneof `{}` is missing", oneof.full_name()));
        }
    }
    Ok(())
}
