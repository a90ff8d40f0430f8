//! Options that say where a cluster is and how one gets in, over what `client.conf` says.

use std::convert::Infallible;
use std::path::PathBuf;

use clap::Args;
use client::{Client, ClientConf, ClientOptions, ServiceUrl};

use crate::failure::Failure;
use crate::secret::Secret;

/// What `pulsar-client` and `pulsar-perf` call these options, both work in both.
#[derive(Debug, Clone, Args)]
pub(crate) struct Access {
    /// Configuration file, as `client.conf` of the original [default: the one that $PULSAR_CLIENT_CONF names, then conf/client.conf]
    #[arg(long, global = true, value_name = "FILE")]
    conf_file: Option<PathBuf>,
    /// Instead of that file, ~/.config/hulse/contexts/NAME.conf [default: $HULSE_CONTEXT]
    #[arg(long, global = true, value_name = "NAME")]
    context: Option<String>,
    /// How to prove who one is: token, basic, tls or oauth2, or the original's class
    #[arg(long, alias = "auth_plugin", global = true, value_name = "NAME")]
    auth_plugin: Option<String>,
    /// What the plugin needs. Others on this machine can read a command line, so keep secrets in a file: file:///PATH for a token, or
    /// authParams in `client.conf`
    #[arg(long, global = true, value_name = "TEXT")]
    auth_params: Option<Secret>,
    /// PEM file with the authorities whose servers are believed, for pulsar+ssl:// addresses [default: those of the system]
    #[arg(long, alias = "tlsTrustCertsFilePath", global = true, value_name = "FILE")]
    trust_cert_file: Option<String>,
    /// Believe any server, also one that listens in: for trials only
    #[arg(long, global = true, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    tls_allow_insecure: Option<bool>,
    /// Whether the server's certificate must name its host [default: true]
    #[arg(long, global = true, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    tls_enable_hostname_verification: Option<bool>,
    /// Which of the addresses that brokers advertise is used [default: their first]
    #[arg(long, global = true, value_name = "NAME")]
    listener_name: Option<String>,
    #[command(flatten)]
    refused: Refused,
}

/// Options of the original that protect or lead elsewhere, and that these tools cannot act on: refused, so that nobody counts on them.
#[derive(Debug, Clone, Args)]
struct Refused {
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
    Err("these tools do not encrypt messages yet; leave it out to send and read them in clear")
}

fn proxy(_: &str) -> Result<Infallible, &'static str> {
    Err("these tools do not choose a broker behind a proxy by its name in TLS; name the proxy itself as the address")
}

fn key_store(_: &str) -> Result<Infallible, &'static str> {
    Err(
        "these tools read PEM files; `keytool -importkeystore … -deststoretype PKCS12`, then `openssl pkcs12 -nodes`, makes one of a \
         key store, for --trust-cert-file and --auth-plugin tls",
    )
}

/// Where a cluster is and how one gets in.
#[derive(Debug, Clone)]
pub(crate) struct Cluster {
    pub(crate) url: ServiceUrl,
    /// Clones share the tokens that are fetched.
    pub(crate) options: ClientOptions,
}

const DEFAULT_URL: &str = "pulsar://localhost:6650";

impl Access {
    /// `url`: as the command line names it. `variables`: which may name the configuration file.
    pub(crate) fn cluster(&self, url: Option<&str>, variables: &[&str]) -> Result<Cluster, Failure> {
        let mut conf = ClientConf::choose(self.conf_file.as_deref(), self.context.as_deref(), variables)?;
        let text = |flag: Option<bool>| flag.map(|flag| flag.to_string());
        conf.set("brokerServiceUrl", url.map(str::to_owned));
        if self.auth_plugin.is_some() {
            // Those of the file belong to another plugin.
            conf.set("authParams", Some(String::new()));
        }
        conf.set("authPlugin", self.auth_plugin.clone());
        conf.set("authParams", self.auth_params.clone().map(|params| params.0));
        conf.set("tlsTrustCertsFilePath", self.trust_cert_file.clone());
        conf.set("tlsAllowInsecureConnection", text(self.tls_allow_insecure));
        conf.set("tlsEnableHostnameVerification", text(self.tls_enable_hostname_verification));
        let url: ServiceUrl = conf.service_url().unwrap_or(DEFAULT_URL).parse()?;
        let mut options = conf.options(&url)?;
        options.listener = self.listener_name.clone();
        Ok(Cluster { url, options })
    }
}

impl Cluster {
    pub(crate) fn client(&self) -> Client {
        Client::new(self.url.clone(), self.options.clone())
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::Access;

    #[derive(Debug, Parser)]
    struct Client {
        #[command(flatten)]
        _arguments: crate::client::Arguments,
    }

    #[derive(Debug, Parser)]
    struct Perf {
        #[command(subcommand)]
        _command: crate::perf::Command,
    }

    #[derive(Debug, Parser)]
    struct Only {
        #[command(flatten)]
        access: Access,
    }

    #[test]
    fn nothing_is_sent_without_the_protection_that_was_asked_for() {
        for (option, expected) in [
            ("--encryption-key-name=key", "do not encrypt"),
            ("--proxy-url=pulsar+ssl://proxy:4443", "name the proxy itself"),
            ("--use-keystore-tls", "openssl pkcs12"),
            ("--keystore-path=x.jks", "openssl pkcs12"),
        ] {
            let client = Client::try_parse_from(["client", option, "produce", "t", "-m", "x"]).unwrap_err();
            let perf = Perf::try_parse_from(["perf", "produce", "t", option]).unwrap_err();
            for error in [client.to_string(), perf.to_string()] {
                assert!(error.contains(expected), "{option}: {error}");
            }
        }
    }

    #[test]
    fn options_count_more_than_the_file() {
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
                Err("cannot speak TLS: cannot read `/no/file`"),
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
                (Err(error), Err(expected)) => assert!(error.explain().contains(expected), "{}", error.explain()),
                (got, expected) => panic!("{options}: {got:?} instead of {expected:?}"),
            }
        }
    }
}
