//! Endpoints for the bookies of the cluster and their rack placement.

use authorization::Permission;
use axum::extract::{Path, State};
use broker::api::BookieInfo;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::Admin;
use crate::permission_checks::{Routes, get};
use crate::reply::{self, Answer, Refusal};
use crate::request::{Body, QueryParams};

pub(crate) fn routes() -> Routes {
    use Permission::{Monitor, SuperUser};
    Routes::new()
        .route("/all", get(Monitor, all))
        .route("/racks-info", get(Monitor, racks))
        .route("/racks-info/{bookie}", get(Monitor, rack).post(SuperUser, set_rack).delete(SuperUser, remove_rack))
}

async fn all(State(admin): State<Admin>) -> Answer {
    let registered = match admin.settings().bookies.as_slice() {
        [] => admin.broker.bookie_cluster().bookies().await?,
        known => known.to_vec(),
    };
    let bookies: Vec<Value> = registered.iter().map(|id| json!({ "bookieId": id })).collect();
    reply::json(json!({ "bookies": bookies }))
}

async fn racks(State(admin): State<Admin>) -> Answer {
    reply::json(admin.broker.racks().await?)
}

fn unknown(bookie: &str) -> Refusal {
    Refusal::not_found(format!("Bookie rack placement configuration not found: {bookie}"))
}

async fn rack(State(admin): State<Admin>, Path(bookie): Path<String>) -> Answer {
    let racks = admin.broker.racks().await?;
    reply::json(racks.values().find_map(|group| group.get(&bookie)).ok_or_else(|| unknown(&bookie))?)
}

#[derive(Deserialize)]
struct GroupQuery {
    group: Option<String>,
}

async fn set_rack(
    State(admin): State<Admin>,
    Path(bookie): Path<String>,
    QueryParams(GroupQuery { group }): QueryParams<GroupQuery>,
    body: Body,
) -> Answer {
    let Some(group) = group else { return Err(Refusal::precondition("Bookie 'group' parameters is missing")) };
    let info: BookieInfo = body.parse()?.ok_or_else(|| Refusal::malformed("a rack is expected"))?;
    admin.broker.set_rack(&bookie, &group, info).await?;
    reply::no_content()
}

async fn remove_rack(State(admin): State<Admin>, Path(bookie): Path<String>) -> Answer {
    if admin.broker.remove_rack(&bookie).await? { reply::no_content() } else { Err(unknown(&bookie)) }
}
