//! Checks that the required fields of a command are present. The generated decoder does not check this and reads a
//! missing field as zero.

use crate::command::DecodeError;
use crate::proto::base_command::Type;
use crate::wire::Reader;

/// The validation rules of one protobuf message type. `build.rs` generates the table from the `.proto` file.
struct MessageShape {
    name: &'static str,
    /// The number of the field `request_id`.
    request_id: Option<u32>,
    /// The numbers of the required fields, all below 64.
    required: &'static [u32],
    /// The enum fields with their names and known values.
    enums: &'static [(u32, &'static str, &'static [i32])],
    /// The fields that hold nested messages, each with the table index of the nested message's shape.
    nested: &'static [(u32, usize)],
}

include!(concat!(env!("OUT_DIR"), "/required.rs"));

/// Checks the sub-message of a command and all messages nested in it.
pub(crate) fn check_command(command: Type, body: &[u8]) -> Result<(), DecodeError> {
    let base = SHAPES.last().expect("the table ends with BaseCommand");
    let (_, index) =
        base.nested.iter().find(|(number, _)| *number == command as u32).expect("every type has a message");
    let shape = &SHAPES[*index];
    let mut checked = check(command, shape, body, 0);
    if let Err(DecodeError::UnknownValue { request_id, .. }) = &mut checked {
        let mut reader = Reader::new(body);
        while let Some(field) = reader.next_field()? {
            if Some(field.number) == shape.request_id {
                *request_id = Some(field.varint()?);
            }
        }
    }
    checked
}

/// The nesting limit. It is deeper than any message a client builds (schema properties in a SUBSCRIBE are at depth 3).
const MAX_DEPTH: u32 = 8;

fn check(command: Type, shape: &MessageShape, message: &[u8], depth: u32) -> Result<(), DecodeError> {
    if depth > MAX_DEPTH {
        return Err(DecodeError::TooDeep { message: shape.name });
    }
    let mut seen = 0u64;
    let mut reader = Reader::new(message);
    while let Some(field) = reader.next_field()? {
        if let Some((_, index)) = shape.nested.iter().find(|(number, _)| *number == field.number) {
            check(command, &SHAPES[*index], field.bytes()?, depth + 1)?;
        }
        if let Some((_, name, known)) = shape.enums.iter().find(|(number, ..)| *number == field.number)
            && !known.contains(&field.int32()?)
        {
            // An optional value counts as absent, unless its default would open something other than was asked for.
            if shape.required.contains(&field.number) || matches!(command, Type::Producer | Type::Subscribe) {
                let value = field.int32()?;
                return Err(DecodeError::UnknownValue { message: shape.name, field: name, value, request_id: None });
            }
            continue;
        }
        if field.number < u64::BITS {
            seen |= 1 << field.number;
        }
    }
    match shape.required.iter().find(|number| seen & (1 << **number) == 0) {
        Some(field) => Err(DecodeError::NoField { message: shape.name, field: *field }),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generated_table_meets_the_checkers_assumptions() {
        assert_eq!(SHAPES.last().map(|shape| shape.name), Some("BaseCommand"));
        for shape in SHAPES {
            assert!(shape.required.iter().all(|number| *number < u64::BITS), "{}", shape.name);
        }
        let subscribe = SHAPES.iter().find(|shape| shape.name == "CommandSubscribe").unwrap();
        assert_eq!(subscribe.required, [1, 2, 3, 4, 5]);
        assert_eq!(subscribe.enums, [(3, "subType", &[0, 1, 2, 3][..]), (13, "initialPosition", &[0, 1][..])]);
    }
}
