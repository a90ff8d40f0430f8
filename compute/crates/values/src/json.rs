//! Reads and writes values as JSON, with all digits of their numbers.

use std::borrow::Cow;

use jiter::{Jiter, JiterError, Peek};
use serde::Serialize;
use serde::de::IgnoredAny;

use crate::{BadRecord, Fields, Value, decimal};

/// The limit on nested arrays and objects, which bounds the recursion.
const MAX_DEPTH: usize = 128;

/// How dates and times are written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Times {
    /// As [`Value::count`].
    Numbers,
    /// As [`Value::text`].
    Text,
}

enum Invalid {
    Syntax(JiterError),
    TooDeep,
}

struct Parser<'a> {
    text: &'a str,
    tokens: Jiter<'a>,
}

/// # Errors
/// The bytes are not one valid value, or it is nested too deeply.
pub fn parse(bytes: &[u8]) -> Result<Value<'_>, BadRecord> {
    Parser::whole(bytes, |parser| {
        let first = parser.tokens.peek()?;
        parser.value(first, 0)
    })
}

/// Returns the names of an object's members, each with the JSON text of its value.
///
/// # Errors
/// The bytes are not one valid object.
pub fn members(bytes: &[u8]) -> Result<Vec<(Cow<'_, str>, &str)>, BadRecord> {
    Parser::whole(bytes, |parser| {
        parser.object(|Parser { text, tokens }, first| {
            let start = tokens.current_index();
            tokens.known_skip(first)?;
            Ok(&text[start..tokens.current_index()])
        })
    })
}

/// Returns whether a record of a JSON schema has its bytes as plain text. Python's `JsonSchema` writes them so, and all
/// other clients write Base64.
///
/// The schema cannot tell, because producers of several languages share its versions. But only Python's client indents
/// its records by one space.
pub fn has_plain_bytes(record: &[u8]) -> bool {
    record.starts_with(b"{\n \"")
}

pub(crate) fn is_valid(text: &str) -> bool {
    serde_json::from_str::<IgnoredAny>(text).is_ok()
}

impl From<JiterError> for Invalid {
    fn from(error: JiterError) -> Self {
        Invalid::Syntax(error)
    }
}

impl<'a> Parser<'a> {
    fn whole<T>(bytes: &'a [u8], read: impl FnOnce(&mut Self) -> Result<T, Invalid>) -> Result<T, BadRecord> {
        let text = std::str::from_utf8(bytes).map_err(|_| "the record is not valid JSON: it is not UTF-8 text")?;
        let mut parser = Parser { text, tokens: Jiter::new(bytes) };
        let result = read(&mut parser).and_then(|value| Ok(parser.tokens.finish().map(|()| value)?));
        result.map_err(|invalid| match invalid {
            Invalid::Syntax(error) => {
                format!("the record is not valid JSON: {}", error.description(&parser.tokens)).into()
            }
            Invalid::TooDeep => "the record's JSON is nested too deeply".into(),
        })
    }

    fn value(&mut self, first: Peek, depth: usize) -> Result<Value<'a>, Invalid> {
        Ok(match first {
            Peek::Null => self.tokens.known_null().map(|()| Value::Null)?,
            Peek::True | Peek::False => Value::Bool(self.tokens.known_bool(first)?),
            Peek::String => Value::Text(keep(self.text, self.tokens.known_str()?)),
            Peek::Array | Peek::Object if depth == MAX_DEPTH => return Err(Invalid::TooDeep),
            Peek::Array => {
                let (mut items, mut next) = (Vec::new(), self.tokens.known_array()?);
                while let Some(first) = next {
                    items.push(self.value(first, depth + 1)?);
                    next = self.tokens.array_step()?;
                }
                Value::Array(items)
            }
            Peek::Object => Value::Record(Fields(self.object(|parser, first| parser.value(first, depth + 1))?)),
            _ if first.is_num() => {
                let start = self.tokens.current_index();
                let digits = &self.text[start..start + self.tokens.known_number_bytes(first)?.len()];
                digits.parse().map_or_else(|_| Value::Number(digits), Value::Int)
            }
            // This is the error for a character that begins no value.
            _ => self.tokens.known_skip(first).map(|()| Value::Null)?,
        })
    }

    fn object<T>(
        &mut self,
        read: impl Fn(&mut Self, Peek) -> Result<T, Invalid>,
    ) -> Result<Vec<(Cow<'a, str>, T)>, Invalid> {
        let mut members = Vec::with_capacity(if self.tokens.current_index() == 0 { 8 } else { 0 });
        let mut next = self.tokens.next_object()?.map(|name| keep(self.text, name));
        while let Some(name) = next {
            let first = self.tokens.peek()?;
            members.push((name, read(self, first)?));
            next = self.tokens.next_key()?.map(|name| keep(self.text, name));
        }
        Ok(members)
    }
}

/// The library returns a string without escapes as a part of the input, and any other in a buffer of its own.
#[inline]
fn keep<'a>(input: &'a str, string: &str) -> Cow<'a, str> {
    let start = string.as_ptr().addr().wrapping_sub(input.as_ptr().addr());
    let part = input.get(start..).and_then(|rest| rest.get(..string.len()));
    part.map_or_else(|| Cow::Owned(string.to_owned()), Cow::Borrowed)
}

impl Value<'_> {
    /// Appends the value as JSON on one line. What JSON has no type for is a string with its [text](Self::text).
    pub fn write_json(&self, out: &mut Vec<u8>, times: Times) {
        match self {
            Value::Null | Value::Unchanged | Value::Absent => write(out, &()),
            Value::Bool(flag) => write(out, flag),
            Value::Int(number) => write(out, number),
            Value::Float(number) if number.is_finite() => write(out, number),
            Value::Double(number) if number.is_finite() => write(out, number),
            Value::Text(text) => write(out, text),
            Value::Number(digits) => out.extend_from_slice(digits.as_bytes()),
            Value::Decimal(text) => match decimal::finite(text) {
                Some(digits) => out.extend_from_slice(digits.as_bytes()),
                None => write(out, text),
            },
            Value::Json(text) => out.extend(text.bytes().filter(|byte| !matches!(byte, b'\n' | b'\r'))),
            Value::Array(items) => {
                out.push(b'[');
                for (index, item) in items.iter().enumerate() {
                    out.extend((index > 0).then_some(b','));
                    item.write_json(out, times);
                }
                out.push(b']');
            }
            Value::Record(fields) => {
                out.push(b'{');
                for (index, (name, value)) in fields.0.iter().enumerate() {
                    out.extend((index > 0).then_some(b','));
                    write(out, name);
                    out.push(b':');
                    value.write_json(out, times);
                }
                out.push(b'}');
            }
            _ => match (times == Times::Numbers).then(|| self.count()).flatten() {
                Some(count) => write(out, &count),
                None => write(out, &self.text()),
            },
        }
    }

    pub fn to_json(&self, times: Times) -> String {
        let mut out = Vec::new();
        self.write_json(&mut out, times);
        String::from_utf8(out).expect("JSON is UTF-8")
    }
}

/// Appends a string, a number or the like as JSON.
pub fn write<T: Serialize + ?Sized>(out: &mut Vec<u8>, value: &T) {
    serde_json::to_writer(out, value).expect("strings and numbers can be written to memory");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_valid_value_is_read_with_all_its_digits() {
        let text = r#"{"b":[null,true,{},[],"é\n"],"\"":[-9223372036854775808,0.123456789012345678901,1e999]}"#;
        assert_eq!(parse(format!(" {text}\n").as_bytes()).unwrap().text(), text);
        let deep = "[".repeat(100_000);
        for text in ["", "x", "{", "[1,]", r#"{"a":1,}"#, "{} {}", "NaN", "-", "01", r#""\ud800""#, &deep] {
            assert!(parse(text.as_bytes()).is_err(), "{text:.20}");
        }
    }
}
