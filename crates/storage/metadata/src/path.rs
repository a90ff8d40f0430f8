//! Validation of node paths, and their encoding as ordered storage keys.

use crate::{CreateMode, MetadataError};

/// Maximum length of a path in bytes.
pub const MAX_PATH_BYTES: usize = 4096;

/// Returns the parent of a path: `/a` for `/a/b`, `/` for `/a`, and `None` for `/`.
pub fn parent_of(path: &str) -> Option<&str> {
    match path.rfind('/')? {
        _ if path == "/" => None,
        0 => Some("/"),
        end => Some(&path[..end]),
    }
}

/// Returns the path and each of its ancestors once. These are the prefixes whose watches receive its events.
pub(crate) fn covering(path: &str) -> impl Iterator<Item = &str> {
    let above = path.match_indices('/').map(|(at, _)| &path[..at.max(1)]);
    above.chain((path != "/").then_some(path))
}

/// Whether `path` is the node `prefix` or one of its descendants.
pub fn is_covered(path: &str, prefix: &str) -> bool {
    path.strip_prefix(prefix).is_some_and(|rest| rest.is_empty() || rest.starts_with('/') || prefix == "/")
}

/// Checks that a path is valid for reading.
pub fn check(path: &str) -> Result<(), MetadataError> {
    let reason = if !path.starts_with('/') {
        "it must start with `/`"
    } else if path.len() > MAX_PATH_BYTES {
        "it is longer than 4096 bytes"
    } else if path.contains('\0') {
        "it must not contain a zero byte"
    } else if path != "/" && path[1..].split('/').any(str::is_empty) {
        "it must not end with `/` or contain `//`"
    } else {
        return Ok(());
    };
    Err(MetadataError::InvalidPath { path: path.into(), reason })
}

/// Checks that a path is valid for writing, which excludes the root.
pub fn check_writable(path: &str) -> Result<(), MetadataError> {
    check(path)?;
    if path == "/" {
        return Err(MetadataError::InvalidPath { path: path.into(), reason: "the root cannot be written" });
    }
    Ok(())
}

/// Checks a path to which a sequence number will be appended. Unlike other paths, it may end with `/`.
fn check_sequential(path: &str) -> Result<(), MetadataError> {
    match path.strip_suffix('/') {
        Some("") => Ok(()),
        Some(parent) => check(parent),
        None => check_writable(path),
    }
}

/// Checks the path of a node that is to be created in `mode`.
pub fn check_created(path: &str, mode: CreateMode) -> Result<(), MetadataError> {
    if mode.is_sequential() { check_sequential(path) } else { check_writable(path) }
}

/// Checks that a value has at most `limit` bytes.
pub fn check_size(path: &str, value: &[u8], limit: usize) -> Result<(), MetadataError> {
    if value.len() > limit {
        return Err(MetadataError::TooLarge { path: path.into(), size: value.len(), limit, hint: "" });
    }
    Ok(())
}

/// Returns the storage key of a path: its depth (2 bytes, big-endian) followed by its bytes. The children of a node are
/// therefore adjacent, with no grandchildren between them.
pub(crate) fn key(path: &str) -> Vec<u8> {
    let depth = if path == "/" { 0 } else { depth(path) };
    encode_key(depth, path)
}

/// Returns the half-open key range of the nodes that are `levels` levels below `path` (1 means its children).
pub(crate) fn keys_below(path: &str, levels: u16) -> (Vec<u8>, Vec<u8>) {
    let (base, depth) = if path == "/" { ("", 0) } else { (path, depth(path)) };
    let mut first = encode_key(depth + levels, base);
    let mut end = first.clone();
    first.push(b'/');
    end.push(b'/' + 1);
    (first, end)
}

/// Returns the path of a key made by [`key`], or `None` if the key is invalid.
pub(crate) fn of_key(key: &[u8]) -> Option<&str> {
    std::str::from_utf8(key.get(2..)?).ok()
}

fn depth(path: &str) -> u16 {
    // A path has at most `MAX_PATH_BYTES` slashes, so the count fits.
    path.bytes().filter(|byte| *byte == b'/').count() as u16
}

fn encode_key(depth: u16, path: &str) -> Vec<u8> {
    let mut key = Vec::with_capacity(path.len() + 3);
    key.extend_from_slice(&depth.to_be_bytes());
    key.extend_from_slice(path.as_bytes());
    key
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parents() {
        for (path, parent) in [("/", None), ("/a", Some("/")), ("/a/b", Some("/a")), ("/a/b/c", Some("/a/b"))] {
            assert_eq!(parent_of(path), parent, "{path}");
        }
    }

    #[test]
    fn covering_goes_by_whole_components() {
        for (prefix, path, expected) in [
            ("/", "/a", true),
            ("/", "/", true),
            ("/a", "/a", true),
            ("/a", "/a/b", true),
            ("/a", "/ab", false),
            ("/a/b", "/a", false),
        ] {
            assert_eq!(covering(path).any(|one| one == prefix), expected, "{prefix} {path}");
            assert_eq!(is_covered(path, prefix), expected, "{prefix} {path}");
        }
    }

    #[test]
    fn wrong_paths_are_refused() {
        for path in ["", "a", "/a/", "//", "/a//b", "/a\0b"] {
            assert!(check(path).is_err(), "{path:?}");
        }
        assert!(check("/").is_ok() && check_writable("/").is_err());
        for (path, ok) in [("/a/", true), ("/", true), ("/a/ID-", true), ("/a//", false), ("x", false)] {
            assert_eq!(check_sequential(path).is_ok(), ok, "{path:?}");
        }
    }

    #[test]
    fn the_children_range_contains_only_children() {
        let (first, end) = keys_below("/a", 1);
        for (path, inside) in
            [("/a/b", true), ("/a/b-c", true), ("/a/b/c", false), ("/a", false), ("/ab", false), ("/a-b/c", false)]
        {
            let key = key(path);
            assert_eq!(first <= key && key < end, inside, "{path}");
        }
        let (first, end) = keys_below("/", 1);
        assert!(first <= key("/a") && key("/a") < end && key("/a/b") >= end && key("/") < first);
    }
}
