//! Results as text, for outputs that have no nested types.

use std::borrow::Cow;
use std::sync::Arc;

use datafusion::arrow::array::{Array, ArrayRef, AsArray as _, StringArray};
use datafusion::arrow::datatypes::{DataType, Field, FieldRef, Float32Type, Float64Type};
use datafusion::arrow::error::ArrowError;
use datafusion::arrow::json::writer::{Encoder, EncoderFactory, EncoderOptions, NullableEncoder, make_encoder};
use datafusion::arrow::util::display::{ArrayFormatter, FormatOptions};
use datafusion_functions_json::{JsonUnionEncoder, JsonUnionValue};
use serde_json::Value;
use values::Times;

/// Arrow writes NaN and the infinities as null. This writes them as strings, as PostgreSQL does.
#[derive(Debug)]
struct NonFinite;

struct Floats(Vec<values::Value<'static>>);

impl EncoderFactory for NonFinite {
    fn make_default_encoder<'a>(
        &self,
        _: &'a FieldRef,
        array: &'a dyn Array,
        _: &'a EncoderOptions,
    ) -> Result<Option<NullableEncoder<'a>>, ArrowError> {
        let floats = if let Some(floats) = array.as_primitive_opt::<Float32Type>()
            && !floats.values().iter().all(|one| one.is_finite())
        {
            floats.values().iter().copied().map(values::Value::Float).collect()
        } else if let Some(doubles) = array.as_primitive_opt::<Float64Type>()
            && !doubles.values().iter().all(|one| one.is_finite())
        {
            doubles.values().iter().copied().map(values::Value::Double).collect()
        } else {
            return Ok(None);
        };
        Ok(Some(NullableEncoder::new(Box::new(Floats(floats)), array.nulls().cloned())))
    }
}

impl Encoder for Floats {
    fn encode(&mut self, row: usize, out: &mut Vec<u8>) {
        self.0[row].write_json(out, Times::Text);
    }
}

/// Formats each value. Lists, structs and maps become JSON, and bytes become hexadecimal digits.
pub fn to_text(array: &ArrayRef) -> Result<StringArray, ArrowError> {
    if array.data_type().is_nested()
        && let Some(json) = encode(array)
    {
        return Ok(json);
    }
    let formatter = ArrayFormatter::try_new(array, &FormatOptions::default().with_display_error(true))?;
    let nulls = array.logical_nulls();
    let is_valid = |row| nulls.as_ref().is_none_or(|nulls| nulls.is_valid(row));
    Ok((0..array.len()).map(|row| is_valid(row).then(|| formatter.value(row).to_string())).collect())
}

/// Formats each value as JSON.
pub fn to_json(array: &ArrayRef) -> Result<StringArray, ArrowError> {
    match encode(array) {
        Some(json) => Ok(json),
        None => Ok(to_text(array)?.iter().map(|text| text.map(|text| Value::from(text).to_string())).collect()),
    }
}

/// Returns `None` for a type that has no JSON form.
fn encode(array: &ArrayRef) -> Option<StringArray> {
    if let Some(union) = array.as_union_opt() {
        let values = JsonUnionEncoder::from_union(union.clone())?;
        let text = |row| match values.get_value(row) {
            JsonUnionValue::JsonNull => None,
            JsonUnionValue::Bool(flag) => Some(flag.to_string()),
            JsonUnionValue::Int(number) => Some(number.to_string()),
            JsonUnionValue::Float(number) => Some(Value::from(number).to_string()),
            JsonUnionValue::Str(text) => Some(Value::from(text).to_string()),
            JsonUnionValue::Array(json) | JsonUnionValue::Object(json) => Some(json.to_owned()),
        };
        return Some((0..array.len()).map(text).collect());
    }
    let field = Arc::new(Field::new("", array.data_type().clone(), true));
    let options = EncoderOptions::default().with_explicit_nulls(true).with_encoder_factory(Arc::new(NonFinite));
    let mut encoder = make_encoder(&field, array, &options).ok()?;
    let text = |row| {
        (!encoder.is_null(row)).then(|| {
            let mut bytes = Vec::new();
            encoder.encode(row, &mut bytes);
            String::from_utf8_lossy(&bytes).into_owned()
        })
    };
    Some((0..array.len()).map(text).collect())
}

pub fn is_text(data_type: &DataType) -> bool {
    match data_type {
        DataType::Dictionary(_, values) => is_text(values),
        other => other.is_string(),
    }
}

/// Puts `'` before text that a spreadsheet would take for a formula.
pub fn without_formula(text: &str) -> Cow<'_, str> {
    let is_formula = text.starts_with(['=', '+', '-', '@', '\t', '\r']) && text.parse::<f64>().is_err();
    if is_formula { format!("'{text}").into() } else { text.into() }
}
