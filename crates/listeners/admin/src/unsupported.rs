//! Endpoints of features that are not implemented. They respond as Pulsar does when the feature is disabled, with 501,
//! or with a read-only view of the unset state.

use std::future::{Ready, ready};

use authorization::Permission;
use axum::extract::State;
use axum::http::StatusCode;

use broker::api::TopicName;

use crate::Admin;
use crate::permission_checks::{Routes, any, get, post};
use crate::reply::{Answer, Refusal};

pub(crate) fn routes() -> Routes {
    let mut router = Routes::new();
    for (path, what) in STATISTICS {
        router = router.route(&format!("/admin/v2/{path}"), get(Permission::SuperUser, not_implemented(what)));
    }
    let functions = [
        "/admin/v2/functions",
        "/admin/v2/worker",
        "/admin/v2/worker-stats",
        "/admin/v3/functions",
        "/admin/v3/sinks",
        "/admin/v3/sink",
        "/admin/v3/sources",
        "/admin/v3/source",
    ];
    for path in functions {
        router = refuse_subtree(router, path, StatusCode::CONFLICT, NO_FUNCTIONS);
    }
    router.route("/admin/v2/metadata/migration/status", get(Permission::SuperUser, migration_status)).route(
        "/admin/v2/metadata/migration/start",
        post(Permission::SuperUser, not_implemented("a migration to Oxia is")),
    )
}

async fn migration_status(State(admin): State<Admin>) -> Answer {
    crate::reply::json(admin.broker.metadata_migration().await?)
}

const NO_FUNCTIONS: &str = "Pulsar Function Worker is not enabled, probably functionsWorkerEnabled is set to false";

fn refuse_subtree(router: Routes, path: &str, status: StatusCode, reason: &'static str) -> Routes {
    let refuse = move || async move { Err::<(), Refusal>(Refusal::new(status, reason)) };
    router.route(path, any(Permission::Open, refuse)).route(&format!("{path}/{{*rest}}"), any(Permission::Open, refuse))
}

pub(crate) async fn check_exists(admin: &Admin, topic: &TopicName) -> Result<(), Refusal> {
    if admin.broker.topic_exists(topic).await? {
        return Ok(());
    }
    Err(Refusal::not_found(format!("Topic {topic} not found")))
}

/// Returns a handler that responds with 501. `what` names the feature and includes the verb, as in `load balancing is`.
pub(crate) fn not_implemented(what: &'static str) -> impl Fn() -> Ready<Answer> + Copy + Send + Sync {
    move || ready(Err(Refusal::not_implemented(what)))
}

/// Paths below `/admin/v2` of statistics that this broker does not keep, each with the subject of its 501 message.
const STATISTICS: [(&str, &str); 4] = [
    ("broker-stats/allocator-stats/{allocator}", "statistics of Netty's allocators are"),
    ("broker-stats/mbeans", "Java's management beans are"),
    ("broker-stats/bookieops", "counts of pending operations on ledgers are"),
    ("broker-stats/broker-resource-availability/{tenant}/{namespace}", "Pulsar's simple load manager is"),
];
