//! `/admin/v2/hulse/copy`: whether this cluster is a restored copy, and its promotion. Pulsar has no such endpoint.

use authorization::Permission::{Monitor, SuperUser};
use axum::extract::State;
use broker::api::status_error;
use serde_json::json;

use crate::Admin;
use crate::permission_checks::{Routes, get, post};
use crate::reply::{self, Answer};

pub(crate) fn routes() -> Routes {
    Routes::new()
        .route("/admin/v2/hulse/copy", get(Monitor, status))
        .route("/admin/v2/hulse/copy/promote", post(SuperUser, promote))
}

async fn status(State(admin): State<Admin>) -> Answer {
    let record = admin.broker.copy_status().read().await.map_err(|error| status_error(&error))?;
    reply::json(json!({"isCopy": record.reason.is_some(), "reason": record.reason}))
}

async fn promote(State(admin): State<Admin>) -> Answer {
    admin.broker.copy_status().promote().await.map_err(|error| status_error(&error))?;
    reply::no_content()
}
