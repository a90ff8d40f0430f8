//! Resource quotas: the default quota and the quotas of individual bundles.

use authorization::Right::SuperUser;
use axum::extract::State;
use broker::door::Bundle;

use crate::Admin;
use crate::path::Found;
use crate::reply::{self, Answer, Refusal};
use crate::request::Body;
use crate::rights::{Routes, get};

pub(crate) fn routes() -> Routes {
    Routes::new()
        .route("/", get(SuperUser, read).post(SuperUser, write))
        .route("/{tenant}/{namespace}/{bundle}", get(SuperUser, read).post(SuperUser, write).delete(SuperUser, remove))
}

async fn read(State(admin): State<Admin>, found: Found) -> Answer {
    reply::json(admin.broker.resource_quota(bundle(&admin, &found).await?.as_ref()).await?)
}

async fn write(State(admin): State<Admin>, found: Found, body: Body) -> Answer {
    let bundle = bundle(&admin, &found).await?;
    admin.broker.set_resource_quota(bundle.as_ref(), Some(body.required("the resource quota")?)).await?;
    reply::done()
}

async fn remove(State(admin): State<Admin>, found: Found) -> Answer {
    admin.broker.set_resource_quota(bundle(&admin, &found).await?.as_ref(), None).await?;
    reply::done()
}

/// The bundle in the path, or `None` if the request is about the default quota.
async fn bundle(admin: &Admin, found: &Found) -> Result<Option<Bundle>, Refusal> {
    let Some(range) = found.param("bundle") else { return Ok(None) };
    Ok(Some(admin.broker.bundle(&found.namespace()?, range).await?))
}
