//! Decodes JSON into columns. Members are found by name, and unknown ones are ignored.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use jiter::{Jiter, JiterError, Peek};
use values::decimal;

use super::column::{Column, Corrupt, Effort, Kind, Scalar};

/// How a message has its bytes in strings.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ByteForm {
    Base64,
    Plain,
}

pub(super) fn decode(bytes: &[u8], column: &mut Column, effort: &mut Effort) -> Result<(), Corrupt> {
    // Python writes NaN and Infinity without quotes.
    let mut input = Jiter::new(bytes).with_allow_inf_nan();
    let first = input.peek().map_err(invalid)?;
    let form = if values::json::has_plain_bytes(bytes) { ByteForm::Plain } else { ByteForm::Base64 };
    read(&mut input, first, form, column, effort)?;
    input.finish().map_err(invalid)
}

fn invalid(_: JiterError) -> Corrupt {
    "the message is not valid JSON"
}

/// The recursion is as deep as the column's type.
fn read(
    input: &mut Jiter<'_>,
    first: Peek,
    form: ByteForm,
    column: &mut Column,
    effort: &mut Effort,
) -> Result<(), Corrupt> {
    match (first, column.kind()) {
        (Peek::Null, _) => {
            input.known_null().map_err(invalid)?;
            column.push_null();
        }
        (Peek::Object, Kind::Struct(_)) => read_object(input, form, column, effort)?,
        (Peek::Array, Kind::List(_)) => {
            let items = column.items().expect("it is a list");
            let mut next = input.known_array().map_err(invalid)?;
            while let Some(first) = next {
                effort.spend(items.width())?;
                read(input, first, form, items, effort)?;
                next = input.array_step().map_err(invalid)?;
            }
            column.close();
        }
        (Peek::String, Kind::Bytes) if form == ByteForm::Base64 => {
            match STANDARD.decode(input.known_str().map_err(invalid)?) {
                Ok(bytes) => column.push(Scalar::Bytes(&bytes), effort),
                Err(_) => column.push_mismatch(effort),
            }
        }
        (Peek::String, kind) if *kind != Kind::Json => {
            column.push(Scalar::Text(input.known_str().map_err(invalid)?), effort);
        }
        (_, Kind::Json | Kind::Text) => column.push(Scalar::Bytes(raw(input, first)?), effort),
        (Peek::True | Peek::False, _) => column.push(Scalar::Bool(input.known_bool(first).map_err(invalid)?), effort),
        (Peek::Object | Peek::Array, _) => {
            raw(input, first)?;
            column.push_mismatch(effort);
        }
        (_, kind) => {
            let digits = std::str::from_utf8(input.known_number_bytes(first).map_err(invalid)?).unwrap_or_default();
            match number(digits, kind) {
                Some(number) => column.push(number, effort),
                None => column.push_mismatch(effort),
            }
        }
    }
    Ok(())
}

/// Reads a number straight into the type of its column. A detour through a double could change it.
fn number<'a>(digits: &'a str, kind: &Kind) -> Option<Scalar<'a>> {
    let is_word = || !digits.ends_with(|last: char| last.is_ascii_digit());
    let float = |number: f64| (number.is_finite() || is_word()).then_some(Scalar::Float(number));
    match kind {
        Kind::Decimal { .. } => Some(Scalar::Text(digits)),
        Kind::Float32 => float(digits.parse::<f32>().ok()?.into()),
        Kind::Float64 => float(digits.parse().ok()?),
        _ => digits.parse().ok().or_else(|| decimal::scaled_integer(digits, 0)?.try_into().ok()).map(Scalar::Int),
    }
}

fn read_object(input: &mut Jiter<'_>, form: ByteForm, column: &mut Column, effort: &mut Effort) -> Result<(), Corrupt> {
    let rows = column.len();
    let mut expected = 0;
    let mut next = input.known_object().map_err(invalid)?;
    while let Some(name) = next {
        // Members usually come in the order of the schema.
        let fields = column.kind().fields();
        let index = (expected..fields.len()).chain(0..expected).find(|index| fields[*index].0 == name);
        if index != Some(expected) {
            effort.spend(fields.len() / 64)?;
        }
        expected = index.map_or(expected, |index| index + 1);
        let first = input.peek().map_err(invalid)?;
        match index.and_then(|index| column.field(index)) {
            Some(field) => {
                // Of two members with the same name, the last one counts.
                if field.len() > rows {
                    effort.spend(field.width())?;
                    field.truncate(rows);
                }
                read(input, first, form, field, effort)?;
            }
            None => input.known_skip(first).map_err(invalid)?,
        }
        next = input.next_key().map_err(invalid)?;
    }
    column.close();
    Ok(())
}

/// Skips a value and returns its text.
fn raw<'a>(input: &mut Jiter<'a>, first: Peek) -> Result<&'a [u8], Corrupt> {
    let start = input.current_index();
    input.known_skip(first).map_err(invalid)?;
    Ok(input.slice_to_current(start))
}
