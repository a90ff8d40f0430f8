//! A JSON tree that keeps the order of members and the digits of numbers, to write a schema again without changing it.

use std::fmt;

use crate::json::{Json, without_comments};

pub(crate) enum Tokens {
    /// A number, `true`, `false` or `null`.
    Literal(String),
    String(String),
    Array(Vec<Tokens>),
    Object(Vec<(String, Tokens)>),
}

impl Tokens {
    pub(crate) fn parse(text: &str) -> Option<Tokens> {
        // This checks the syntax, the depth and the size.
        Json::parse(text.as_bytes()).ok()?;
        Self::take(&mut str::from_utf8(&without_comments(text.as_bytes())).ok()?)
    }

    pub(crate) fn as_str(&self) -> Option<&str> {
        if let Tokens::String(text) = self { Some(text) } else { None }
    }

    /// Sorts the members of all objects.
    pub(crate) fn sorted(self) -> Tokens {
        match self {
            Tokens::Array(items) => Tokens::Array(items.into_iter().map(Tokens::sorted).collect()),
            Tokens::Object(mut members) => {
                members.sort_by(|one, other| one.0.cmp(&other.0));
                Tokens::Object(members.into_iter().map(|(name, value)| (name, value.sorted())).collect())
            }
            other => other,
        }
    }

    /// Takes the next value from valid JSON, or else the end of the array or object.
    fn take(rest: &mut &str) -> Option<Tokens> {
        let is_separator = |one: char| one.is_ascii_whitespace() || one == ',' || one == ':';
        let text = rest.trim_start_matches(is_separator);
        *rest = text.get(1..)?;
        Some(match text.as_bytes()[0] {
            b']' | b'}' => return None,
            b'[' => Tokens::Array(std::iter::from_fn(|| Self::take(rest)).collect()),
            b'{' => {
                let member = || Some((Self::take(rest)?.as_str()?.to_owned(), Self::take(rest)?));
                Tokens::Object(std::iter::from_fn(member).collect())
            }
            b'"' => {
                let mut strings = serde_json::Deserializer::from_str(text).into_iter();
                let string = strings.next()?.ok()?;
                *rest = &text[strings.byte_offset()..];
                Tokens::String(string)
            }
            _ => {
                let end = text.find(|one| is_separator(one) || one == ']' || one == '}').unwrap_or(text.len());
                *rest = &text[end..];
                Tokens::Literal(text[..end].to_owned())
            }
        })
    }
}

impl fmt::Display for Tokens {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let quoted = |text: &str| serde_json::Value::from(text);
        let commas = std::iter::once("").chain(std::iter::repeat(","));
        match self {
            Tokens::Literal(text) => f.write_str(text),
            Tokens::String(text) => write!(f, "{}", quoted(text)),
            Tokens::Array(items) => {
                f.write_str("[")?;
                commas.zip(items).try_for_each(|(comma, item)| write!(f, "{comma}{item}"))?;
                f.write_str("]")
            }
            Tokens::Object(members) => {
                f.write_str("{")?;
                commas
                    .zip(members)
                    .try_for_each(|(comma, (name, value))| write!(f, "{comma}{}:{value}", quoted(name)))?;
                f.write_str("}")
            }
        }
    }
}
