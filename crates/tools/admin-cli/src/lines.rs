//! Runs `hulse tail` and `hulse publish`, which `cli-tools` implements, with the HTTP client of this crate.

use std::process::ExitCode;
use std::time::Duration;

use cli_tools::lines::{self, PublishArguments, RestAnswer, RestApi, RestError, TailArguments};
use client::ClientConf;
use pulsar_proto::NamespaceName;
use serde_json::Value;

use crate::failure::Failure;
use crate::home;
use crate::server::HttpServer;

/// The commands go on without the REST API, so they do not wait long for a port that a firewall hides.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Runs `hulse tail`, and returns its exit code.
pub fn tail(arguments: &TailArguments) -> ExitCode {
    lines::tail(arguments, connect)
}

/// Runs `hulse publish`, and returns its exit code.
pub fn publish(arguments: &PublishArguments) -> ExitCode {
    lines::publish(arguments, connect)
}

fn connect(conf: &ClientConf) -> Result<Box<dyn RestApi>, RestError> {
    Ok(Box::new(HttpServer::of_conf(conf, TIMEOUT)?))
}

impl RestApi for HttpServer {
    fn get(&mut self, path: String) -> RestAnswer<'_, Option<Value>> {
        Box::pin(async move { Ok(home::get(self, &path).await?) })
    }

    fn home(&mut self) -> RestAnswer<'_, Option<NamespaceName>> {
        Box::pin(async move { Ok(home::of_caller(self).await?) })
    }
}

impl From<Failure> for RestError {
    fn from(failure: Failure) -> RestError {
        let is_transient = match &failure {
            Failure::Refused { status, .. } => status.is_server_error(),
            Failure::Request(_) => true,
            _ => false,
        };
        RestError { reason: cli_tools::chain(&failure), is_transient }
    }
}
