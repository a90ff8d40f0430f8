//! Formats JSON as Java's `toString` formats the same objects: `{sub=alice, exp=1798148706}`.

use std::fmt;

use serde::de::{Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};

/// Formats `json`, keeping the order of its fields. Returns `None` if it is not valid JSON.
pub(super) fn text(json: &[u8]) -> Option<String> {
    serde_json::from_slice(json).ok().map(|Text(text)| text)
}

/// Any JSON value, deserialized directly into its Java notation.
struct Text(String);

impl<'de> Deserialize<'de> for Text {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(AnyValue).map(Text)
    }
}

/// The serde visitor that builds a [`Text`].
struct AnyValue;

impl<'de> Visitor<'de> for AnyValue {
    type Value = String;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JSON")
    }

    fn visit_bool<E>(self, value: bool) -> Result<String, E> {
        Ok(value.to_string())
    }

    fn visit_i64<E>(self, value: i64) -> Result<String, E> {
        Ok(value.to_string())
    }

    fn visit_u64<E>(self, value: u64) -> Result<String, E> {
        Ok(value.to_string())
    }

    fn visit_f64<E>(self, value: f64) -> Result<String, E> {
        // `Debug` always prints a decimal point, as Java does.
        Ok(format!("{value:?}"))
    }

    fn visit_str<E>(self, value: &str) -> Result<String, E> {
        Ok(value.to_owned())
    }

    fn visit_unit<E>(self) -> Result<String, E> {
        Ok("null".to_owned())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut values: A) -> Result<String, A::Error> {
        let mut texts = Vec::new();
        while let Some(Text(text)) = values.next_element()? {
            texts.push(text);
        }
        Ok(format!("[{}]", texts.join(", ")))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut pairs: A) -> Result<String, A::Error> {
        let mut texts = Vec::new();
        while let Some((Text(key), Text(value))) = pairs.next_entry()? {
            texts.push(format!("{key}={value}"));
        }
        Ok(format!("{{{}}}", texts.join(", ")))
    }
}

#[cfg(test)]
mod tests {
    use super::text;

    #[test]
    fn objects_as_java_prints_them() {
        for (json, expected) in [
            ("{\"sub\":\"a\",\"exp\":1829681182}", Some("{sub=a, exp=1829681182}")),
            ("{\"z\":[1,\"b\",null],\"a\":{\"x\":true},\"f\":1.0}", Some("{z=[1, b, null], a={x=true}, f=1.0}")),
            ("{}", Some("{}")),
            ("{", None),
        ] {
            assert_eq!(text(json.as_bytes()).as_deref(), expected);
        }
    }
}
