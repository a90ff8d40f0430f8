//! Percent-encoding, for URLs and for names in the metadata store. It knows no route and no kind of name.
//!
//! There are two encodings. [`escaped`] is that of a URL's path, where `+` is itself. [`encode_form`] is that of HTML
//! forms and of Java's `URLEncoder`, where `+` is a space. Text from [`escaped`] decodes to the same in both, so clients
//! use it. The tests are at the end of this file.

use std::borrow::Cow;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};

const ESCAPED_IN_PATHS: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// Names in the metadata store are encoded with this set, so it is a stored format.
const ESCAPED_IN_FORMS: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'*').remove(b' ');

/// Percent-encodes a path segment or form value, leaving only unreserved characters as they are.
pub fn escaped(part: &str) -> String {
    utf8_percent_encode(part, ESCAPED_IN_PATHS).collect()
}

/// Percent-decodes `text`. Invalid escape sequences are kept as they are.
pub fn unescaped(text: &str) -> Vec<u8> {
    percent_decode_str(text).collect()
}

/// The inverse of [`escaped`]; `None` if a `%` is not followed by two hex digits, or the result is not UTF-8.
pub fn decode_path(text: &str) -> Option<Cow<'_, str>> {
    let is_escape = |rest: &str| rest.as_bytes().get(..2).is_some_and(|code| code.iter().all(u8::is_ascii_hexdigit));
    if !text.split('%').skip(1).all(is_escape) {
        return None;
    }
    percent_decode_str(text).decode_utf8().ok()
}

/// Encodes like an HTML form: a space becomes `+`, everything but letters, digits and `.-*_` becomes `%XX` of its UTF-8.
pub fn encode_form(text: &str) -> String {
    let encoded = String::from_iter(utf8_percent_encode(text, ESCAPED_IN_FORMS));
    if encoded.contains(' ') { encoded.replace(' ', "+") } else { encoded }
}

/// The inverse of [`encode_form`]; `None` if a `%` is not followed by two hex digits, or the result is not UTF-8.
pub fn decode_form(text: &str) -> Option<Cow<'_, str>> {
    if !text.contains('+') {
        return decode_path(text);
    }
    Some(Cow::Owned(decode_path(&text.replace('+', " "))?.into_owned()))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn paths_and_forms_differ_in_three_characters() {
        for (plain, path, form) in [
            ("a-b_c.d", "a-b_c.d", "a-b_c.d"),
            (" ~*", "%20~%2A", "+%7E*"),
            ("%41+&=/", "%2541%2B%26%3D%2F", "%2541%2B%26%3D%2F"),
            ("é", "%C3%A9", "%C3%A9"),
        ] {
            assert_eq!([escaped(plain), encode_form(plain)], [path, form]);
        }
        assert_eq!([decode_path("a+b").unwrap(), decode_form("a+b").unwrap()], ["a+b", "a b"]);
    }

    /// These are the bytes of Java's `URLEncoder`.
    #[test]
    fn stored_names_keep_their_bytes() {
        let expected =
            "%00%1F+%21%22%23%24%25%26%27%28%29*%2B%2C-.%2F09%3A%3B%3C%3D%3E%3F%40AZ%5B%5C%5D%5E_%60az%7B%7C%7D%7E%7F";
        assert_eq!(encode_form("\0\x1f !\"#$%&'()*+,-./09:;<=>?@AZ[\\]^_`az{|}~\x7f"), expected);
    }

    #[test]
    fn an_invalid_escape_is_refused_or_kept() {
        for text in ["%", "%4", "%4x", "%+4", "100%", "%é"] {
            assert_eq!((decode_path(text), decode_form(text)), (None, None), "{text}");
            assert_eq!(unescaped(text), text.as_bytes());
        }
        assert_eq!(decode_form("%ff"), None);
    }

    proptest! {
        #[test]
        fn a_drawn_name_survives_each_encoding(name in "([ +%/~*.2BF0]|\\PC){0,12}") {
            let (path, form) = (escaped(&name), encode_form(&name));
            for decoded in [decode_path(&path), decode_form(&path), decode_form(&form)] {
                prop_assert_eq!(decoded.as_deref(), Some(&*name));
            }
            prop_assert_eq!(unescaped(&path), name.as_bytes());
        }
    }
}
