//! Converts between typed values and plain JSON.

use std::borrow::Cow;
use std::collections::HashMap;

use serde_json::{Number, Value};
use values::{BadRecord, Times, Value as Typed};

/// A number that is no integer of 64 bits becomes the nearest double. [`values::json`] keeps all digits.
pub(crate) fn parse(bytes: &[u8]) -> Result<Value, BadRecord> {
    serde_json::from_slice(bytes).map_err(|error| format!("the record is not valid JSON: {error}").into())
}

/// Calls `change` for everything in a value that is neither an array nor a record.
pub fn for_each_scalar(value: &mut Typed<'_>, change: fn(&mut Typed<'_>)) {
    match value {
        Typed::Array(items) => items.iter_mut().for_each(|item| for_each_scalar(item, change)),
        Typed::Record(fields) => fields.0.iter_mut().for_each(|(_, field)| for_each_scalar(field, change)),
        scalar => change(scalar),
    }
}

/// Turns floats into doubles, and bytes into text with one character for each, for a target that has neither.
pub fn make_plain(value: &mut Typed<'_>) {
    for_each_scalar(value, |scalar| match scalar {
        Typed::Float(number) => *scalar = Typed::Double((*number).into()),
        Typed::Bytes(bytes) => *scalar = Typed::Text(bytes.iter().copied().map(char::from).collect()),
        _ => {}
    });
}

/// Returns the text of a value, with its times in the given form.
pub fn text_of<'a>(value: &'a Typed<'_>, times: Times) -> Cow<'a, str> {
    match value {
        Typed::Array(_) | Typed::Record(_) => value.to_json(times).into(),
        _ => value
            .count()
            .filter(|_| times == Times::Numbers)
            .map_or_else(|| value.text(), |count| count.to_string().into()),
    }
}

/// Converts a value of Avro that has no logical types. Bytes become a string with one character for each byte.
pub(crate) fn of_avro(value: values::Value<'_>) -> Result<Value, &'static str> {
    Ok(match value {
        Typed::Null => Value::Null,
        Typed::Bool(flag) => flag.into(),
        Typed::Int(number) => number.into(),
        Typed::Float(_) | Typed::Double(_) => {
            value.exact_f64().and_then(Number::from_f64).ok_or("a number is not finite")?.into()
        }
        Typed::Bytes(bytes) => Value::String(bytes.iter().copied().map(char::from).collect()),
        Typed::Array(items) => return items.into_iter().map(of_avro).collect(),
        Typed::Record(fields) => {
            return fields.0.into_iter().map(|(name, value)| Ok((name, of_avro(value)?))).collect();
        }
        other => other.text().into(),
    })
}

/// Replaces the values of `output` that `plain` has in the same place with those of `typed`, which is `plain` with its
/// logical types. Returns whether that has changed any.
pub(crate) fn restore_types<'a>(output: &mut Typed<'a>, plain: &Value, typed: Typed<'a>) -> bool {
    let mut has_changed = false;
    match (output, typed) {
        (Typed::Record(fields), Typed::Record(typed)) => {
            let mut typed: HashMap<_, _> = typed.0.into_iter().collect();
            for (name, field) in &mut fields.0 {
                has_changed |= typed.remove(&**name).is_some_and(|typed| restore_types(field, &plain[&**name], typed));
            }
        }
        (Typed::Array(items), Typed::Array(typed)) => {
            for (index, (item, typed)) in items.iter_mut().zip(typed).enumerate() {
                has_changed |= restore_types(item, &plain[index], typed);
            }
        }
        (output, typed) => {
            let is_passed_on = match output {
                Typed::Int(number) => plain.as_i64() == Some(*number),
                Typed::Text(text) => plain.as_str() == Some(&**text),
                _ => false,
            };
            if is_passed_on && *output != typed {
                (*output, has_changed) = (typed, true);
            }
        }
    }
    has_changed
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};
    use serde_json::json;

    use super::parse;

    #[test]
    fn doubles_keep_every_bit() {
        let mut random = StdRng::seed_from_u64(1);
        for double in (0..10_000).map(|_| f64::from_bits(random.random())).filter(|double| double.is_finite()) {
            let parsed = parse(format!("{double:e}").as_bytes()).unwrap();
            assert_eq!(parsed.as_f64().map(f64::to_bits), Some(double.to_bits()));
        }
    }

    #[test]
    fn only_one_valid_value_is_accepted() {
        let all = json!({"b": [null, true, {}, [], "é\n\0"], "a": [i64::MIN, u64::MAX, 2.0, 1e20]});
        assert_eq!(parse(format!(" {all:#}\n").as_bytes()), Ok(all));
        let deep = "[".repeat(100_000);
        for text in ["", "x", "{", "[1,]", r#"{"a":1,}"#, "{} {}", "NaN", "-", "01", "1e999", r#""\ud800""#, &deep] {
            assert!(parse(text.as_bytes()).is_err(), "{text:.20}");
        }
        assert!(parse(b"\"\xff\"").is_err());
    }
}
