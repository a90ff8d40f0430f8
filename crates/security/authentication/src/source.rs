//! Reads keys and password lists, either from a file or from the configuration value itself.

use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::alphabet;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};

/// Accepts base64 with or without `=` padding, because both forms are common.
const BASE64: GeneralPurpose = GeneralPurpose::new(
    &alphabet::STANDARD,
    GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent),
);

/// A value that cannot be resolved to a key or password list. The value may be a secret, so errors show only file
/// names.
#[derive(Debug, thiserror::Error)]
pub enum BadSource {
    #[error("cannot read the file {}", path.display())]
    File { path: PathBuf, source: std::io::Error },
    #[error("the value is neither the path of a file that exists, nor base64 text, `file://…` or `data:;base64,…`")]
    Neither,
    #[error("there is no such file; if the value is base64 text, put `data:;base64,` before it")]
    NoFile,
    #[error("the `data:` URL has no comma, or its content is not valid base64")]
    Data,
}

/// Reads the bytes that `value` refers to. The forms are tried in the same order as in Pulsar: a `file:` or `data:`
/// URL, a file path, and base64 text.
pub(crate) fn read(value: &str) -> Result<Vec<u8>, BadSource> {
    let value = value.trim();
    if let Some(rest) = value.strip_prefix("data:") {
        let (form, data) = rest.split_once(',').ok_or(BadSource::Data)?;
        let is_base64 = form.split(';').skip(1).any(|part| part == "base64");
        return if is_base64 { decode(data).ok_or(BadSource::Data) } else { Ok(data.as_bytes().to_vec()) };
    }
    if let Some(path) = file(value) {
        return read_file(&path);
    }
    if looks_like_path(value) {
        return Err(BadSource::NoFile);
    }
    decode(value).ok_or(BadSource::Neither)
}

/// Returns the file that `value` names, if it names one.
pub(crate) fn file(value: &str) -> Option<PathBuf> {
    let value = value.trim();
    match value.strip_prefix("file:") {
        Some(rest) => Some(unescaped(rest.strip_prefix("//").unwrap_or(rest))),
        None => Some(PathBuf::from(value)).filter(|path| path.is_file()),
    }
}

/// Turns the path of a file into a URL, so that the path is not taken for a key in base64 if the file disappears.
pub(crate) fn pinned(value: &str) -> String {
    file(value)
        .map_or_else(|| value.to_owned(), |path| format!("file://{}", path.to_string_lossy().replace('%', "%25")))
}

/// Many paths are also valid base64. Without this check, the path of a volume that is not mounted would become a key
/// that anyone can guess.
fn looks_like_path(value: &str) -> bool {
    let has_capitals = value.contains(|char: char| char.is_ascii_uppercase());
    !value.ends_with('=') && (value.starts_with('/') || value.contains('/') && !has_capitals)
}

pub(crate) fn decode(text: &str) -> Option<Vec<u8>> {
    BASE64.decode(text.trim()).ok()
}

fn read_file(path: &Path) -> Result<Vec<u8>, BadSource> {
    std::fs::read(path).map_err(|source| BadSource::File { path: path.to_owned(), source })
}

/// Percent-decodes the path of a `file:` URL.
fn unescaped(text: &str) -> PathBuf {
    String::from_utf8_lossy(&http_client::unescaped(text)).into_owned().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_resolved_as_in_pulsar() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("a key");
        std::fs::write(&path, [1, 2, 3]).unwrap();
        let path = path.to_str().unwrap();
        let escaped = path.replace(' ', "%20");
        for (value, expected) in [
            (path.to_owned(), Some(vec![1, 2, 3])),
            (format!("file://{path}"), Some(vec![1, 2, 3])),
            (format!("file://{escaped}"), Some(vec![1, 2, 3])),
            (format!("file:{escaped}"), Some(vec![1, 2, 3])),
            ("AQID".to_owned(), Some(vec![1, 2, 3])),
            (" AQIDBA==\n".to_owned(), Some(vec![1, 2, 3, 4])),
            ("AQIDBA".to_owned(), Some(vec![1, 2, 3, 4])),
            ("data:;base64,AQID".to_owned(), Some(vec![1, 2, 3])),
            ("data:text/plain;charset=utf-8;base64,AQID".to_owned(), Some(vec![1, 2, 3])),
            // Without `;`, `base64` is the media type and not the encoding.
            ("data:base64,AQID".to_owned(), Some(b"AQID".to_vec())),
            ("data:AQID".to_owned(), None),
            ("data:;base64,?".to_owned(), None),
            (format!("file://{path}x"), None),
            ("/run/secrets/pulsar/authentication/secretKey".to_owned(), None),
            ("my/secrets/pulsar/authentication/secret/keys".to_owned(), None),
            ("/w==".to_owned(), Some(vec![255])),
            ("AQ//".to_owned(), Some(vec![1, 15, 255])),
            ("env:KEY".to_owned(), None),
        ] {
            assert_eq!(read(&value).ok(), expected, "{value}");
        }
    }

    #[test]
    fn errors_do_not_reveal_the_value() {
        for value in ["s€cret", "data:s€cret", "data:;base64,s€cret"] {
            assert!(!read(value).unwrap_err().to_string().contains("s€cret"));
        }
    }
}
