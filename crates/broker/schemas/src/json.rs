//! A compact JSON tree with a limit on its size. `serde_json::Value` takes up to a hundred times the size of its text.

use std::borrow::Cow;
use std::cell::Cell;
use std::fmt;

use serde::de::{DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor};
use serde_json::Number;
use sha2::{Digest as _, Sha256};

use super::limits::{MAX_VALUES, Problem};

#[derive(Debug)]
pub(super) enum Json {
    Null,
    Bool(bool),
    Number(Number),
    String(Box<str>),
    Array(Box<[Json]>),
    /// The members, sorted by their unique names.
    Object(Box<[(Box<str>, Json)]>),
}

impl Json {
    /// Parses a definition. Like Avro's Java parser, this allows comments and replaces invalid UTF-8.
    pub(super) fn parse(data: &[u8]) -> Result<Self, Problem> {
        let (data, values) = (without_comments(data), Cell::new(0));
        let text = String::from_utf8_lossy(&data);
        let mut parser = serde_json::Deserializer::from_str(&text);
        let parsed = Counted(&values).deserialize(&mut parser).and_then(|json| parser.end().map(|()| json));
        parsed.map_err(|error| match values.get() > MAX_VALUES {
            true => Problem::TooLarge(format!("it has more than {MAX_VALUES} JSON values")),
            false => Problem::Invalid(format!("not JSON: {error}")),
        })
    }

    pub(super) fn get(&self, name: &str) -> Option<&Json> {
        let Json::Object(members) = self else { return None };
        members.binary_search_by(|(other, _)| (**other).cmp(name)).ok().map(|index| &members[index].1)
    }

    pub(super) fn as_str(&self) -> Option<&str> {
        if let Json::String(text) = self { Some(text) } else { None }
    }

    pub(super) fn as_array(&self) -> Option<&[Json]> {
        if let Json::Array(items) = self { Some(items) } else { None }
    }

    /// Returns the members of an object. Any other value has none.
    pub(super) fn members(&self) -> impl Iterator<Item = (&str, &Json)> {
        let members = if let Json::Object(members) = self { &members[..] } else { &[] };
        members.iter().map(|(name, value)| (&**name, value))
    }

    /// Adds this value to a hash, regardless of whitespace and of the order of members.
    pub(super) fn hash(&self, hash: &mut Sha256) {
        match self {
            Json::Null => hash.update(b"n"),
            Json::Bool(value) => hash.update(if *value { b"t" } else { b"f" }),
            Json::Number(number) => hash_text(b'#', &number.to_string(), hash),
            Json::String(text) => hash_text(b's', text, hash),
            Json::Array(items) => {
                hash.update(b"[");
                items.iter().for_each(|item| item.hash(hash));
                hash.update(b"]");
            }
            Json::Object(_) => self.hash_members_except(&[], hash),
        }
    }

    /// Adds the members of an object to a hash. Any other value counts as an empty object.
    pub(super) fn hash_members_except(&self, excluded: &[&str], hash: &mut Sha256) {
        hash.update(b"{");
        if let Json::Object(members) = self {
            for (name, value) in members.iter().filter(|(name, _)| !excluded.contains(&&**name)) {
                hash_text(b':', name, hash);
                value.hash(hash);
            }
        }
        hash.update(b"}");
    }
}

impl serde::Serialize for Json {
    fn serialize<S: serde::Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        match self {
            Json::Null => out.serialize_unit(),
            Json::Bool(value) => out.serialize_bool(*value),
            Json::Number(number) => number.serialize(out),
            Json::String(text) => out.serialize_str(text),
            Json::Array(items) => out.collect_seq(items),
            Json::Object(_) => out.collect_map(self.members()),
        }
    }
}

impl fmt::Display for Json {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&serde_json::to_string(self).map_err(|_| fmt::Error)?)
    }
}

/// Adds a text to a hash so that it cannot be confused with what surrounds it.
pub(super) fn hash_text(tag: u8, text: &str, hash: &mut Sha256) {
    hash.update([tag]);
    hash.update((text.len() as u64).to_be_bytes());
    hash.update(text);
}

/// Replaces `//` and `/* */` comments with spaces. An unterminated `/*` is left for the parser to refuse.
pub(super) fn without_comments(data: &[u8]) -> Cow<'_, [u8]> {
    let (mut result, mut at, mut is_in_string) = (Cow::Borrowed(data), 0, false);
    while let Some(rest) = data.get(at..).filter(|rest| !rest.is_empty()) {
        let comment_bytes = match (is_in_string, rest) {
            (false, [b'/', b'/', ..]) => rest.iter().position(|byte| b"\r\n".contains(byte)).unwrap_or(rest.len()),
            (false, [b'/', b'*', body @ ..]) => match body.windows(2).position(|end| end == b"*/") {
                Some(length) => length + 4,
                None => break,
            },
            _ => {
                is_in_string ^= rest[0] == b'"';
                at += if is_in_string && rest[0] == b'\\' { 2 } else { 1 };
                continue;
            }
        };
        result.to_mut()[at..at + comment_bytes].fill(b' ');
        at += comment_bytes;
    }
    result
}

/// Builds a [`Json`] and counts its values.
#[derive(Clone, Copy)]
struct Counted<'a>(&'a Cell<usize>);

impl<'de> DeserializeSeed<'de> for Counted<'_> {
    type Value = Json;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Json, D::Error> {
        self.0.set(self.0.get() + 1);
        if self.0.get() > MAX_VALUES {
            Err(Error::custom("too many values"))
        } else {
            deserializer.deserialize_any(self)
        }
    }
}

impl<'de> Visitor<'de> for Counted<'_> {
    type Value = Json;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    fn visit_unit<E>(self) -> Result<Json, E> {
        Ok(Json::Null)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Json, E> {
        Ok(Json::Bool(value))
    }

    fn visit_i64<E>(self, value: i64) -> Result<Json, E> {
        Ok(Json::Number(value.into()))
    }

    fn visit_u64<E>(self, value: u64) -> Result<Json, E> {
        Ok(Json::Number(value.into()))
    }

    fn visit_f64<E>(self, value: f64) -> Result<Json, E> {
        Ok(Number::from_f64(value).map_or(Json::Null, Json::Number))
    }

    fn visit_str<E>(self, text: &str) -> Result<Json, E> {
        Ok(Json::String(text.into()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut access: A) -> Result<Json, A::Error> {
        let mut items = Vec::new();
        while let Some(item) = access.next_element_seed(self)? {
            items.push(item);
        }
        Ok(Json::Array(items.into()))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut access: A) -> Result<Json, A::Error> {
        let mut members: Vec<(Box<str>, Json)> = Vec::new();
        while let Some(name) = access.next_key()? {
            members.push((name, access.next_value_seed(self)?));
        }
        // Of members with the same name, the last one counts.
        members.reverse();
        members.sort_by(|one, other| one.0.cmp(&other.0));
        members.dedup_by(|one, other| one.0 == other.0);
        Ok(Json::Object(members.into()))
    }
}
