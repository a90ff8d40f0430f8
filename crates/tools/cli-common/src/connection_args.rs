//! The connection, TLS and authentication options of the command-line tools. They override `client.conf`.

use std::convert::Infallible;
use std::path::PathBuf;

use clap::Args;
use client::{Client, ClientConf, ClientOptions, ConfError, ServiceUrl, UrlError};
use thiserror::Error;

use crate::contexts::{self, ContextError, MissingAddress};
use crate::secret::Secret;

/// Connection, TLS and authentication options. All tools accept the option names of both `pulsar-client` and
/// `pulsar-perf`.
#[derive(Debug, Clone, Args)]
pub struct ConnectionArgs {
    /// Configuration file in the format of Pulsar's `client.conf` [default: $PULSAR_CLIENT_CONF, then conf/client.conf]
    #[arg(long, global = true, value_name = "FILE")]
    conf_file: Option<PathBuf>,
    /// Use a cluster that `hulse context` lists [default: $HULSE_CONTEXT, then the current context]
    #[arg(long, global = true, value_name = "NAME")]
    context: Option<String>,
    /// Authentication plugin: token, basic, tls, oauth2, or Pulsar's class name
    #[arg(long, alias = "auth_plugin", global = true, value_name = "NAME")]
    auth_plugin: Option<String>,
    /// Authentication parameters. Other users of this machine can read the command line, so keep secrets in a file:
    /// file:///PATH for a token, or authParams in `client.conf`
    #[arg(long, global = true, value_name = "TEXT")]
    auth_params: Option<Secret>,
    /// PEM file with the trusted CA certificates for TLS [default: the system's trust store]
    #[arg(long, alias = "tlsTrustCertsFilePath", global = true, value_name = "FILE")]
    trust_cert_file: Option<String>,
    /// Do not verify the server's TLS certificate (insecure; for testing only)
    #[arg(long, global = true, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    tls_allow_insecure: Option<bool>,
    /// Verify that the server's TLS certificate matches its host name [default: true]
    #[arg(long, global = true, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    tls_enable_hostname_verification: Option<bool>,
    /// Name of the advertised listener to connect to [default: the broker's first one]
    #[arg(long, global = true, value_name = "NAME")]
    listener_name: Option<String>,
    #[command(flatten)]
    refused: UnsupportedArgs,
}

/// Pulsar's encryption, proxy and key store options, which these tools do not implement. They are rejected instead of
/// ignored, so that users do not rely on them.
#[derive(Debug, Clone, Args)]
struct UnsupportedArgs {
    #[arg(long, global = true, hide = true, value_name = "NAME", value_parser = encryption)]
    encryption_key_name: Option<Infallible>,
    #[arg(long, global = true, hide = true, alias = "encryption-key-value-file", value_name = "KEY", value_parser = encryption)]
    encryption_key_value: Option<Infallible>,
    #[arg(long, global = true, hide = true, value_name = "URL", value_parser = proxy)]
    proxy_url: Option<Infallible>,
    #[arg(long, global = true, hide = true, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL",
          value_parser = key_store)]
    use_keystore_tls: Option<Infallible>,
    #[arg(long, global = true, hide = true, alias = "keystore-path", value_name = "FILE", value_parser = key_store)]
    truststore_path: Option<Infallible>,
}

fn encryption(_: &str) -> Result<Infallible, &'static str> {
    Err("these tools do not encrypt messages yet; omit this option to send and read unencrypted messages")
}

fn proxy(_: &str) -> Result<Infallible, &'static str> {
    Err("these tools do not support SNI routing through a proxy; use the proxy's address as the service URL")
}

fn key_store(_: &str) -> Result<Infallible, &'static str> {
    Err(
        "these tools read only PEM files; convert a key store with `keytool -importkeystore … -deststoretype PKCS12`, then `openssl pkcs12 -nodes`, and use --trust-cert-file and --auth-plugin tls",
    )
}

/// The service URL of a cluster and the client options for connecting to it.
#[derive(Debug, Clone)]
pub struct Cluster {
    pub url: ServiceUrl,
    /// The client options. Clones share fetched tokens.
    pub options: ClientOptions,
}

/// The options or the configuration file do not describe a cluster.
#[derive(Debug, Error)]
pub enum ClusterError {
    #[error(transparent)]
    Url(#[from] UrlError),
    #[error(transparent)]
    Conf(#[from] ConfError),
    #[error(transparent)]
    Context(#[from] ContextError),
    #[error(transparent)]
    Address(#[from] MissingAddress),
}

impl ConnectionArgs {
    /// Combines the options with the configuration file. `url` is the service URL from the command line, and
    /// `variables` are the environment variables that may name the file.
    pub fn cluster(&self, url: Option<&str>, variables: &[&str]) -> Result<Cluster, ClusterError> {
        self.cluster_of(&self.conf(url, variables)?)
    }

    /// Returns whether credentials are given on the command line.
    pub fn has_credentials(&self) -> bool {
        self.auth_plugin.is_some() || self.auth_params.is_some()
    }

    /// The first step of [`cluster`](Self::cluster): reads the configuration file and applies the options to it.
    pub fn conf(&self, url: Option<&str>, variables: &[&str]) -> Result<ClientConf, ClusterError> {
        let mut conf = contexts::choose(self.conf_file.as_deref(), self.context.as_deref(), variables)?;
        let text = |flag: Option<bool>| flag.map(|flag| flag.to_string());
        conf.set("brokerServiceUrl", url.map(str::to_owned));
        if self.auth_plugin.is_some() {
            // The parameters in the file belong to a different plugin.
            conf.set("authParams", Some(String::new()));
        }
        conf.set("authPlugin", self.auth_plugin.clone());
        conf.set("authParams", self.auth_params.clone().map(|params| params.0));
        conf.set("tlsTrustCertsFilePath", self.trust_cert_file.clone());
        conf.set("tlsAllowInsecureConnection", text(self.tls_allow_insecure));
        conf.set("tlsEnableHostnameVerification", text(self.tls_enable_hostname_verification));
        Ok(conf)
    }

    /// The second step of [`cluster`](Self::cluster).
    pub fn cluster_of(&self, conf: &ClientConf) -> Result<Cluster, ClusterError> {
        let missing = MissingAddress { key: "brokerServiceUrl", option: "the service URL as an option" };
        let url: ServiceUrl = conf.service_url().ok_or(missing)?.parse()?;
        let mut options = conf.options(&url)?;
        options.listener = self.listener_name.clone();
        Ok(Cluster { url, options })
    }
}

impl Cluster {
    pub fn client(&self) -> Client {
        Client::new(self.url.clone(), self.options.clone())
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::ConnectionArgs;

    #[derive(Debug, Parser)]
    struct Only {
        #[command(flatten)]
        access: ConnectionArgs,
    }

    #[test]
    fn options_override_the_file() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("client.conf");
        let lines = "brokerServiceUrl=pulsar+ssl://a\nauthPlugin=basic\nauthParams=userId:u,password:p4ss\ntlsAllowInsecureConnection=true\n";
        std::fs::write(&path, lines).unwrap();
        let file = format!("--conf-file={}", path.display());
        for (url, options, expected) in [
            (None, "", Ok("pulsar+ssl://a:6651 Credentials(basic)")),
            (Some("pulsar://b"), "", Ok("pulsar://b:6650 Credentials(basic)")),
            (None, "--auth-plugin=token --auth-params=t0ken", Ok("pulsar+ssl://a:6651 Credentials(token)")),
            (None, "--auth_plugin=token", Err("lack a token")),
            (
                None,
                "--tls-allow-insecure=false --tlsTrustCertsFilePath=/no/file",
                Err("cannot set up TLS: cannot read `/no/file`"),
            ),
            (Some("http://a:8080"), "", Err("binary protocol")),
        ] {
            let words = ["only", &file].into_iter().chain(options.split_whitespace());
            let access = Only::try_parse_from(words).unwrap().access;
            let shown = format!("{access:?}");
            assert!(!shown.contains("t0ken"), "{shown}");
            match (access.cluster(url, &[]), expected) {
                (Ok(cluster), Ok(expected)) => {
                    assert_eq!(format!("{} {:?}", cluster.url, cluster.options.credentials), expected);
                }
                (Err(error), Err(expected)) => assert!(crate::chain(&error).contains(expected), "{error:?}"),
                (got, expected) => panic!("{options}: {got:?} instead of {expected:?}"),
            }
        }
    }
}
