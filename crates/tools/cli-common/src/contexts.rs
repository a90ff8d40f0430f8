//! Chooses the cluster that a tool talks to. A *context* is a `client.conf` with a name, in the user's directory.
//!
//! **Invariant:** a tool that is given a cluster never talks to `localhost` instead. The default addresses are added
//! only here, so a tool that finds none must fail.

use std::io;
use std::path::{Path, PathBuf};

use client::{ClientConf, ConfError};
use thiserror::Error;

/// The environment variable that names a context.
pub const VARIABLE: &str = "HULSE_CONTEXT";

/// The address of the binary protocol on a standalone server with default settings.
pub const DEFAULT_URL: &str = "pulsar://localhost:6650";
const DEFAULT_ADMIN_URL: &str = "http://localhost:8080";

/// The contexts of one user.
#[derive(Debug)]
pub struct Contexts {
    directory: PathBuf,
}

/// The reason why no configuration can be chosen.
#[derive(Debug, Error)]
pub enum ContextError {
    #[error("context `{name}` does not exist (known: {known}): see `hulse context add --help`")]
    Unknown { name: String, known: String },
    #[error("both a configuration file and a context are given: specify only one of them")]
    FileAndContext,
    #[error("cannot read the name of the current context from {}", path.display())]
    Current { path: PathBuf, source: io::Error },
    #[error(transparent)]
    Conf(#[from] ConfError),
}

/// The configuration names a cluster, but lacks the address that a tool needs.
#[derive(Debug, Error)]
#[error(
    "the chosen context or configuration file has no {key}, so nothing was sent: add that key to it, or give {option}"
)]
pub struct MissingAddress {
    pub key: &'static str,
    pub option: &'static str,
}

/// Reads the first configuration of these: `file` or `context`, the context in [`VARIABLE`], the file in one of the
/// environment `variables`, the current context, and `conf/client.conf`.
///
/// # Errors
/// [`ContextError`]. It never falls back to another cluster's configuration.
pub fn choose(file: Option<&Path>, context: Option<&str>, variables: &[&str]) -> Result<ClientConf, ContextError> {
    let contexts = Contexts::of_user();
    let name = match (file, context, variable(VARIABLE)) {
        (Some(_), Some(_), _) => return Err(ContextError::FileAndContext),
        (Some(_), None, _) => None,
        (None, Some(name), _) => Some(name.to_owned()),
        (None, None, Some(name)) => Some(name),
        (None, None, None) if variables.iter().any(|name| variable(name).is_some()) => None,
        (None, None, None) => contexts.current()?,
    };
    match name {
        Some(name) => contexts.read(&name),
        None => Ok(with_default_addresses(with_pod_name(ClientConf::find(file, variables)?))),
    }
}

/// Returns the value of an environment variable, unless it is empty.
pub fn variable(name: &str) -> Option<String> {
    std::env::var_os(name).filter(|value| !value.is_empty()).map(|value| value.to_string_lossy().into_owned())
}

/// Returns whether `url` is one of the two addresses of a standalone server with default settings.
pub fn is_default_address(url: &str) -> bool {
    let url = url.trim_end_matches('/').replace("//127.0.0.1", "//localhost");
    [DEFAULT_URL, DEFAULT_ADMIN_URL, "pulsar://localhost"].contains(&url.as_str())
}

impl Contexts {
    pub fn of_user() -> Self {
        let default_home = || std::env::home_dir().unwrap_or_default().join(".config");
        Contexts { directory: variable("XDG_CONFIG_HOME").map_or_else(default_home, PathBuf::from).join("hulse") }
    }

    /// Returns the file of a context, whether or not that exists.
    pub fn file(&self, name: &str) -> PathBuf {
        self.directory.join("contexts").join(format!("{name}.conf"))
    }

    /// Returns the file that holds the name of the current context.
    pub fn current_file(&self) -> PathBuf {
        self.directory.join("current-context")
    }

    /// Returns the names in alphabetical order.
    pub fn names(&self) -> Vec<String> {
        let files = std::fs::read_dir(self.directory.join("contexts")).into_iter().flatten().flatten();
        let mut names: Vec<String> =
            files.filter_map(|file| Some(file.file_name().to_str()?.strip_suffix(".conf")?.to_owned())).collect();
        names.sort_unstable();
        names
    }

    /// Returns the name that `hulse context use` has stored.
    pub fn current(&self) -> Result<Option<String>, ContextError> {
        let path = self.current_file();
        // The user of a container often may not enter its home directory, and then has no contexts.
        if !path.exists() {
            return Ok(None);
        }
        let text = std::fs::read_to_string(&path).map_err(|source| ContextError::Current { path, source })?;
        Ok(Some(text.trim().to_owned()))
    }

    pub fn read(&self, name: &str) -> Result<ClientConf, ContextError> {
        let path = self.file(name);
        if !path.exists() {
            return Err(self.unknown(name));
        }
        Ok(ClientConf::find(Some(&path), &[])?)
    }

    /// Returns the error for a name that no context has.
    pub fn unknown(&self, name: &str) -> ContextError {
        let names = self.names();
        let known = if names.is_empty() { "none".to_owned() } else { names.join(", ") };
        ContextError::Unknown { name: name.to_owned(), known }
    }
}

/// Replaces `${POD_NAME}` in the addresses, so that the pods of a StatefulSet can share one file.
fn with_pod_name(mut conf: ClientConf) -> ClientConf {
    for key in ["brokerServiceUrl", "webServiceUrl"] {
        conf.set(key, conf.value(key).zip(variable("POD_NAME")).map(|(url, pod)| url.replace("${POD_NAME}", &pod)));
    }
    conf
}

/// Adds the addresses of a standalone server, unless the configuration has an address of another server.
fn with_default_addresses(mut conf: ClientConf) -> ClientConf {
    let keys = ["brokerServiceUrl", "webServiceUrl", "serviceUrl"];
    if keys.iter().filter_map(|key| conf.value(key)).all(is_default_address) {
        for (key, default) in [("brokerServiceUrl", DEFAULT_URL), ("webServiceUrl", DEFAULT_ADMIN_URL)] {
            conf.set(key, conf.value(key).is_none().then(|| default.to_owned()));
        }
    }
    conf
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_file_without_another_cluster_gets_the_default_addresses() {
        for (file, expected) in [
            ("", [Some(DEFAULT_URL), Some(DEFAULT_ADMIN_URL)]),
            ("authPlugin=token\nwebServiceUrl=", [Some(DEFAULT_URL), Some(DEFAULT_ADMIN_URL)]),
            ("brokerServiceUrl=pulsar://127.0.0.1:6650/", [Some("pulsar://127.0.0.1:6650/"), Some(DEFAULT_ADMIN_URL)]),
            ("brokerServiceUrl=pulsar://prod:6650", [Some("pulsar://prod:6650"), None]),
            ("brokerServiceUrl=pulsar://localhost:16650", [Some("pulsar://localhost:16650"), None]),
            ("webServiceUrl=http://prod:8080", [None, Some("http://prod:8080")]),
            ("serviceUrl=http://prod:8080", [None, None]),
        ] {
            let conf = with_default_addresses(ClientConf::parse(file.as_bytes()).unwrap());
            assert_eq!(["brokerServiceUrl", "webServiceUrl"].map(|key| conf.value(key)), expected, "{file}");
        }
    }
}
