//! The fields of a record as a list that borrows from it. For a sink that reads each field once, this is several times
//! faster than a map, which copies and hashes every name.

use std::borrow::Cow;

use serde_json::{Map, Value};

/// The fields of a record, in their order. Of several that have one name, the last one counts.
#[derive(Debug, PartialEq)]
pub struct Fields<'a>(pub(crate) Vec<(Cow<'a, str>, Field<'a>)>);

#[derive(Debug, PartialEq)]
pub enum Field<'a> {
    String(Cow<'a, str>),
    /// Any value but a string.
    Other(Cow<'a, Value>),
}

impl<'a> Fields<'a> {
    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the field of this name with its own name. If there is none, it returns the first whose name differs
    /// only in case and is not `is_taken`.
    #[inline]
    pub fn find(&self, name: &str, is_taken: impl Fn(&str) -> bool) -> Option<(&str, &Field<'a>)> {
        let exact = |name: &str| self.0.iter().rfind(|(other, _)| other == name);
        let similar = || self.0.iter().find(|(other, _)| other.eq_ignore_ascii_case(name) && !is_taken(other));
        exact(name).or_else(|| exact(&similar()?.0)).map(|(name, field)| (name.as_ref(), field))
    }
}

impl<'a> From<&'a Map<String, Value>> for Fields<'a> {
    fn from(members: &'a Map<String, Value>) -> Self {
        Fields(members.iter().map(|(name, value)| (name.into(), value.into())).collect())
    }
}

impl<'a> From<&'a Value> for Field<'a> {
    fn from(value: &'a Value) -> Self {
        match value {
            Value::String(text) => Field::String(text.into()),
            other => Field::Other(Cow::Borrowed(other)),
        }
    }
}
