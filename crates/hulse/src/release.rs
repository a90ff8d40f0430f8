//! The version and commit of this program.
//!
//! The binary passes them in, so that a new commit does not compile this library again. A server inside another
//! program knows only its version.

use std::sync::OnceLock;

use telemetry::Sample;

const VERSION: &str = env!("CARGO_PKG_VERSION");

static NAME: OnceLock<&'static str> = OnceLock::new();

/// Returns the version, with the commit if that is known: `0.7.0 (abcdef12)`.
pub(crate) fn name() -> &'static str {
    NAME.get().copied().unwrap_or(VERSION)
}

/// Sets what [`name`] returns. Only the first call counts.
pub(crate) fn set_name(name: &'static str) {
    NAME.get_or_init(|| name);
}

/// Returns the metric whose labels are the version and the commit. An unknown commit is empty.
pub(crate) fn build_info() -> Sample {
    let commit = name().split(['(', ')']).nth(1).unwrap_or_default();
    let labels = vec![("version", VERSION.to_owned()), ("commit", commit.to_owned())];
    Sample { labels, ..Sample::gauge("hulse_build_info", 1) }
}
