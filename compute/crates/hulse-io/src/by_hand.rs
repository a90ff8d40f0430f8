//! Reads the configuration of a connector that runs without a functions worker.

use std::collections::BTreeMap;
use std::path::PathBuf;

use function_model::{ConnectorConfig, Kind};
use instance::{BrokerAccess, Start};
use serde::de::IgnoredAny;

#[derive(clap::Args)]
pub(crate) struct Options {
    /// A YAML or JSON file, as for `hulse admin sinks create --sink-config-file`. An environment variable replaces the
    /// entry of `secrets` that has its name
    #[arg(long, value_name = "FILE")]
    config_file: PathBuf,
    /// The address of the brokers
    #[arg(long, value_name = "URL", default_value = "pulsar://localhost:6650")]
    service_url: String,
    /// Which instance this is, from 0 to the file's `parallelism` minus 1
    #[arg(long, value_name = "N", default_value_t = 0)]
    instance_id: u16,
    /// A file with a JWT to authenticate with
    #[arg(long, value_name = "FILE", conflicts_with = "auth_plugin")]
    token_file: Option<PathBuf>,
    /// The authentication plugin, as in client.conf
    #[arg(long, value_name = "NAME")]
    auth_plugin: Option<String>,
    /// The parameters of the authentication plugin
    #[arg(long, value_name = "TEXT", requires = "auth_plugin")]
    auth_params: Option<String>,
    /// A PEM file with the CA certificates that verify the brokers [default: the system's]
    #[arg(long, value_name = "FILE")]
    tls_trust_cert_path: Option<String>,
    /// Do not verify the brokers' TLS certificates (insecure)
    #[arg(long)]
    tls_allow_insecure: bool,
    /// Do not check that a broker's certificate has its host name (insecure)
    #[arg(long)]
    tls_skip_hostname_verification: bool,
}

/// Returns what a worker would have sent.
pub(crate) fn start(kind: Kind, options: Options) -> Result<Start, String> {
    let file = options.config_file.display();
    let content = std::fs::read(&options.config_file).map_err(|error| format!("cannot read {file}: {error}"))?;
    let mut config = parse(kind, &content).map_err(|reason| format!("{file}: {reason}"))?;
    for (name, value) in config.secrets.iter_mut().flatten() {
        if let Ok(secret) = std::env::var(name) {
            *value = secret.into();
        }
    }
    let details = config.to_details(kind).map_err(|invalid| format!("{file}: {invalid}"))?;
    let token_file = options.token_file.map(std::path::absolute).transpose();
    let token_file = token_file.map_err(|error| format!("cannot find the token file: {error}"))?;
    let transform = config.transform_function.filter(|path| !path.is_empty());
    Ok(Start {
        secrets: connector::clear_text_secrets(&details),
        details,
        instance_id: options.instance_id.into(),
        transform_package: transform.map(|path| path.trim_start_matches("file://").into()),
        broker: BrokerAccess {
            service_url: options.service_url,
            token_file: token_file.map(|path| path.display().to_string()),
            auth_plugin: options.auth_plugin,
            auth_parameters: options.auth_params,
            tls_trust_certs_file: options.tls_trust_cert_path,
            tls_allow_insecure: options.tls_allow_insecure,
            tls_verify_hostname: !options.tls_skip_hostname_verification,
        },
        ..Start::default()
    })
}

/// The messages of the parsers are not shown, because they could quote a secret.
fn parse(kind: Kind, content: &[u8]) -> Result<ConnectorConfig, String> {
    let fields: BTreeMap<String, IgnoredAny> = yaml_file::read(content)
        .map_err(|error| format!("this is not a YAML map: there is an error in line {}", error.line))?;
    if let Some(name) = fields.keys().find(|name| !ConnectorConfig::fields(kind).any(|field| field == *name)) {
        let near = connector::nearest(name, ConnectorConfig::fields(kind)).unwrap_or_default();
        return Err(format!("a {} has no field `{name}`: the nearest is `{near}`", kind.word()));
    }
    let mut config: ConnectorConfig =
        yaml_file::read(content).map_err(|error| format!("the value in line {} has the wrong type", error.line))?;
    if config.class_name.is_some() || config.builtin(kind).is_none() {
        let word = kind.word();
        return Err(format!("name a built-in {word} in `{word}Type`, and no class: `hulse-io connectors` lists them"));
    }
    if config.resources.is_some() || config.runtime_flags.is_some() {
        return Err("without a worker nothing applies `resources` and `runtimeFlags`: remove them".to_owned());
    }
    config.infer_name();
    Ok(config)
}
