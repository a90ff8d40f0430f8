//! What the worker tells this crate: its settings, and the description of one instance.

use std::collections::BTreeSet;
use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

use function_model::proto::FunctionDetails;
use serde::{Deserialize, Serialize};

/// The settings of one worker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Settings {
    /// Holds the files of running instances and the compiled Java launcher. It is created on first use.
    pub directory: PathBuf,
    /// Logs go to `TENANT/NAMESPACE/NAME/NAME-ID.log` below it, or without it to this process's standard output.
    pub log_directory: Option<PathBuf>,
    pub isolation: Isolation,
    /// Whether the instances of a worker that is root keep that user.
    pub runs_as_root: bool,
    /// The Python interpreter. A bare name is searched on the `PATH`.
    pub python: PathBuf,
    /// Where pip finds what a Python package requires. With `None`, pip does not run.
    pub python_indexes: Option<PythonIndexes>,
    /// The `java` program. The default is the one in `JAVA_HOME`, then the one on the `PATH`.
    pub java: Option<PathBuf>,
    /// A directory with Pulsar's runtime jars, or a Pulsar distribution. The default is [`crate::default_java_jars`].
    pub java_jars: Option<PathBuf>,
    /// What instances may read besides the system's libraries, their runtime and their own files.
    pub readable: Vec<PathBuf>,
    /// The directories in which a `file` source may read, rename and delete files.
    pub file_directories: Vec<PathBuf>,
    /// The tenants whose connectors may use this process's AWS credentials. `*` stands for all.
    pub aws_tenants: Vec<String>,
    /// The server's data, configuration and keys. Instances cannot read them even below a readable directory.
    pub hidden: Vec<PathBuf>,
    /// The TCP ports that instances cannot connect to, on any host.
    pub closed_ports: BTreeSet<u16>,
    pub cluster: String,
}

/// The URLs of package indexes. The `Debug` output omits them, because they may contain passwords.
#[derive(Clone, PartialEq, Eq)]
pub struct PythonIndexes {
    /// `None` is pip's default.
    pub main: Option<String>,
    pub extra: Option<String>,
}

/// How far an instance is separated from the rest of the machine.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Isolation {
    /// A process with a clean environment and the worker's rights.
    None,
    /// Limits of files, system calls and resources, as far as the system allows them.
    #[default]
    Basic,
    /// `Basic` with namespaces. An instance does not start unless everything is in force.
    Strict,
}

/// One instance of one version of a function.
#[derive(Clone)]
pub struct InstanceSpec {
    pub details: FunctionDetails,
    pub instance_id: i32,
    pub version: u64,
    pub code: Code,
    pub broker: BrokerAccess,
    /// The cluster version at the start, such as `0.7`, for which new formats wait. `None` if no worker runs the instance.
    pub cluster_version: Option<String>,
    /// Takes the runner's requests for the limits of its topics.
    pub size_limits: tokio::sync::mpsc::Sender<SizeLimitRequest>,
}

/// A request for the `maxMessageSize` of a topic. Dropping it means that the limit cannot be read now.
///
/// The Python client does not report that a broker has refused a message: it reconnects and sends it again for ever,
/// with all later ones. So the runner must know the limit, which only a tenant admin may read.
pub struct SizeLimitRequest {
    pub topic: String,
    /// Takes the limit in bytes, or 0 if the topic has none of its own.
    pub answer: tokio::sync::oneshot::Sender<u64>,
}

impl SizeLimitRequest {
    /// What follows the topic in the paths of the admin API. The first policy that is set counts.
    pub const POLICIES: [&'static str; 2] = ["/maxMessageSize", "/maxMessageSize?isGlobal=true"];
}

/// The local files with the code. They are copied at each start, so they must stay until the instance has stopped.
#[derive(Debug, Clone, Default)]
pub struct Code {
    /// `None` for a native connector.
    pub package: Option<PathBuf>,
    /// The name under which the package was uploaded. A Python module is named after it.
    pub file_name: String,
    /// The transform function of a sink.
    pub transform: Option<PathBuf>,
}

/// How an instance reaches the broker.
#[derive(Debug, Clone, Default)]
pub struct BrokerAccess {
    pub service_url: String,
    pub web_service_url: Option<String>,
    pub authentication: Authentication,
    pub tls_trust_certs: Option<PathBuf>,
    pub tls_allow_insecure: bool,
    pub tls_verify_hostname: bool,
}

/// The credentials of an instance. The `Debug` output omits them.
#[derive(Clone, Default)]
pub enum Authentication {
    #[default]
    None,
    Token(String),
    /// An authentication plugin of the Java client, by class name.
    Plugin {
        name: String,
        parameters: String,
    },
}

impl Settings {
    pub fn new(directory: impl Into<PathBuf>) -> Self {
        let directory = directory.into();
        Settings {
            log_directory: Some(directory.join("logs")),
            directory,
            isolation: Isolation::default(),
            runs_as_root: false,
            python: "python3".into(),
            python_indexes: None,
            java: None,
            java_jars: None,
            readable: Vec::new(),
            file_directories: Vec::new(),
            aws_tenants: Vec::new(),
            hidden: Vec::new(),
            closed_ports: BTreeSet::new(),
            cluster: "standalone".to_owned(),
        }
    }
}

/// A text that names no [`Isolation`].
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected none, basic or strict")]
pub struct UnknownIsolation;

impl FromStr for Isolation {
    type Err = UnknownIsolation;

    fn from_str(text: &str) -> Result<Self, UnknownIsolation> {
        [Self::None, Self::Basic, Self::Strict]
            .into_iter()
            .find(|level| level.to_string().eq_ignore_ascii_case(text))
            .ok_or(UnknownIsolation)
    }
}

impl fmt::Display for Isolation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::None => "none",
            Self::Basic => "basic",
            Self::Strict => "strict",
        })
    }
}

impl fmt::Debug for PythonIndexes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PythonIndexes").finish_non_exhaustive()
    }
}

impl fmt::Debug for Authentication {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::None => "None",
            Self::Token(_) => "Token",
            Self::Plugin { name, .. } => name,
        })
    }
}
