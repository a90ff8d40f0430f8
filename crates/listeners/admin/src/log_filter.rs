//! `/admin/v2/log-filter`: the log levels of this process. Pulsar has no such endpoint.

use authorization::Permission;
use axum::extract::Query;
use axum::http::{Method, StatusCode};
use telemetry::log_filter::{self, Parameters};

use crate::permission_checks::{Routes, get};
use crate::reply::{self, Answer, Refusal};

pub(crate) fn routes() -> Routes {
    let right = Permission::SuperUser;
    Routes::new().route("/admin/v2/log-filter", get(right, answer).put(right, answer).delete(right, answer))
}

async fn answer(method: Method, Query(parameters): Query<Parameters>) -> Answer {
    let state = log_filter::answer(method.as_str(), &parameters);
    reply::json(state.map_err(|error| Refusal::new(StatusCode::BAD_REQUEST, error.to_string()))?)
}
