//! The topics, files and credentials that follow from a connector's `configs`, and whether the operator allows them.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Component, Path, PathBuf};

use function_model::proto::FunctionDetails;
use serde::Deserialize;

use super::{CheckError, native};
use crate::{Isolation, Settings, sandbox};

const JAVA_FILE_SOURCE: &str = "org.apache.pulsar.io.file.FileSource";
const AWS_CREDENTIALS_FILE: &str = "AWS_SHARED_CREDENTIALS_FILE";
/// The variables that name the files of AWS credentials.
const AWS_FILES: [&str; 3] =
    [AWS_CREDENTIALS_FILE, "AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"];

/// What a connector needs besides the topics that its details name. This is the output of `hulse-io validate`.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Needs {
    /// Topic names whose last part is a regular expression.
    pub produce_patterns: Vec<String>,
    /// The topics that it writes and reads back, and that should be compacted.
    pub offset_topics: Vec<String>,
    /// Sentences that name what stays when it is deleted, and how to remove that.
    pub leftovers: Vec<String>,
    /// The files that it reads.
    readable: Vec<PathBuf>,
    /// The directories that it reads and changes.
    writable: Vec<PathBuf>,
    /// Whether it uses the worker's AWS credentials.
    aws_credentials: bool,
}

/// What an instance needs to find the worker's AWS credentials.
#[derive(Default)]
pub(crate) struct AwsAccess {
    pub environment: Vec<(String, String)>,
    /// The directories of the files, which are replaced when they are renewed.
    pub readable: Vec<PathBuf>,
}

impl AwsAccess {
    fn of(variables: impl Iterator<Item = (String, String)>) -> Self {
        let mut all: BTreeMap<String, String> = variables.filter(|(_, value)| !value.is_empty()).collect();
        // The instance has another home directory.
        if let Some(home) = all.remove("HOME") {
            all.entry(AWS_CREDENTIALS_FILE.into()).or_insert(format!("{home}/.aws/credentials"));
        }
        all.retain(|name, _| name.starts_with("AWS_"));
        let files = AWS_FILES.iter().filter_map(|name| all.get(*name)).map(Path::new);
        let directories = files.filter(|file| file.is_absolute() && file.exists()).filter_map(Path::parent);
        AwsAccess { readable: directories.map(Path::to_owned).collect(), environment: all.into_iter().collect() }
    }
}

impl Needs {
    /// # Errors
    /// It is a native connector, and `hulse-io` is missing or refuses its configuration.
    pub async fn of(details: &FunctionDetails) -> Result<Self, CheckError> {
        if details.native_connector().is_some() {
            return native::validate(details).await;
        }
        let mut needs = Self::default();
        if details.connector().0 == JAVA_FILE_SOURCE {
            let configs = details.with_secrets_in_configs().configs();
            needs.writable.extend(configs.get("inputDirectory").and_then(|input| input.as_str()).map(PathBuf::from));
        }
        Ok(needs)
    }

    /// Checks that the connector's tenant may have the worker's AWS credentials, if it asks for them. It blocks.
    pub(crate) fn aws_access(&self, settings: &Settings, tenant: &str) -> Result<AwsAccess, CheckError> {
        if !self.aws_credentials {
            return Ok(AwsAccess::default());
        }
        if !settings.aws_tenants.iter().any(|allowed| allowed == tenant || allowed == "*") {
            return Err(CheckError(format!(
                "The connector may not use the worker's AWS credentials: give it an access key, or have the operator \
                 add {tenant} to connectorAwsTenants"
            )));
        }
        let text = |(name, value): (OsString, OsString)| name.into_string().ok().zip(value.into_string().ok());
        Ok(AwsAccess::of(std::env::vars_os().filter_map(text)))
    }

    /// Checks the paths, and returns the operator's directories that the instance may change. It blocks.
    ///
    /// The instance gets the whole of each such directory. A rule for the path that the user gave could be led elsewhere
    /// by a link that is created after this check.
    pub(crate) fn directories(&self, settings: &Settings) -> Result<Vec<PathBuf>, CheckError> {
        let is_isolated = settings.isolation != Isolation::None;
        // The sandbox enforces this. It is checked here so that `create` can say what to do.
        let is_readable = |file: &&PathBuf| {
            let mut allowed = sandbox::system_paths().chain(settings.readable.iter().map(PathBuf::as_path));
            allowed.any(|allowed| file.starts_with(allowed))
                && file.components().all(|part| part != Component::ParentDir)
        };
        if let Some(file) = self.readable.iter().find(|file| is_isolated && !is_readable(file)) {
            return Err(CheckError(format!(
                "The connector may not read {}: give an absolute path in one of the worker's functionReadablePaths",
                file.display()
            )));
        }
        let own = is_isolated.then_some(&settings.directory);
        let hidden: Vec<PathBuf> =
            settings.hidden.iter().chain(own).filter_map(|path| path.canonicalize().ok()).collect();
        let operators_directory = |wanted: &Path| {
            // A missing directory gets the same answer as a forbidden one, which so reveals nothing.
            let real = wanted.canonicalize().ok().filter(|_| wanted.is_absolute());
            let mut allowed = settings.file_directories.iter().filter_map(|path| path.canonicalize().ok());
            match real.and_then(|real| allowed.find(|allowed| real.starts_with(allowed))) {
                None => Err(
                    "give the absolute path of an existing directory in one of the worker's connectorFileDirectories",
                ),
                Some(allowed) if hidden.iter().any(|hidden| hidden.starts_with(&allowed)) => Err(
                    "its entry of connectorFileDirectories also holds files of the server; the operator must narrow it",
                ),
                Some(allowed) => Ok(allowed),
            }
            .map_err(|advice| CheckError(format!("The connector may not use {}: {advice}", wanted.display())))
        };
        self.writable.iter().map(|wanted| operators_directory(wanted)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_the_operator_has_named_is_allowed() {
        let root = tempfile::tempdir().unwrap();
        let at = |path: &str| root.path().canonicalize().unwrap().join(path);
        ["in/a", "input", "all/data"].iter().for_each(|path| std::fs::create_dir_all(at(path)).unwrap());
        std::os::unix::fs::symlink(at("input"), at("in/link")).unwrap();
        let settings = Settings {
            readable: vec![at("keys")],
            file_directories: vec![at("in"), at("all")],
            hidden: vec![at("all/data")],
            ..Settings::new(at("worker"))
        };
        let changes = |path: &str| Needs { writable: vec![at(path)], ..Needs::default() }.directories(&settings).ok();
        assert_eq!(changes("in/a"), Some(vec![at("in")]));
        assert_eq!(["input", "in/../input", "in/link", "in/absent", "all"].map(changes), [const { None }; 5]);
        let reads = |path: &str| Needs { readable: vec![at(path)], ..Needs::default() }.directories(&settings).is_ok();
        assert_eq!(["keys/ca.pem", "keys/../ca.pem", "ca.pem"].map(reads), [true, false, false]);
    }

    #[test]
    fn only_the_variables_of_aws_are_lent_and_only_to_the_named_tenants() {
        let settings = Settings { aws_tenants: vec!["a".into()], ..Settings::new("/worker") };
        let needs = Needs { aws_credentials: true, ..Needs::default() };
        assert_eq!(["a", "b"].map(|tenant| needs.aws_access(&settings, tenant).is_ok()), [true, false]);
        assert!(Needs::default().aws_access(&settings, "a").unwrap().environment.is_empty());

        let home = tempfile::tempdir().unwrap();
        let file = home.path().join(".aws/credentials");
        std::fs::create_dir(home.path().join(".aws")).and_then(|()| std::fs::write(&file, "")).unwrap();
        let owned = |(name, value): (&str, &str)| (name.to_owned(), value.to_owned());
        let variables = [("HOME", home.path().to_str().unwrap()), ("AWS_PROFILE", "p"), ("PASSWORD", "x")];
        let AwsAccess { environment, readable } = AwsAccess::of(variables.into_iter().map(owned));
        assert_eq!(environment, [("AWS_PROFILE", "p"), (AWS_CREDENTIALS_FILE, file.to_str().unwrap())].map(owned));
        assert_eq!(readable, [home.path().join(".aws")]);
    }
}
