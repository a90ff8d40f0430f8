//! Entry points for fuzzing the parsers of this crate. Each panics on a finding. The parts of an input are its lines.

use crate::avro::Schema;
use crate::change::Table;
use crate::{Times, Type, Value, json};

/// The input is a schema, and bytes that are read as Avro and as JSON.
pub fn avro(input: &[u8]) {
    let [schema, bytes] = lines(input);
    let Some(schema) = Schema::parse(schema) else { return };
    drop(schema.columns());
    schema.decode(bytes).iter().for_each(convert);
    if let Ok(mut value) = json::parse(bytes) {
        schema.annotate(schema.root, &mut value);
        convert(&value);
    }
}

/// The input is the two properties of a change event, and its payload.
pub fn change_event(input: &[u8]) {
    let [types, exact, payload] = lines(input);
    let Ok(table) = Table::parse(&String::from_utf8_lossy(types)) else { return };
    if let Ok(Value::Record(mut row)) = json::parse(payload) {
        let property = std::str::from_utf8(exact).ok();
        drop(crate::change::refuse_ambiguous(&row, property.unwrap_or_default(), |_, _| true));
        for properties in [[property, None, property], [None, property, None]] {
            drop(table.restore(&mut row, properties, |_, _| true));
        }
    }
    if let Ok(Some(change)) = table.change(payload, std::str::from_utf8(exact).ok()) {
        change.before().iter().chain([&change.row]).flat_map(|row| &row.0).for_each(|(_, value)| convert(value));
    }
}

/// The input is read as messages of some well-known types, which have maps, lists, enums and times.
pub fn protobuf_values(input: &[u8]) {
    let pool = prost_reflect::DescriptorPool::global();
    for name in ["Struct", "Timestamp", "FileDescriptorProto"] {
        let message = pool.get_message_by_name(&format!("google.protobuf.{name}")).expect("the library has it");
        crate::protobuf::decode(&message, input).iter().for_each(convert);
    }
}

/// The input is the name of a type, and the text of a value.
pub fn texts(input: &[u8]) {
    let [name, text] = lines(input).map(String::from_utf8_lossy);
    Type::named(&name).and_then(|of| of.parse(text)).iter().for_each(convert);
}

fn lines<const N: usize>(input: &[u8]) -> [&[u8]; N] {
    let mut lines = input.splitn(N, |byte| *byte == b'\n');
    std::array::from_fn(|_| lines.next().unwrap_or_default())
}

fn convert(value: &Value<'_>) {
    let _ = (value.exact_integer(), value.exact_f32());
    for text in [Times::Numbers, Times::Text].map(|times| value.to_json(times)) {
        assert!(json::is_valid(&text), "{text}");
    }
}

/// Calls `parse` with seeded mutations of `valid`.
#[cfg(test)]
pub(crate) fn mutate(valid: &[u8], parse: fn(&[u8])) {
    use rand::{RngExt, SeedableRng};
    let mut random = rand::rngs::SmallRng::seed_from_u64(1);
    for _ in 0..500 {
        let (mut bytes, [from, to]) = (valid.to_vec(), [(); 2].map(|()| random.random_range(0..valid.len())));
        bytes[to] = if random.random() { valid[from] } else { random.random() };
        parse(&bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_texts_are_read_as_they_are_written() {
        for (name, text) in [
            ("unsigned", "18446744073709551615"),
            ("decimal(5,2)", "-1.50"),
            ("double", "NaN"),
            ("json", "[1, 2]"),
            ("bits(3)", "001"),
            ("duration(2)", "-838:59:59.01"),
            ("zonedtime", "24:00:00-05:30"),
            ("instant(6)", "-0043-03-15T01:02:03.5Z"),
            ("datetime(0)", "0000-00-00T00:00:00"),
            ("date", "-infinity"),
            ("geometry", "0107000020e610000000000000"),
            ("int(32)[]", "[0:0]={1}"),
        ] {
            let of = Type::named(name).unwrap();
            assert_eq!((&*of.to_string(), &*of.parse(text.into()).unwrap().text()), (name, text));
            mutate(format!("{name}\n{text}").as_bytes(), texts);
        }
    }
}
