//! Floating-point numbers in JSON. As Java writes them, each has the fewest digits that identify it, and NaN and the
//! infinities are the strings `"NaN"`, `"Infinity"` and `"-Infinity"`.

use serde_json::Value;

/// Returns the JSON of a double.
pub fn of_double(number: f64) -> Value {
    match number {
        f64::INFINITY => "Infinity".into(),
        f64::NEG_INFINITY => "-Infinity".into(),
        _ if number.is_nan() => "NaN".into(),
        _ => number.into(),
    }
}

/// Returns the JSON of a float: `0.1`, where the same value as a double would be `0.10000000149011612`.
pub fn of_float(number: f32) -> Value {
    of_double(format!("{number:e}").parse().expect("a float is printed as a number"))
}

/// Returns the nearest double, or `None` if the value is no number.
pub fn to_double(value: &Value) -> Option<f64> {
    match value.as_str() {
        Some(name @ ("NaN" | "Infinity" | "-Infinity")) => name.parse().ok(),
        _ => value.as_f64(),
    }
}

/// Returns the nearest float, or `None` if the value is no number or too large.
pub fn to_float(value: &Value) -> Option<f32> {
    match value {
        // The digits are rounded once. Rounding their double again would turn `7.038531e-26` into its neighbour.
        Value::Number(number) => number.to_string().parse().ok().filter(|float: &f32| float.is_finite()),
        _ => to_double(value).map(|not_finite| not_finite as f32),
    }
}
