//! Fuzz targets of this crate, which `cargo xtask fuzz` runs. The server never calls them.

use crate::form;

/// Parses a multipart form. The first line of the input is the content type.
pub fn multipart_form(input: &[u8]) {
    let (kind, body) = input.split_at(input.iter().position(|byte| *byte == b'\n').unwrap_or(0));
    for kind in [&*String::from_utf8_lossy(kind), "multipart/form-data; boundary=b"] {
        let fields = form::fields(kind, body).unwrap_or_default();
        assert!(fields.values().map(|content| content.len()).sum::<usize>() <= body.len());
    }
}
