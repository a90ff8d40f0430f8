//! Keeps the text that clients choose from controlling a terminal or forging lines, in the tools and in the log.
//!
//! [`needs_escape`] says which characters could. They are written as in `\u001b`. That form is also valid inside a JSON
//! string, so escaping a JSON document does not change its meaning. This crate does no I/O. The tests are in this file.

use std::borrow::Cow;

/// Whether a character ends a line, controls a terminal, or changes the direction in which text is displayed.
pub fn needs_escape(character: char) -> bool {
    character.is_control()
        || matches!(character, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Escapes all such characters, including newline and tab, so that a value stays within its line and column.
pub fn escape_value(text: &str) -> Cow<'_, str> {
    escape(text, needs_escape)
}

/// Escapes all such characters but newline and tab, for text of several lines and for JSON.
pub fn escape_lines(text: &str) -> Cow<'_, str> {
    escape(text, |character| needs_escape(character) && !matches!(character, '\n' | '\t'))
}

fn escape(text: &str, is_escaped: impl Fn(char) -> bool) -> Cow<'_, str> {
    if !text.chars().any(&is_escaped) {
        return Cow::Borrowed(text);
    }
    let mut out = String::with_capacity(text.len() + 16);
    for character in text.chars() {
        match character {
            _ if !is_escaped(character) => out.push(character),
            '\n' => out.push_str("\\n"),
            '\r' => out.push_str("\\r"),
            '\t' => out.push_str("\\t"),
            _ => out.push_str(&format!("\\u{:04x}", u32::from(character))),
        }
    }
    Cow::Owned(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_are_escaped() {
        let text = "a\x1b[2J\x7f\u{9b}\u{200f}\u{202e}\r\n\tü";
        assert_eq!(escape_value(text), r"a\u001b[2J\u007f\u009b\u200f\u202e\r\n\tü");
        assert_eq!(escape_lines(text), "a\\u001b[2J\\u007f\\u009b\\u200f\\u202e\\r\n\tü");
    }

    #[test]
    fn escaped_json_has_the_same_meaning() {
        let text = String::from_iter((char::MIN..=char::MAX).filter(|character| needs_escape(*character)));
        let json = escape_lines(&serde_json::to_string(&text).unwrap()).into_owned();
        assert!(!json.contains(needs_escape), "{json:?}");
        assert_eq!(serde_json::from_str::<String>(&json).unwrap(), text);
    }
}
