//! Reads a YAML file straight into its type, with the results of Pulsar's YAML library, Jackson. It knows no keys.
//!
//! Read [`read`] first. The tests are in this file.
//!
//! | Written | For a string | For a number or a boolean | For a value of any type, as in `userConfig` |
//! |---|---|---|---|
//! | `007`, `0x10`, `1e3`, `1.10` | as written | the number | the number; a leading zero makes it octal |
//! | `no`, `on` | as written | the boolean | the boolean |
//! | `y`, `n` | as written | the boolean | the string |
//! | `"5"` | `5` | the number | the string |
//! | an integer beyond 64 bits | as written | an error | the string |

use serde::de::DeserializeOwned;
use serde_saphyr::granit_parser::{Event, Parser, ScalarStyle};

/// Why a file cannot be read. The message quotes no lines, but it may quote a value.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct YamlError {
    message: String,
    /// Counts from 1.
    pub line: u64,
}

/// Reads a file. An empty one gives the default of `T`.
///
/// # Errors
/// The file is not YAML, does not have the shape of `T`, or has a value that is not UTF-8.
pub fn read<T: DeserializeOwned + Default>(file: &[u8]) -> Result<T, YamlError> {
    // The library would take these for booleans, and round those to doubles.
    let is_letter = |word: &str| matches!(word, "y" | "Y" | "n" | "N");
    let is_large = |word: &str| {
        let digits = word.strip_prefix('-').unwrap_or(word);
        !digits.is_empty()
            && digits.bytes().all(|byte| byte.is_ascii_digit())
            && word.parse::<i64>().is_err()
            && word.parse::<u64>().is_err()
    };
    read_quoted(file, |word| is_letter(word) || is_large(word))
}

/// Like [`read`], but a scalar of any type is the string of its characters, unless it is null.
pub fn read_as_written<T: DeserializeOwned + Default>(file: &[u8]) -> Result<T, YamlError> {
    read_quoted(file, |word| !word.eq_ignore_ascii_case("null"))
}

/// Reads a file as if the words that `is_text` selects were in quotes.
fn read_quoted<T: DeserializeOwned + Default>(file: &[u8], is_text: impl Fn(&str) -> bool) -> Result<T, YamlError> {
    let text = java_properties::text(file);
    let mut quoted = String::with_capacity(text.len());
    let mut copied = 0;
    // An error of syntax ends the events, and is reported by the second reading.
    for (event, span) in Parser::new_from_str(&text).map_while(Result::ok) {
        let Event::Scalar { value, style, tag, .. } = event else { continue };
        let Some(place) = span.byte_range() else { continue };
        if value.contains(char::REPLACEMENT_CHARACTER) && java_properties::whole_text(file).is_err() {
            let line = span.start.line();
            return Err(YamlError { message: java_properties::stray_byte(line).to_string(), line: line as u64 });
        }
        let is_plain =
            matches!(style, ScalarStyle::Plain { .. }) && tag.is_none() && text.get(place.clone()) == Some(&value);
        if is_plain && is_word(&value) && is_text(&value) {
            quoted.extend([&text[copied..place.start], "'", &value, "'"]);
            copied = place.end;
        }
    }
    quoted.push_str(&text[copied..]);
    let options = serde_saphyr::options! { legacy_octal_numbers: true, coerce_quoted_scalars: true };
    match serde_saphyr::from_str_with_options::<Option<T>>(&quoted, options) {
        Ok(value) => Ok(value.unwrap_or_default()),
        Err(error) => Err(YamlError {
            message: error.without_snippet().to_string(),
            line: error.location().map_or(1, |location| location.line()),
        }),
    }
}

/// Whether a scalar has only the characters of numbers and booleans, none of which needs an escape in quotes.
fn is_word(value: &str) -> bool {
    !value.is_empty() && value.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"+-._".contains(&byte))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde_json::{Value, json};

    use super::*;

    fn value<T: DeserializeOwned>(written: &str) -> Option<T> {
        read::<BTreeMap<String, T>>(format!("# ü\nkey: {written} # why\n").as_bytes()).ok()?.remove("key")
    }

    /// The values are those of jackson-dataformat-yaml 2.17.2, which has a `BigInteger` for the last.
    #[test]
    fn scalars_are_read_as_jackson_reads_them() {
        for (written, untyped) in [
            ("007", json!(7)),
            ("010", json!(8)),
            ("089", json!("089")),
            ("0x10", json!(16)),
            ("1_000", json!(1000)),
            ("1e3", json!(1000.0)),
            ("1.10", json!(1.1)),
            ("38.448624110701644", json!(38.448_624_110_701_644)),
            ("no", json!(false)),
            ("True", json!(true)),
            ("y", json!("y")),
            ("1:30", json!("1:30")),
            ("2030-01-01", json!("2030-01-01")),
            ("9223372036854775807", json!(i64::MAX)),
            ("12345678901234567890123", json!("12345678901234567890123")),
        ] {
            assert_eq!(value::<String>(written).as_deref(), Some(written));
            assert_eq!(value::<Value>(written), Some(untyped), "{written}");
            let all: Value = read_as_written(format!("a: {{b: [{written}, ~, null]}}").as_bytes()).unwrap();
            assert_eq!(all, json!({ "a": { "b": [written, null, null] } }));
        }
        assert_eq!(value::<String>("123e4567").as_deref(), Some("123e4567"));
        assert_eq!(value::<Value>("123e4567"), None);
        assert_eq!([value::<i32>("'5'"), value("010")], [Some(5), Some(8)]);
        assert_eq!([value::<bool>("'true'"), value("yes"), value("y")], [Some(true); 3]);
    }

    #[test]
    fn anchors_and_empty_files_are_read() {
        let all: Value = read_as_written(b"a: &base {x: &seven 007}\nb: {<<: *base, y: *seven}\nc:\n").unwrap();
        assert_eq!(all, json!({ "a": { "x": "007" }, "b": { "x": "007", "y": "007" }, "c": null }));
        assert_eq!(read::<Vec<u8>>(b"# nothing\n").unwrap(), [0; 0]);
    }

    #[test]
    fn errors_name_their_line() {
        assert_eq!(read::<Value>(b"# \xe9\na: b # \xe9\n").unwrap(), json!({ "a": "b" }));
        for (file, expected) in [(&b"a: sesame\nb: \xe9"[..], "line 2 is not UTF-8"), (b"a: sesame\nb: [", "line 2")] {
            let error = read::<Value>(file).unwrap_err();
            assert!(
                error.line == 2 && error.message.contains(expected) && !error.message.contains("sesame"),
                "{error}"
            );
        }
    }
}
