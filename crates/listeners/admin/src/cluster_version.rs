//! `/admin/v2/hulse/cluster-version`: the state of an upgrade, and its last step. Pulsar has no such endpoint.

use authorization::Permission::{Monitor, SuperUser};
use axum::extract::State;
use axum::http::StatusCode;
use broker::api::{BrokerError, FinalizeError};

use crate::Admin;
use crate::permission_checks::{Routes, get};
use crate::reply::{self, Answer, Refusal};

pub(crate) fn routes() -> Routes {
    Routes::new().route("/admin/v2/hulse/cluster-version", get(Monitor, status).post(SuperUser, finalize))
}

async fn status(State(admin): State<Admin>) -> Answer {
    reply::json(admin.broker.upgrades().status().await.map_err(|error| refusal(error.into()))?)
}

async fn finalize(State(admin): State<Admin>) -> Answer {
    // The task goes on if the caller disconnects.
    let finalizing = async move { admin.broker.upgrades().finalize().await };
    let finalized = runtime::spawn_with_result("finalizing an upgrade", finalizing).await;
    reply::json(finalized.map_err(|_| BrokerError::stopping())?.map_err(refusal)?)
}

fn refusal(error: FinalizeError) -> Refusal {
    let status = match error {
        FinalizeError::TooOld(_) => StatusCode::CONFLICT,
        FinalizeError::Version(_) => StatusCode::INTERNAL_SERVER_ERROR,
    };
    Refusal::new(status, error.to_string())
}
