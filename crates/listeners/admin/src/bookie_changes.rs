//! Makes a bookie read-only or writable, and decommissions it. Pulsar does not have these endpoints.
//!
//! A caller names a bookie by its id. The only address that is contacted is the one that the bookie has registered.

use std::time::Duration;

use authorization::Permission;
use axum::extract::{Path, State};
use axum::http::{Method, StatusCode};
use broker::api::ErrorChain;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::Admin;
use crate::message_traces::{LIMITS, bookie_headers, in_time};
use crate::permission_checks::{Routes, get, put};
use crate::reply::{self, Answer, ForceQuery, Refusal};
use crate::request::{Body, QueryParams};

const REGISTRATION_POLL: Duration = Duration::from_millis(50);

pub(crate) fn routes() -> Routes {
    use Permission::SuperUser;
    Routes::new()
        .route("/admin/v2/bookie-states/{bookie}", put(SuperUser, set_state))
        .route("/admin/v2/bookie-decommissions/{bookie}", get(SuperUser, survey).post(SuperUser, decommission))
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct WantedState {
    read_only: bool,
}

async fn set_state(
    State(admin): State<Admin>,
    Path(bookie): Path<String>,
    QueryParams(query): QueryParams<ForceQuery>,
    body: Body,
) -> Answer {
    check_cluster(&admin)?;
    let WantedState { read_only } = body.required(r#"{"readOnly": true} or {"readOnly": false}"#)?;
    let root = admin.broker.bookie_cluster().bookie_admin_url(&bookie).await.map_err(|mut error| {
        error.message = format!("cannot reach bookie {bookie}: {}", error.message);
        error
    })?;
    let ((writable, _), needed) =
        (admin.broker.bookie_cluster().running_bookies().await?, admin.broker.bookie_cluster().default_ensemble_size());
    if read_only && writable.contains(&bookie) && writable.len() <= needed && !query.force() {
        return Err(Refusal::precondition(format!(
            "a new ledger needs {needed} writable bookies, and only {} would be left, so publishing would stop: add a \
             bookie first, or force the change",
            writable.len() - 1
        )));
    }
    if request_state(&admin, &bookie, &root, read_only).await? != read_only {
        return Err(Refusal::precondition(format!(
            "bookie {bookie} stays read-only, because its disk is full or has failed: see its log"
        )));
    }
    // The bookie moves its registration a moment later. The change is made even if that takes longer.
    let _ = in_time(async {
        while admin.broker.bookie_cluster().running_bookies().await?.0.contains(&bookie) == read_only {
            tokio::time::sleep(REGISTRATION_POLL).await;
        }
        Ok(())
    })
    .await;
    reply::no_content()
}

/// Returns whether the bookie is read-only afterwards.
async fn request_state(admin: &Admin, bookie: &str, root: &str, read_only: bool) -> Result<bool, Refusal> {
    let url = format!("{root}/api/v1/bookie/state/readonly");
    let body = json!({ "readOnly": read_only }).to_string().into();
    let request = http_client::Request { method: Method::PUT, url: &url, headers: bookie_headers(admin).await?, body };
    let response = http_client::send(request, LIMITS, None).await.map_err(|error| {
        let reason = format!("bookie {bookie} may or may not have changed its state: {}", ErrorChain(&error));
        Refusal::new(StatusCode::SERVICE_UNAVAILABLE, reason)
    })?;
    let state = serde_json::from_slice::<Value>(&response.body).ok().and_then(|json| json["readOnly"].as_bool());
    state.filter(|_| response.status.is_success()).ok_or_else(|| {
        let (status, text) = (response.status, String::from_utf8_lossy(&response.body));
        Refusal::precondition(format!("bookie {bookie} responded with status {status}: {text:.200}"))
    })
}

async fn survey(State(admin): State<Admin>, Path(bookie): Path<String>) -> Answer {
    check_cluster(&admin)?;
    let survey = admin.broker.bookie_cluster().survey_decommission(&bookie).await?;
    let obstacles: Vec<String> = survey.obstacles.iter().map(ToString::to_string).collect();
    reply::json(json!({ "running": survey.is_running, "ledgersLeft": survey.ledgers_left, "obstacles": obstacles }))
}

/// The caller repeats the request when no ledger is left, which removes the bookie.
async fn decommission(State(admin): State<Admin>, Path(bookie): Path<String>) -> Answer {
    check_cluster(&admin)?;
    let left = admin.broker.bookie_cluster().advance_decommission(&bookie).await?;
    reply::json(json!({ "ledgersLeft": left, "removed": left == 0 }))
}

fn check_cluster(admin: &Admin) -> Result<(), Refusal> {
    if admin.settings().bookies.is_empty() {
        return Ok(());
    }
    Err(Refusal::precondition("the bookie of a standalone server is a part of it, and cannot be changed separately"))
}
