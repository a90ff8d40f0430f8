//! Reformats JSON text while preserving the order of its fields.

use serde_json::Value;

/// A JSON whitespace style.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Style {
    /// `"a" : 1`, with arrays on one line. Most verbs of `pulsar-admin` print this style.
    Wide,
    /// `"a": 1`, with every item on its own line, indented by this many spaces. The other verbs of `pulsar-admin` print
    /// this style.
    Tall(usize),
    /// No whitespace.
    Dense,
}

/// Reformats JSON in the given style. Returns `None` if `text` is not valid JSON.
pub(crate) fn restyle(text: &str, style: Style) -> Option<String> {
    serde_json::from_str::<Value>(text).ok()?;
    let dense = without_spaces(text);
    if style == Style::Dense {
        return Some(dense);
    }
    let mut out = String::with_capacity(dense.len() * 2);
    // For each open object or array, whether its items get their own lines.
    let mut open: Vec<bool> = Vec::new();
    let line = |out: &mut String, open: &[bool]| {
        let width = if let Style::Tall(width) = style { width } else { 2 };
        out.push('\n');
        out.extend(std::iter::repeat_n(' ', width * open.iter().filter(|has_lines| **has_lines).count()));
    };
    let mut letters = dense.chars().peekable();
    let mut in_string = false;
    while let Some(letter) = letters.next() {
        if in_string {
            out.push(letter);
            match letter {
                '\\' => out.extend(letters.next()),
                '"' => in_string = false,
                _ => {}
            }
            continue;
        }
        match letter {
            '{' | '[' => {
                out.push(letter);
                if let Some(end) = letters.next_if(|next| "}]".contains(*next)) {
                    out.push_str(if style == Style::Wide { " " } else { "" });
                    out.push(end);
                    continue;
                }
                open.push(letter == '{' || style != Style::Wide);
                if open.last() == Some(&true) {
                    line(&mut out, &open);
                } else {
                    out.push(' ');
                }
            }
            '}' | ']' => {
                if open.pop() == Some(true) {
                    line(&mut out, &open);
                } else {
                    out.push(' ');
                }
                out.push(letter);
            }
            ',' => {
                out.push(',');
                if open.last() == Some(&true) {
                    line(&mut out, &open);
                } else {
                    out.push(' ');
                }
            }
            ':' => out.push_str(if style == Style::Wide { " : " } else { ": " }),
            _ => {
                in_string = letter == '"';
                out.push(letter);
            }
        }
    }
    Some(out)
}

fn without_spaces(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    let mut in_string = false;
    let mut letters = text.chars();
    while let Some(letter) = letters.next() {
        if in_string || !letter.is_ascii_whitespace() {
            out.push(letter);
        }
        match letter {
            '\\' => out.extend(letters.next()),
            '"' => in_string = !in_string,
            _ => {}
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::{Style, restyle};

    #[test]
    fn styles() {
        let text = r#"{ "b" : 1.0 ,"a":[1, "x, \" {"],"c":{},"d":[{"e":[]}]}"#;
        let check = |style, expected: &str| assert_eq!(restyle(text, style).unwrap(), expected);
        check(Style::Dense, r#"{"b":1.0,"a":[1,"x, \" {"],"c":{},"d":[{"e":[]}]}"#);
        check(
            Style::Wide,
            "{\n  \"b\" : 1.0,\n  \"a\" : [ 1, \"x, \\\" {\" ],\n  \"c\" : { },\n  \"d\" : [ {\n    \"e\" : [ ]\n  } ]\n}",
        );
        check(
            Style::Tall(1),
            "{\n \"b\": 1.0,\n \"a\": [\n  1,\n  \"x, \\\" {\"\n ],\n \"c\": {},\n \"d\": [\n  {\n   \"e\": []\n  }\n ]\n}",
        );
        assert_eq!(restyle("{", Style::Wide), None);
    }
}
