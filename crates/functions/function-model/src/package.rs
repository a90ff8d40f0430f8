//! Where the code of a function comes from, and what kind of code it is.

use std::fmt;

use crate::name::check_part;
use crate::proto::Runtime;
use crate::{FunctionName, Invalid, Kind};

/// The kind of code that a function has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Language {
    Java,
    Python,
    Go,
    WebAssembly,
}

/// A package that is named instead of uploaded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PackageUrl {
    /// `builtin://NAME`: an archive in the worker's directory of functions or connectors, or a native connector.
    Builtin(String),
    /// `function://tenant/namespace/name@version`, or `source://` or `sink://`: a file in package management.
    Managed { kind: Kind, package: FunctionName, version: String },
    /// `file:///PATH`, with the path decoded and without `.` and `..`.
    File(String),
    /// `http://…` or `https://…`, whose path has no `.` or `..` and which names no user.
    Http(String),
}

impl Language {
    /// Pulsar's tools know no WebAssembly, so a module is given as Go and recognized by its first four bytes.
    pub fn of(runtime: Runtime, start_of_package: &[u8]) -> Self {
        match runtime {
            Runtime::Java => Self::Java,
            Runtime::Python => Self::Python,
            Runtime::Go if start_of_package.starts_with(b"\0asm") => Self::WebAssembly,
            Runtime::Go => Self::Go,
        }
    }
}

impl fmt::Display for Language {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, to)
    }
}

impl PackageUrl {
    /// Whether `text` has one of the schemes, and so is not the name of a local file.
    pub fn is_url(text: &str) -> bool {
        let schemes = ["builtin://", "function://", "source://", "sink://", "file:", "http://", "https://"];
        schemes.iter().any(|scheme| text.starts_with(scheme))
    }

    /// # Errors
    /// The scheme is unknown, or a part could lead outside the place that the URL seems to name.
    pub fn parse(text: &str) -> Result<Self, Invalid> {
        let managed = |kind: Kind| Some((kind, text.strip_prefix(kind.word())?.strip_prefix("://")?));
        if let Some(name) = text.strip_prefix("builtin://") {
            check_part("name of a built-in function or connector", name)?;
            Ok(Self::Builtin(name.to_owned()))
        } else if let Some((kind, rest)) = Kind::ALL.into_iter().find_map(managed) {
            let (package, version) = rest.split_once('@').unwrap_or((rest, ""));
            let version = if version.is_empty() { "latest" } else { version };
            check_part("package version", &version.replace('+', "-"))?;
            Ok(Self::Managed { kind, package: package.parse()?, version: version.to_owned() })
        } else if let Some(rest) = text.strip_prefix("file:") {
            let path = plain_path(rest.strip_prefix("//").unwrap_or(rest))?;
            if !path.starts_with('/') {
                return Invalid::because("Invalid package URL: expected file:///absolute/path");
            }
            Ok(Self::File(path))
        } else if let Some(rest) = text.strip_prefix("http://").or_else(|| text.strip_prefix("https://")) {
            let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
            let in_host = |byte: u8| byte.is_ascii_alphanumeric() || b"-._:[]".contains(&byte);
            if authority.is_empty() || !authority.bytes().all(in_host) || !path.bytes().all(|b| b.is_ascii_graphic()) {
                return Invalid::because("Invalid package URL: expected http://host:port/path, without a user name");
            }
            plain_path(path.split(['?', '#']).next().unwrap_or_default())?;
            Ok(Self::Http(text.to_owned()))
        } else {
            Invalid::because(
                "Invalid package URL: expected function://, source://, sink://, builtin://, file://, http:// or https://",
            )
        }
    }
}

impl fmt::Display for PackageUrl {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Builtin(name) => write!(to, "builtin://{name}"),
            Self::Managed { kind, package, version } => write!(to, "{}://{package}@{version}", kind.word()),
            Self::File(path) => write!(to, "file://{path}"),
            Self::Http(url) => to.write_str(url),
        }
    }
}

/// Decodes the path of a URL. It is refused, not normalized, if a server could resolve it to another directory.
fn plain_path(encoded: &str) -> Result<String, Invalid> {
    let path = url_encoding::decode_path(encoded).unwrap_or("%".into());
    let climbs = |segment: &str| matches!(segment.split(';').next(), Some("." | ".."));
    if path.contains(['%', '\\']) || path.contains(char::is_control) || path.split('/').any(climbs) {
        return Invalid::because("Invalid package URL: its path must not contain `.`, `..`, `\\` or a double encoding");
    }
    Ok(path.into_owned())
}

/// Returns the last part of a path that a caller sent, reduced to what is safe as the name of a file.
pub fn safe_file_name(path: &str) -> String {
    let last = path.rsplit(['/', '\\']).next().unwrap_or_default();
    let safe = |c: char| if c.is_ascii_alphanumeric() || "-_.+".contains(c) { c } else { '_' };
    let name: String = last.chars().map(safe).collect();
    let name = name[name.len().saturating_sub(200)..].trim_start_matches(['.', '-']);
    if name.is_empty() { "package".to_owned() } else { name.to_owned() }
}
