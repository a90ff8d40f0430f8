//! The keys of the functions worker, and its configuration file, `functions_worker.yml`.

use std::collections::BTreeMap;
use std::path::Path;

use serde_json::Value as Yaml;

use super::cluster_keys::Names;
use super::table::{AtLeastOne, BindAddress, Host, keys};
use super::tls_keys::{OptionalBool, OptionalPort};
use super::{ConfigError, Source, Values, authorization, pulsar_keys};

keys! {
    /// The keys of a functions worker, wherever it runs.
    FunctionKeys;
    "functionsWorkerEnabled" is_enabled: OptionalBool = "", "", "Run Pulsar Functions. If empty, a broker does not, and a standalone server does unless anyone beyond loopback could create one.";
    "pulsarFunctionsNamespace" namespace: String = "public/functions", "", "Namespace of the topics in which the functions workers keep their functions and assignments.";
    "functionMetadataTopicName" metadata_topic: String = "metadata", "", "Topic in pulsarFunctionsNamespace that holds the functions.";
    "functionAssignmentTopicName" assignments_topic: String = "assignments", "", "Topic in pulsarFunctionsNamespace that tells which worker runs which instance.";
    "clusterCoordinationTopicName" coordination_topic: String = "coordinate", "", "Topic in pulsarFunctionsNamespace on which the functions workers elect their leader.";
    "useCompactedMetadataTopic" compacts_metadata: bool = "false", "", "Write the topic of functions in Pulsar's compacted form.";
    "downloadDirectory" directory: String = "", "path", "Directory for the code, files and logs of running functions. If empty, functions in the data directory of a standalone server, and otherwise download/pulsar_functions/WORKER.";
    "functionsDirectory" functions_directory: String = "./functions", "path", "Directory of built-in functions. A file:// URL of a function's code may name any file in it.";
    "additionalEnabledFunctionsUrlPatterns" url_patterns: Names = "", "patterns", "Comma-separated regular expressions for the other file://, http:// and https:// URLs from which the code of a function may be read.";
    "connectorsDirectory" connectors_directory: String = "./connectors", "path", "Directory of the NAR files of built-in sources and sinks. A file:// URL of a connector's archive may name any file in it.";
    "additionalEnabledConnectorUrlPatterns" connector_url_patterns: Names = "", "patterns", "Comma-separated regular expressions for the other file://, http:// and https:// URLs from which the archive of a source or sink may be read.";
    "connectorFileDirectories" file_directories: Names = "", "paths", "Comma-separated directories in which a file source may read, rename and delete files, whichever tenant creates it. Not in Pulsar.";
    "connectorAwsTenants" aws_tenants: Names = "", "tenants", "Comma-separated tenants whose connectors may use the worker's AWS credentials, or * for all. Not in Pulsar.";
    "functionLeaseMs" lease_ms: AtLeastOne = "10000", "ms", "Time after which a functions worker that cannot reach the metadata store kills its instances. The others take them over a fifth later. At least 1000. Not in Pulsar.";
    "functionIsolation" isolation: String = "basic", "", "How instances of functions are isolated: none, basic or strict. Not in Pulsar.";
    "functionRunAsRoot" runs_as_root: bool = "false", "", "Let the functions and connectors of a worker that runs as root keep that user, instead of getting one of their own. They can then change the mode of root's files. Not in Pulsar.";
    "functionPython" python: String = "python3", "path", "Interpreter of Python functions, which needs the package pulsar-client. Not in Pulsar.";
    "installUserCodeDependencies" installs_dependencies: bool = "false", "", "Let pip install the requirements.txt of a Python function's ZIP file, and the dependencies of its wheel. pip runs in the instance's sandbox at each start.";
    "pythonDependencyRepository" python_index: String = "", "URL", "Package index for installUserCodeDependencies. If empty, PyPI. Functions can read this URL, with its password.";
    "pythonExtraDependencyRepository" python_extra_index: String = "", "URL", "A further package index for installUserCodeDependencies.";
    "functionJava" java: String = "", "path", "The java program for Java functions. If empty, it is found through JAVA_HOME or the PATH. Not in Pulsar.";
    "functionJavaRuntimeDirectory" java_jars: String = "", "path", "A Pulsar distribution, or a directory with the jars of its Java runtime. If empty, the one that `hulse install-java-runtime` fills. Not in Pulsar.";
    "functionReadablePaths" readable: Names = "", "paths", "Comma-separated files and directories that functions may read besides the system and their runtime. Not in Pulsar.";
    "functionClosedPorts" closed_ports: Names = "", "ports", "Comma-separated TCP ports to which functions cannot connect, on any host. If empty, none in a standalone server, and otherwise 2181, 2379, 3181 and the ports in the URLs of the metadata stores. 0 closes none. Not in Pulsar.";
    "functionStateMaxBytes" state_bytes: AtLeastOne = "67108864", "bytes", "Maximum size of the state of one function. Not in Pulsar.";
}

keys! {
    /// The keys that only `hulse functions-worker` uses.
    WorkerKeys;
    "workerId" id: String = "", "", "Name of this worker, unique in its cluster. If empty, it is made of the cluster, host and port.";
    "workerHostname" host: Host = "localhost", "host", "Host at which the other workers reach this one.";
    "workerPort" port: u16 = "6750", "port", "Port for HTTP.";
    "workerPortTls" port_tls: OptionalPort = "", "port", "Port for HTTPS. It is opened if tlsCertificateFilePath is set.";
    "bindAddress" bind_address: BindAddress = "0.0.0.0", "address", "Address to listen on.";
    "pulsarServiceUrl" service_url: String = "pulsar://localhost:6650", "URL", "The brokers' binary protocol.";
    "pulsarWebServiceUrl" web_service_url: String = "http://localhost:8080", "URL", "The brokers' REST API.";
    "pulsarFunctionsCluster" cluster: String = "standalone", "", "Name of the brokers' cluster.";
    "metadataStoreUrl" store: String = "", "URL", "The brokers' metadata store, for leases, state and tokens.";
    "configurationMetadataStoreUrl" configuration_store: String = "", "URL", "Used if metadataStoreUrl is empty.";
}

impl Values {
    /// Adds the keys of a `functions_worker.yml` that are not set yet, and returns those that have a value and no
    /// effect. A worker inside a broker takes its addresses and security from that broker, so it uses only
    /// [`FunctionKeys`]. The caller brings the parser, so that a server without functions is built without one. It
    /// gives every scalar as it is written, or else the number of the invalid line.
    ///
    /// # Errors
    /// The file is not a YAML mapping, or has a security key that cannot be enforced.
    pub fn add_worker_file(
        &mut self,
        path: &Path,
        is_own_process: bool,
        parse_yaml: impl FnOnce(&[u8]) -> Result<BTreeMap<String, Yaml>, u64>,
    ) -> Result<Vec<String>, ConfigError> {
        let unreadable = |source| ConfigError::Unreadable { path: path.to_owned(), source };
        let not_yaml = |line| format!("line {line}: expected YAML with one `key: value` for each key, in UTF-8");
        let mut file = parse_yaml(&std::fs::read(path).map_err(unreadable)?)
            .map_err(|line| unreadable(std::io::Error::other(not_yaml(line))))?;
        if let Some(Yaml::Object(properties)) = file.remove("properties") {
            file.extend(properties);
        }
        // Pulsar has these keys among those of its runtime.
        for key in ["installUserCodeDependencies", "pythonDependencyRepository", "pythonExtraDependencyRepository"] {
            let runtime = file.get_mut("functionRuntimeFactoryConfigs").and_then(Yaml::as_object_mut);
            if let Some(value) = runtime.and_then(|runtime| runtime.remove(key)) {
                file.entry(key.to_owned()).or_insert(value);
            }
        }
        let mut unused = Vec::new();
        for (key, value) in file {
            let text = plain(&value);
            let text = match text.to_ascii_lowercase().as_str() {
                "" => continue,
                "true" | "yes" | "y" | "on" if is_flag(&key) => "true".to_owned(),
                "false" | "no" | "n" | "off" if is_flag(&key) => "false".to_owned(),
                _ => text,
            };
            let is_used = FunctionKeys::is_known(&key)
                || is_own_process && (WorkerKeys::is_known(&key) || super::is_common_broker_key(&key));
            if !is_used {
                unused.push(key.clone());
            }
            if (is_used || is_own_process) && self.text(&key).is_none() {
                self.insert(key, &text, Source::File(path.to_owned()));
            }
        }
        self.check_security_keys()?;
        authorization::check(self)?;
        Ok(unused)
    }
}

/// Whether a key is a boolean, for which YAML has more words than `true` and `false`.
fn is_flag(key: &str) -> bool {
    let own = FunctionKeys::rows().iter().find(|row| row[0] == key).map(|row| row[1]);
    let mut defaults = own.into_iter().chain(pulsar_keys::neutral_values(key));
    key.ends_with("Enabled") || defaults.any(|default| matches!(default, "true" | "false"))
}

fn plain(value: &Yaml) -> String {
    match value {
        Yaml::Null => String::new(),
        Yaml::String(text) => text.clone(),
        Yaml::Array(items) => items.iter().map(plain).collect::<Vec<_>>().join(","),
        other => other.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ProcessKind;

    fn parse_yaml(file: &[u8]) -> Result<BTreeMap<String, Yaml>, u64> {
        yaml_file::read_as_written(file).map_err(|error| error.line)
    }

    #[test]
    fn values_are_taken_as_they_are_written() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let yaml = "workerId: 007\npulsarFunctionsCluster: no\nfunctionsDirectory: 1.10\nconnectorAwsTenants: [0x10, 1e3, on]\n\
            useCompactedMetadataTopic: yes\nauthenticationEnabled: off\ntlsAllowInsecureConnection: no\n";
        std::fs::write(&file, yaml).unwrap();
        let mut values = Values::collect(ProcessKind::Standalone, None, std::iter::empty(), &[]).unwrap();
        values.add_worker_file(file.path(), true, parse_yaml).unwrap();
        let texts = yaml.lines().map(|line| values.text(line.split_once(':').unwrap().0).unwrap());
        assert_eq!(Vec::from_iter(texts), ["007", "no", "1.10", "0x10,1e3,on", "true", "false", "false"]);
    }

    #[test]
    fn a_worker_inside_a_broker_takes_only_its_own_keys_from_the_file() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let yaml = "functionsDirectory: a\ndownloadDirectory: b\nworkerPort: 1\nadditionalEnabledFunctionsUrlPatterns:\n  - x\n  - z\n\
            functionRuntimeFactoryConfigs:\n  logDirectory: c\n  installUserCodeDependencies: true\nsuperUserRoles: []\n";
        std::fs::write(&file, yaml).unwrap();
        let sets = ["functionsDirectory=set".to_owned()];
        let mut values = Values::collect(ProcessKind::Standalone, None, std::iter::empty(), &sets).unwrap();
        assert_eq!(
            values.add_worker_file(file.path(), false, parse_yaml).unwrap(),
            ["functionRuntimeFactoryConfigs", "workerPort"]
        );
        let keys = FunctionKeys::parse(&values).unwrap();
        assert!(keys.installs_dependencies);
        assert_eq!([keys.functions_directory, keys.directory, keys.url_patterns.0.join("|")], ["set", "b", "x|z"]);
    }
}
