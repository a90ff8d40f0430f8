//! Protobuf's text format, as far as BookKeeper's small messages need it.

use std::fmt::Write as _;

use bytes::Bytes;

/// Why some text is not a valid message in protobuf text format.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{reason}")]
pub(crate) struct TextError {
    reason: String,
}

fn text_error(reason: impl ToString) -> TextError {
    TextError { reason: reason.to_string() }
}

/// Appends `name: "value"` and a line feed. Bytes that are not printable ASCII are escaped.
pub(crate) fn write_string(text: &mut String, name: &str, value: &str) {
    let _ = write!(text, "{name}: \"");
    for byte in value.bytes() {
        match byte {
            b'\n' => text.push_str("\\n"),
            b'\r' => text.push_str("\\r"),
            b'\t' => text.push_str("\\t"),
            b'"' | b'\'' | b'\\' => text.extend(['\\', byte as char]),
            b' '..=b'~' => text.push(byte as char),
            other => {
                let _ = write!(text, "\\{other:03o}");
            }
        }
    }
    text.push_str("\"\n");
}

/// Parses a message field by field.
pub(crate) struct Reader<'a> {
    rest: &'a str,
}

impl<'a> Reader<'a> {
    pub(crate) fn new(text: &'a str) -> Self {
        Self { rest: text }
    }

    /// The next field's name, or `None` at the end of the text.
    pub(crate) fn field(&mut self) -> Result<Option<&'a str>, TextError> {
        self.skip_blank();
        if self.rest.is_empty() {
            return Ok(None);
        }
        self.word().map(Some)
    }

    /// The next field's name, or `None` at the closing brace, which is consumed.
    pub(crate) fn field_inside(&mut self) -> Result<Option<&'a str>, TextError> {
        self.skip_blank();
        if self.take('}') {
            return Ok(None);
        }
        self.word().map(Some)
    }

    /// Consumes the opening brace of a nested message.
    pub(crate) fn open(&mut self) -> Result<(), TextError> {
        self.skip_blank();
        self.take(':'); // Optional before a message.
        self.skip_blank();
        if self.take('{') { Ok(()) } else { Err(self.expected("`{`")) }
    }

    pub(crate) fn number<T: std::str::FromStr>(&mut self) -> Result<T, TextError> {
        let word = self.value()?;
        word.parse().map_err(|_| text_error(format!("`{word}`: expected a number")))
    }

    /// Parses an enum value, given by name or by number, and returns its number.
    pub(crate) fn one_of(&mut self, names: &[(&str, i32)]) -> Result<i32, TextError> {
        let word = self.value()?;
        let known = names.iter().find(|(name, number)| *name == word || number.to_string() == word);
        known.map(|(_, number)| *number).ok_or_else(|| text_error(format!("`{word}` is not a known name")))
    }

    pub(crate) fn utf8(&mut self) -> Result<String, TextError> {
        String::from_utf8(self.string()?.into()).map_err(text_error)
    }

    /// Parses a quoted string. Protobuf escapes bytes that are not printable ASCII as `\n`, `\"` and so on, or as three
    /// octal digits.
    pub(crate) fn string(&mut self) -> Result<Bytes, TextError> {
        self.colon()?;
        let quote = if self.take('"') {
            '"'
        } else if self.take('\'') {
            '\''
        } else {
            return Err(self.expected("a string"));
        };
        let mut bytes = Vec::new();
        let mut chars = self.rest.chars();
        loop {
            match chars.next().ok_or_else(|| text_error("unterminated string"))? {
                end if end == quote => break,
                '\\' => bytes.push(escaped(&mut chars)?),
                plain => bytes.extend_from_slice(plain.encode_utf8(&mut [0; 4]).as_bytes()),
            }
        }
        self.rest = chars.as_str();
        Ok(bytes.into())
    }

    fn value(&mut self) -> Result<&'a str, TextError> {
        self.colon()?;
        self.word()
    }

    fn colon(&mut self) -> Result<(), TextError> {
        self.skip_blank();
        if !self.take(':') {
            return Err(self.expected("`:`"));
        }
        self.skip_blank();
        Ok(())
    }

    fn word(&mut self) -> Result<&'a str, TextError> {
        let is_end = |c: char| !(c.is_ascii_alphanumeric() || matches!(c, '_' | '-'));
        let (word, rest) = self.rest.split_at(self.rest.find(is_end).unwrap_or(self.rest.len()));
        if word.is_empty() {
            return Err(self.expected("a name or a number"));
        }
        self.rest = rest;
        Ok(word)
    }

    fn take(&mut self, wanted: char) -> bool {
        let rest = self.rest.strip_prefix(wanted);
        self.rest = rest.unwrap_or(self.rest);
        rest.is_some()
    }

    /// Skips whitespace, separators, and comments from `#` to the end of the line.
    fn skip_blank(&mut self) {
        loop {
            self.rest = self.rest.trim_start_matches(|c: char| c.is_ascii_whitespace() || matches!(c, ',' | ';'));
            let Some(comment) = self.rest.strip_prefix('#') else { return };
            self.rest = comment.split_once('\n').map_or("", |(_, rest)| rest);
        }
    }

    fn expected(&self, what: &str) -> TextError {
        let found: String = self.rest.chars().take(20).collect();
        text_error(format!("`{found}`: expected {what}"))
    }
}

fn escaped(chars: &mut std::str::Chars<'_>) -> Result<u8, TextError> {
    let digits = |chars: &mut std::str::Chars<'_>, radix: u32, first: u32, most: usize| {
        let mut value = first;
        for _ in 0..most {
            let Some(digit) = chars.clone().next().and_then(|c| c.to_digit(radix)) else { break };
            chars.next();
            value = value * radix + digit;
        }
        u8::try_from(value).map_err(|_| text_error("an escaped byte is above 255"))
    };
    match chars.next().ok_or_else(|| text_error("unterminated string"))? {
        'n' => Ok(b'\n'),
        'r' => Ok(b'\r'),
        't' => Ok(b'\t'),
        'a' => Ok(7),
        'b' => Ok(8),
        'f' => Ok(12),
        'v' => Ok(11),
        'x' | 'X' => digits(chars, 16, 0, 2),
        octal @ '0'..='7' => digits(chars, 8, octal as u32 - '0' as u32, 2),
        plain @ ('\\' | '\'' | '"' | '?') => Ok(plain as u8),
        other => Err(text_error(format!("unknown escape `\\{other}`"))),
    }
}
