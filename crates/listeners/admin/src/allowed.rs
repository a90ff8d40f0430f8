//! Tells a caller which requests its role may send, so that the console offers only those. Pulsar does not have this
//! endpoint.

use authorization::{Caller, Permission};
use axum::Extension;
use axum::body::Body;
use axum::extract::{Query, Request, State};
use axum::http::StatusCode;
use tower::ServiceExt as _;

use crate::Admin;
use crate::permission_checks::{Routes, get};
use crate::reply::{self, Answer, Refusal};

const MAX_QUESTIONS: usize = 50;

pub(crate) fn routes() -> Routes {
    Routes::new().route("/admin/v2/allowed", get(Permission::Open, allowed))
}

/// Each query parameter is `METHOD=PATH`. The response has a boolean for each: whether the caller has the permission that
/// the route declares. No handler runs, and no denial is logged.
async fn allowed(
    State(admin): State<Admin>,
    Extension(caller): Extension<Caller>,
    Query(questions): Query<Vec<(String, String)>>,
) -> Answer {
    if questions.len() > MAX_QUESTIONS {
        return Err(Refusal::new(StatusCode::BAD_REQUEST, format!("ask about at most {MAX_QUESTIONS} requests")));
    }
    if !admin.broker.is_authorization_enabled() {
        return reply::json(vec![true; questions.len()]);
    }
    let decisions = admin.inner.decisions.get_or_init(|| admin.routes().into_decisions());
    let mut answers = Vec::new();
    for (method, path) in questions {
        let unknown = || {
            let reason = format!("`{method:.10} {path:.200}` is not a request of the broker's REST API");
            Refusal::new(StatusCode::BAD_REQUEST, reason)
        };
        let question = Request::builder().method(method.as_str()).uri(&path).extension(admin.clone());
        let question = question.extension(caller.clone()).body(Body::empty()).map_err(|_| unknown())?;
        // Such an extension checks its permissions itself.
        if admin.extensions.iter().any(|extension| extension.serves(&question)) {
            return Err(unknown());
        }
        let Ok(decision) = decisions.clone().oneshot(question).await;
        answers.push(match decision.status() {
            StatusCode::NO_CONTENT => true,
            StatusCode::FORBIDDEN => false,
            StatusCode::NOT_FOUND | StatusCode::METHOD_NOT_ALLOWED => return Err(unknown()),
            _ => return Ok(decision),
        });
    }
    reply::json(answers)
}
