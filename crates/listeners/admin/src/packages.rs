//! `/admin/v3/packages`: uploading, listing and downloading packages of functions and connectors.

use std::time::{SystemTime, UNIX_EPOCH};

use authorization::{NamespaceOperation, Right};
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::IntoResponse;
use broker::door::{PACKAGE_KINDS, PackageMetadata, PackageName, Packages};
use bytes::Bytes;
use futures_util::StreamExt;

use crate::path::Found;
use crate::reply::{self, Answer, Refusal};
use crate::request::Body;
use crate::rights::{Routes, get};
use crate::{Admin, form};

const RIGHT: Right = Right::Namespace(NamespaceOperation::Packages);

const MAX_NAME_BYTES: usize = 255;

pub(crate) fn routes() -> Routes {
    let all = "/admin/v3/packages/{kind}/{tenant}/{namespace}";
    Routes::new()
        .route(all, get(RIGHT, names))
        .route(&format!("{all}/{{name}}"), get(RIGHT, versions))
        .route(&format!("{all}/{{name}}/{{version}}"), get(RIGHT, download).post(RIGHT, upload).delete(RIGHT, remove))
        .route(&format!("{all}/{{name}}/{{version}}/metadata"), get(RIGHT, metadata).put(RIGHT, describe))
}

/// Returns the package store and the package name in the path. Parts of the name that the path lacks are empty.
fn asked<'a>(admin: &'a Admin, found: &Found) -> Result<(&'a Packages, PackageName), Refusal> {
    let off =
        || Refusal::new(StatusCode::SERVICE_UNAVAILABLE, "Package Management Service is not enabled in the broker.");
    let packages = admin.broker.packages().ok_or_else(off)?;
    let [kind, name, version] =
        ["kind", "name", "version"].map(|part| found.param(part).unwrap_or_default().to_owned());
    let Some(kind) = PACKAGE_KINDS.into_iter().find(|known| known.eq_ignore_ascii_case(&kind)) else {
        return Err(Refusal::precondition(format!(
            "`{kind}` is not a package type: expected one of {}",
            PACKAGE_KINDS.join(", ")
        )));
    };
    let is_wrong = |part: &str| part.len() > MAX_NAME_BYTES || part.contains(['/', '@']) || [".", ".."].contains(&part);
    if is_wrong(&name) || is_wrong(&version) {
        let reason = format!(
            "invalid package name or version: expected at most {MAX_NAME_BYTES} bytes, no `/` or `@`, and neither `.` nor `..`"
        );
        return Err(Refusal::precondition(reason));
    }
    Ok((packages, PackageName { kind, namespace: found.namespace()?, name, version }))
}

async fn names(State(admin): State<Admin>, found: Found) -> Answer {
    let (packages, name) = asked(&admin, &found)?;
    reply::json(packages.names(&name.namespace, name.kind).await?)
}

async fn versions(State(admin): State<Admin>, found: Found) -> Answer {
    let (packages, name) = asked(&admin, &found)?;
    reply::json(packages.versions(&name.namespace, name.kind, &name.name).await?)
}

async fn metadata(State(admin): State<Admin>, found: Found) -> Answer {
    let (packages, name) = asked(&admin, &found)?;
    reply::json(packages.find(&name).await?.metadata)
}

async fn describe(State(admin): State<Admin>, found: Found, body: Body) -> Answer {
    let (packages, name) = asked(&admin, &found)?;
    let metadata = PackageMetadata { modification_time: now_ms(), ..body.required("the metadata of the package")? };
    packages.describe(&name, metadata).await?;
    reply::done()
}

async fn upload(State(admin): State<Admin>, found: Found, headers: HeaderMap, body: Bytes) -> Answer {
    let (packages, name) = asked(&admin, &found)?;
    if admin.broker.namespace(&name.namespace).await?.is_none_or(|policies| policies.deleted) {
        return Err(Refusal::not_found("Namespace does not exist"));
    }
    let kind = headers.get(header::CONTENT_TYPE).and_then(|kind| kind.to_str().ok()).unwrap_or_default();
    let mut fields = form::fields(kind, &body).unwrap_or_default();
    let Some(content) = fields.remove("file") else {
        let reason = "the body has to be `multipart/form-data` with the fields `file` and `metadata`";
        return Err(Refusal::new(StatusCode::BAD_REQUEST, reason));
    };
    let metadata = reply::body(fields.remove("metadata").unwrap_or_default())?.unwrap_or_default();
    let now = now_ms();
    let metadata = PackageMetadata { create_time: now, modification_time: now, ..metadata };
    // The namespace may be deleted during the upload.
    let stays = admin.broker.check_namespace_stays(&name.namespace);
    packages.upload(&name, metadata, body.slice_ref(content), stays).await?;
    reply::done()
}

/// Streams a package. The response has a `Content-Length`, so that clients notice when an entry cannot be read.
async fn download(State(admin): State<Admin>, found: Found) -> Answer {
    let (packages, name) = asked(&admin, &found)?;
    let (package, packages) = (packages.find(&name).await?, packages.clone());
    let headers = [
        (header::CONTENT_TYPE, "application/octet-stream".to_owned()),
        (header::CONTENT_LENGTH, package.bytes.to_string()),
    ];
    let entries = futures_util::stream::iter(0..package.entries).then(move |index| {
        let (packages, package) = (packages.clone(), package.clone());
        async move { packages.entry(&package, index).await }
    });
    Ok((headers, axum::body::Body::from_stream(entries)).into_response())
}

async fn remove(State(admin): State<Admin>, found: Found) -> Answer {
    let (packages, name) = asked(&admin, &found)?;
    packages.delete(&name).await?;
    reply::done()
}

#[expect(clippy::disallowed_methods, reason = "the listener reads the clock for package timestamps")]
fn now_ms() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as i64
}
