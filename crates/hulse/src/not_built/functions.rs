//! Takes the place of `functions` without the feature `cli`. Only the program `hulse` can run functions, so a
//! [`Server`](crate::Server) has no worker with any features, and only checks the keys.

use std::path::Path;
use std::sync::Arc;

use http_server::Limits;
use hulse_config::{FunctionKeys, Values};

use crate::frontend::WorkerHost;
use crate::http_api::Extension;
use crate::process::AnyError;

pub(crate) const OPEN_TO_ALL: &str = "";

pub(crate) struct FunctionsConfig(FunctionKeys);

pub(crate) struct Worker;

impl FunctionsConfig {
    pub(crate) fn read(
        values: &mut Values,
        _: Option<&Path>,
        _: Option<&Path>,
        _: Option<&Path>,
    ) -> Result<Self, AnyError> {
        Ok(Self(FunctionKeys::parse(values)?))
    }

    pub(crate) fn hiding(self, _: &[String]) -> Self {
        self
    }

    pub(crate) fn runtime(&self) -> &[(&'static str, String)] {
        &self.0.runtime
    }

    pub(crate) fn with_uploads(&self, limits: Limits) -> Limits {
        limits
    }

    pub(crate) async fn embedded(&self, _: WorkerHost<'_>) -> Result<Option<Arc<Worker>>, AnyError> {
        Ok(None)
    }
}

impl Worker {
    pub(crate) async fn stop(&self) {}
}

pub(crate) fn check_instances(_: &conditions::Monitor, _: &Arc<Worker>) {}

pub(crate) fn web_apis(_: Option<&Arc<Worker>>) -> Vec<Extension> {
    Vec::new()
}
