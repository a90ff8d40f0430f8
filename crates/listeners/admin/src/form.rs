//! A parser for `multipart/form-data` bodies (RFC 7578).

use std::collections::BTreeMap;

const MAX_BOUNDARY_BYTES: usize = 70;
const MAX_FIELDS: usize = 16;

/// The content of each field, by name. `None` if the body is not a complete form or exceeds the limits.
pub fn fields<'b>(content_type: &str, body: &'b [u8]) -> Option<BTreeMap<&'b str, &'b [u8]>> {
    let boundary = parameter(content_type, "boundary").filter(|boundary| boundary.len() <= MAX_BOUNDARY_BYTES)?;
    let delimiter = format!("\r\n--{boundary}");
    let (_, mut rest) = split_once(body, delimiter.trim_start())?;
    let mut fields = BTreeMap::new();
    for _ in 0..=MAX_FIELDS {
        if rest.starts_with(b"--") {
            return Some(fields);
        }
        let (part, after) = split_once(rest, &delimiter)?;
        let (head, content) = split_once(part, "\r\n\r\n")?;
        // The file name, which follows the field name, may be in any encoding.
        let name =
            head.utf8_chunks().flat_map(|chunk| chunk.valid().lines()).find_map(|line| parameter(line, "name"))?;
        fields.insert(name, content);
        rest = after;
    }
    None
}

fn parameter<'h>(header: &'h str, name: &str) -> Option<&'h str> {
    let mut all = header.split(';').filter_map(|one| one.split_once('='));
    all.find(|(key, _)| key.trim().eq_ignore_ascii_case(name)).map(|(_, value)| value.trim().trim_matches('"'))
}

/// Splits `bytes` into the parts before and after the first occurrence of `separator`.
fn split_once<'b>(bytes: &'b [u8], separator: &str) -> Option<(&'b [u8], &'b [u8])> {
    let mark = separator.as_bytes();
    let at = bytes.windows(mark.len()).position(|here| here[0] == mark[0] && here == mark)?;
    Some((&bytes[..at], &bytes[at + mark.len()..]))
}

#[cfg(test)]
mod tests {
    use proptest::collection::{btree_map, vec};
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn only_complete_forms_are_accepted() {
        let body =
            b"--b\r\nContent-Disposition: form-data; name=\"file\"; filename=\"\xff\"\r\n\r\nx--b\r\n\r\n\xff\r\n\
                     --b\r\nContent-Type: a/b\r\ncontent-disposition: form-data;name=empty\r\n\r\n\r\n--b--";
        let kind = "multipart/form-data; Boundary=\"b\"";
        let expected = BTreeMap::from([("file", &b"x--b\r\n\r\n\xff"[..]), ("empty", b"")]);
        assert_eq!(fields(kind, body), Some(expected));
        assert_eq!(fields("application/json", body), None);
        (0..body.len()).for_each(|end| assert_eq!(fields(kind, &body[..end]), None, "{end}"));
    }

    /// Random bytes that consist mostly of tokens with a meaning in a form.
    fn pieces() -> impl Strategy<Value = Vec<u8>> {
        let words = ["--", "b", "\r\n", "\r\n\r\n", "\r\n--b", ";name=", "\""].map(|word| word.as_bytes().to_vec());
        let piece = prop_oneof![4 => proptest::sample::select(words.to_vec()), 1 => vec(any::<u8>(), 0..3)];
        vec(piece, 0..30).prop_map(|pieces| pieces.concat())
    }

    proptest! {
        #[test]
        fn nothing_panics(boundary in "b|[b\" ;=ü-]{0,3}", body in pieces()) {
            let found = fields(&format!("a; boundary={boundary}"), &body).unwrap_or_default();
            prop_assert!(found.values().map(|content| content.len()).sum::<usize>() <= body.len());
        }

        #[test]
        fn fields_round_trip_up_to_the_limit(sent in btree_map("[a-z]{1,5}", pieces(), 0..MAX_FIELDS + 3)) {
            let mut body = Vec::new();
            for (name, content) in &sent {
                let head = format!("--between\r\nContent-Disposition: form-data; name=\"{name}\"\r\n\r\n");
                body.extend([head.as_bytes(), content, b"\r\n"].concat());
            }
            body.extend(b"--between--");
            let expected = sent.iter().map(|(name, content)| (name.as_str(), content.as_slice())).collect();
            prop_assert_eq!(fields("a; boundary=between", &body), (sent.len() <= MAX_FIELDS).then_some(expected));
        }
    }
}
