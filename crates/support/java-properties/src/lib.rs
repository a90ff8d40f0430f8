//! Parses Java properties files like `java.util.Properties`, and decodes all files that operators write.
//!
//! A file is UTF-8, or UTF-16 if it has that byte order mark, as Windows writes it. No other encoding is guessed. A *stray
//! byte* is one that is invalid in the encoding: it stops nothing in a comment, and is an error in a value.
//!
//! The crate handles lines, escapes and encodings. It must not depend on which keys exist. The tests are in this file.

use std::io;
use std::iter::Peekable;
use std::str::{Chars, Lines};

/// The whitespace characters that may separate a key from its value.
const BLANKS: [char; 3] = [' ', '\t', '\u{c}'];

/// Parses a file into key and value pairs, in file order. The error is the number of the first invalid line.
pub fn parse(bytes: &[u8]) -> Result<Vec<(String, String)>, usize> {
    let (text, has_stray_bytes) = decode(bytes);
    let mut lines = text.lines();
    let mut pairs = Vec::new();
    let mut number = 1;
    while let Some(line) = lines.next() {
        let (line, taken) = logical(line, &mut lines);
        if !line.is_empty() && !line.starts_with(['#', '!']) {
            let is_decoded = !(has_stray_bytes && line.contains(char::REPLACEMENT_CHARACTER));
            pairs.push(pair(&line).filter(|_| is_decoded).ok_or(number)?);
        }
        number += taken;
    }
    Ok(pairs)
}

/// Decodes a file into text whose lines end in `\n`. A stray byte becomes U+FFFD.
pub fn text(bytes: &[u8]) -> String {
    decode(bytes).0
}

/// Like [`text`], for a file whose values may be any text.
///
/// # Errors
/// A line for which `has_value` is true has a stray byte. The error has its number, and none of its text.
pub fn checked_text(bytes: &[u8], has_value: impl Fn(&str) -> bool) -> io::Result<String> {
    let (text, has_stray_bytes) = decode(bytes);
    let is_damaged = |line: &str| has_stray_bytes && line.contains(char::REPLACEMENT_CHARACTER) && has_value(line);
    match text.lines().position(is_damaged) {
        Some(index) => Err(stray_byte(index + 1)),
        None => Ok(text),
    }
}

/// Like [`checked_text`], for a file without comments, such as one that holds a secret.
pub fn whole_text(bytes: &[u8]) -> io::Result<String> {
    checked_text(bytes, |_| true)
}

/// Returns the error for a stray byte in a value.
pub fn stray_byte(line: usize) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("line {line} is not UTF-8: save the file with that encoding"))
}

/// Also returns whether there are stray bytes.
fn decode(bytes: &[u8]) -> (String, bool) {
    // A byte order mark overrides the encoding.
    let (text, _, has_stray_bytes) = encoding_rs::UTF_8.decode(bytes);
    // A carriage return alone ends a line, too.
    (text.trim_start_matches('\u{feff}').replace("\r\n", "\n").replace('\r', "\n"), has_stray_bytes)
}

/// Joins a line with its continuation lines. Returns the logical line and the number of physical lines.
fn logical(first: &str, rest: &mut Lines<'_>) -> (String, usize) {
    // Concatenated files can have a byte order mark in the middle too.
    let mut line = first.trim_start_matches(|char: char| char.is_whitespace() || char == '\u{feff}').to_owned();
    let mut taken = 1;
    // A comment cannot be continued. An even number of trailing backslashes is part of the value.
    let is_continued = |line: &str| line.bytes().rev().take_while(|byte| *byte == b'\\').count() % 2 == 1;
    while !line.starts_with(['#', '!']) && is_continued(&line) {
        line.pop();
        let Some(next) = rest.next() else { break };
        line.push_str(next.trim_start_matches(BLANKS));
        taken += 1;
    }
    (line, taken)
}

/// Splits a logical line into key and value. Returns `None` if the key is empty or an escape is invalid.
fn pair(line: &str) -> Option<(String, String)> {
    let mut chars = line.chars().peekable();
    let key = unescape(&mut chars, |char| BLANKS.contains(&char) || ['=', ':'].contains(&char))?;
    while chars.next_if(|char| BLANKS.contains(char)).is_some() {}
    let _separator = chars.next_if(|char| ['=', ':'].contains(char));
    let value = unescape(&mut chars, |_| false)?;
    let (key, value) = (key.trim(), value.trim());
    (!key.is_empty()).then(|| (key.to_owned(), value.to_owned()))
}

/// Reads and unescapes characters up to the first unescaped one for which `is_end` is true.
fn unescape(chars: &mut Peekable<Chars<'_>>, is_end: impl Fn(char) -> bool) -> Option<String> {
    let mut text = String::new();
    while let Some(char) = chars.next_if(|char| !is_end(*char)) {
        if char != '\\' {
            text.push(char);
            continue;
        }
        match chars.next() {
            Some('t') => text.push('\t'),
            Some('n') => text.push('\n'),
            Some('r') => text.push('\r'),
            Some('f') => text.push('\u{c}'),
            Some('u') => {
                let digits: String = chars.by_ref().take(4).collect();
                let code = u32::from_str_radix(&digits, 16).ok().filter(|_| digits.len() == 4)?;
                text.push(char::from_u32(code).unwrap_or(char::REPLACEMENT_CHARACTER));
            }
            Some(other) => text.push(other),
            None => {}
        }
    }
    Some(text)
}

#[cfg(test)]
mod tests {
    use super::{checked_text, parse, whole_text};

    fn check(bytes: &[u8], expected: &[(&str, &str)]) {
        let expected = expected.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
        assert_eq!(parse(bytes), Ok(expected), "{:?}", String::from_utf8_lossy(bytes));
    }

    /// The expected values are those of `java.util.Properties` for the same lines, with surrounding whitespace trimmed.
    #[test]
    fn lines_are_parsed_as_in_java() {
        check(b"# comment\n! other\n\na=1\nb = two words \nc=\n", &[("a", "1"), ("b", "two words"), ("c", "")]);
        check(
            b"url=zk:h:2181\ncolon: x\nblank x = y\ntab\t=\t1\n  indented=2",
            &[("url", "zk:h:2181"), ("colon", "x"), ("blank", "x = y"), ("tab", "1"), ("indented", "2")],
        );
        check(b"d=x,\\\n   y\\\n\t,z\nend=\\", &[("d", "x,y,z"), ("end", "")]);
        check(b"# no second line \\\na=1\nb=\\\\\nc=2", &[("a", "1"), ("b", "\\"), ("c", "2")]);
        check(b"a\\=b\\ c=d\\:e\\tf\\u0041\\q", &[("a=b c", "d:e\tfAq")]);
        check(b"alone\na=1", &[("alone", ""), ("a", "1")]);
        check(b"a=1\na=2", &[("a", "1"), ("a", "2")]);
    }

    #[test]
    fn files_as_editors_save_them() {
        let pairs = [("clusterName", "k\u{f6}ln"), ("maxTenants", "5")];
        let text = "clusterName=k\u{f6}ln\nmaxTenants=5\n";
        let utf_16: Vec<u16> = std::iter::once(0xfeff).chain(text.encode_utf16()).collect();
        check(text.as_bytes(), &pairs);
        check(format!("\u{feff}{text}").as_bytes(), &pairs);
        check(text.replace('\n', "\r\n").as_bytes(), &pairs);
        check(text.replace('\n', "\r").as_bytes(), &pairs);
        check(&[b"# Gr\xf6\xdfe\n", text.as_bytes()].concat(), &pairs);
        check(&utf_16.iter().flat_map(|unit| unit.to_le_bytes()).collect::<Vec<u8>>(), &pairs);
        check(&utf_16.iter().flat_map(|unit| unit.to_be_bytes()).collect::<Vec<u8>>(), &pairs);
    }

    #[test]
    fn invalid_lines_are_reported_by_number() {
        assert_eq!(parse(b"a=1\n\n=x"), Err(3));
        assert_eq!(parse(b"a=1,\\\n2\nb=\\u00g0"), Err(3));
    }

    #[test]
    fn a_stray_byte_in_a_value_is_reported_by_its_line() {
        let file = b"# k\xf6ln\na=1\nclusterName=k\xf6ln\n";
        assert_eq!(parse(file), Err(3));
        let error = checked_text(file, |line| !line.starts_with('#')).unwrap_err();
        assert_eq!(error.to_string(), "line 3 is not UTF-8: save the file with that encoding");
        assert!(whole_text(file).unwrap_err().to_string().starts_with("line 1 "));
        assert_eq!(whole_text("\u{fffd}".as_bytes()).unwrap(), "\u{fffd}");
    }
}
