//! Takes the place of `http_api` without the feature `http`. The HTTP ports are open, because they identify the broker,
//! and refuse every request.

use std::convert::Infallible;
use std::sync::Arc;

use audit_trail::AuditTrail;
use axum::Router;
use axum::http::StatusCode;
use broker::Broker;
pub(crate) use http_server::serve;
use hulse_config::memory::Budget;
use hulse_config::{HttpAuthentication, ServingKeys};
use telemetry::Sample;

use crate::frontend::Deployment;
use crate::listeners::Services;
use crate::process::AnyError;

const REFUSAL: &str = "this server has no REST API: enable the Cargo feature `http` of the crate hulse";

pub(crate) type Extension = Infallible;

pub(crate) struct HttpApi;

pub(crate) struct WebSockets;

impl HttpApi {
    pub(crate) fn new(
        _: &ServingKeys,
        _: &Deployment,
        _: &Broker,
        _: Option<HttpAuthentication>,
        _: Arc<AuditTrail>,
    ) -> Result<Self, AnyError> {
        Ok(Self)
    }

    pub(crate) fn start(
        self,
        _: &Services<'_>,
        _: &Deployment,
        _: &Budget,
        _: &http_server::Limits,
        _: Vec<&'static str>,
        _: impl Fn() -> Vec<Sample>,
    ) -> Result<(Router, Option<WebSockets>), AnyError> {
        // Pulsar's admin clients show this field.
        let refuse = || async { (StatusCode::NOT_IMPLEMENTED, axum::Json(serde_json::json!({ "reason": REFUSAL }))) };
        Ok((Router::new().fallback(refuse), None))
    }
}

impl WebSockets {
    pub(crate) async fn close(&self) {}
}

pub(crate) fn keep_log_line(_: tracing::Level, _: &str, _: &[(&'static str, String)]) {}
