//! Resource quotas: the default quota and the quotas of individual bundles.

use authorization::Permission::SuperUser;
use axum::extract::State;
use broker::api::Bundle;

use crate::Admin;
use crate::path::PathParams;
use crate::permission_checks::{Routes, get};
use crate::reply::{self, Answer, Refusal};
use crate::request::Body;

pub(crate) fn routes() -> Routes {
    Routes::new()
        .route("/", get(SuperUser, read).post(SuperUser, write))
        .route("/{tenant}/{namespace}/{bundle}", get(SuperUser, read).post(SuperUser, write).delete(SuperUser, remove))
}

async fn read(State(admin): State<Admin>, path_params: PathParams) -> Answer {
    reply::json(admin.broker.resource_quota(bundle(&admin, &path_params).await?.as_ref()).await?)
}

async fn write(State(admin): State<Admin>, path_params: PathParams, body: Body) -> Answer {
    let bundle = bundle(&admin, &path_params).await?;
    admin.broker.set_resource_quota(bundle.as_ref(), Some(body.required("the resource quota")?)).await?;
    reply::no_content()
}

async fn remove(State(admin): State<Admin>, path_params: PathParams) -> Answer {
    admin.broker.set_resource_quota(bundle(&admin, &path_params).await?.as_ref(), None).await?;
    reply::no_content()
}

/// The bundle in the path, or `None` if the request is about the default quota.
async fn bundle(admin: &Admin, path_params: &PathParams) -> Result<Option<Bundle>, Refusal> {
    let Some(range) = path_params.param("bundle") else { return Ok(None) };
    Ok(Some(admin.broker.bundle(&path_params.namespace()?, range).await?))
}
