//! The version and commit of this program.
//!
//! The binary passes the commit in, so that a new one does not compile this library again. A server inside another
//! program knows only its version.

use std::sync::OnceLock;

use cluster_version::ClusterVersion;
use telemetry::Sample;

const VERSION: &str = env!("CARGO_PKG_VERSION");

static NAME: OnceLock<String> = OnceLock::new();

/// Returns the version, with the commit if that is known: `0.7.0 (abcdef12)`.
pub(crate) fn name() -> &'static str {
    NAME.get().map_or(VERSION, String::as_str)
}

/// Adds the commit to what [`name`] returns, unless it is empty. Only the first call counts.
pub(crate) fn set_commit(commit: &str) {
    if !commit.is_empty() {
        NAME.get_or_init(|| format!("{VERSION} ({commit})"));
    }
}

/// Splits the [`name`] of any release into its version and its commit.
pub(crate) fn split(name: &str) -> (&str, Option<&str>) {
    name.split_once(" (").map_or((name, None), |(version, rest)| (version, rest.strip_suffix(')')))
}

/// Returns the metric whose labels are the version and the commit. An unknown commit is empty.
pub(crate) fn build_info() -> Sample {
    let (version, commit) = split(name());
    let labels = vec![("version", version.to_owned()), ("commit", commit.unwrap_or_default().to_owned())];
    Sample { labels, ..Sample::gauge("hulse_build_info", 1) }
}

/// Fails only if the stored cluster version is known to be too new. This is for processes that store no format.
#[cfg(feature = "cli")]
pub(crate) async fn check_supports(store: &dyn metadata::MetadataStore) -> Result<(), cluster_version::VersionError> {
    use cluster_version::VersionError;

    match cluster_version::stored(store).await {
        Err(too_new @ VersionError::TooNew { .. }) => Err(too_new),
        Ok(_) | Err(VersionError::Corrupt | VersionError::Store(_)) => Ok(()),
    }
}

/// Returns the metric that is 1 while this program supports a later cluster version than the `stored` one.
pub(crate) fn upgrade_sample(stored: ClusterVersion) -> Sample {
    let labels = vec![("cluster_version", stored.to_string())];
    Sample { labels, ..Sample::gauge("hulse_upgrade_not_finalized", u64::from(stored < ClusterVersion::NEWEST)) }
}

/// Returns the line that tells the operator of an upgrade that is not finalized.
pub(crate) fn reminder(stored: ClusterVersion) -> Option<String> {
    let newest = ClusterVersion::NEWEST;
    (stored < newest).then(|| {
        format!(
            "the upgrade from cluster version {stored} to {newest} is not finalized: see `hulse admin cluster-version finalize`"
        )
    })
}
